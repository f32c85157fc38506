package world

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"iter"
	"path"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/malachilog/malachi/e2e/sim/memdisk"
	"github.com/malachilog/malachi/storage/vfs"
	"github.com/malachilog/malachi/storage/vfs/faultfs"
	"github.com/malachilog/malachi/storage/vfs/memfs"
)

const (
	diskBytes = 2 << 30
	// brokerDir is below the mount point, because a recovery needs room beside the Raft directory.
	brokerDir = "malachi"
	// ballastFile takes the space of a full disk.
	ballastFile = "ballast"
	// spareFile is the broker's reserve for a full disk, and probeFile its test for a hung one.
	spareFile = brokerDir + "/SPARE"
	probeFile = brokerDir + "/PROBE.tmp"
)

var errDiskFailed = fmt.Errorf("simulated disk failure: %w", syscall.EIO)

// Disk is one disk of a broker. Its faults last through crashes and restarts, except for a delay.
type Disk struct {
	world      *World
	point      string // the mount point
	volume     atomic.Pointer[volume]
	failing    atomic.Bool
	unreadable atomic.Value           // the base name of a file whose reads fail
	beforeSync atomic.Pointer[func()] // called once

	mu   sync.Mutex
	full bool
}

// volume is the content of a disk between two crashes.
type volume struct {
	files  *memfs.FS
	faulty *faultfs.FS // what the broker sees
	delay  atomic.Pointer[delay]
}

// delay is the time that each sync of a slow disk takes.
type delay struct {
	duration time.Duration
	ended    chan struct{}
}

func (w *World) newDisk(point string) *Disk {
	d := &Disk{world: w, point: point}
	d.format()
	return d
}

func (d *Disk) dir() string { return path.Join(d.point, brokerDir) }

// format leaves an empty directory for the broker, and no faults.
func (d *Disk) format() {
	opts := memfs.Options{Direct: true, Capacity: diskBytes}
	if h := d.world.hardware; h != nil {
		opts.Capacity = h.DiskBytes
	}
	files := memfs.New(opts)
	d.check(errors.Join(files.MkdirAll(brokerDir), files.SyncDir(".")))
	d.mount(files)
	d.SetFull(false)
	d.failing.Store(false)
}

// mount replaces the content of the disk.
func (d *Disk) mount(files *memfs.FS) {
	d.mu.Lock()
	defer d.mu.Unlock()
	v := &volume{files: files, faulty: faultfs.New(files)}
	if spare, _ := files.Stat(spareFile); spare.Size > 0 { // a crash clone forgets preallocated space
		d.check(v.allocate(spareFile, spare.Size))
	}
	d.check(v.setFull(d.full))
	files.OnOp(func(op memfs.Op) { d.observe(v, op) })
	v.faulty.InjectWith(func(op faultfs.Op) *faultfs.Fault {
		if op.Kind == faultfs.Read && op.Off > 0 && d.unreadable.Load() == path.Base(op.Name) {
			return &faultfs.Fault{Err: errDiskFailed}
		}
		if !d.failing.Load() || op.Kind.Reads() || op.Kind == faultfs.Close {
			return nil
		}
		return &faultfs.Fault{Effect: faultfs.Drop, Err: errDiskFailed}
	})
	if old := d.volume.Swap(v); old != nil {
		old.setDelay(0)
		d.check(old.setFull(false)) // the old process cannot stop while its Raft log waits for space
	}
}

// observe runs after each change of the disk, and before a sync takes effect.
func (d *Disk) observe(v *volume, op memfs.Op) {
	syncs := (op.Kind == memfs.OpSync || op.Direct) && !op.Done
	if syncs && op.Name != probeFile {
		if f := d.beforeSync.Swap(nil); f != nil {
			(*f)()
		}
	}
	if slow := v.delay.Load(); syncs && slow != nil {
		select {
		case <-time.After(slow.duration):
		case <-slow.ended:
		}
	}
	d.world.power.RLock()
	defer d.world.power.RUnlock()
}

func (d *Disk) check(err error) {
	if err != nil {
		d.world.addFailure(fmt.Errorf("simulate disk %s: %w", d.point, err))
	}
}

// AwaitSync returns during the next sync or direct write, or after the timeout. It must not overlap
// with another call for the disk, or with PowerLossDuringSync.
func (d *Disk) AwaitSync(timeout time.Duration) {
	resume := make(chan struct{})
	defer close(resume)
	d.holdSync(timeout, resume)
}

// holdSync is AwaitSync, but the operation then waits until resume is closed.
func (d *Disk) holdSync(timeout time.Duration, resume <-chan struct{}) {
	reached := make(chan struct{})
	d.beforeSync.Store(new(func() {
		close(reached)
		<-resume
	}))
	select {
	case <-reached:
	case <-time.After(timeout):
		d.beforeSync.Store(nil)
	}
}

// SetDelay makes each sync and direct write take a time, during which all other changes of the disk
// wait. A long one hangs the disk. It also ends the present wait. Unless it is 0, it needs IsExact.
func (d *Disk) SetDelay(duration time.Duration) { d.volume.Load().setDelay(duration) }

func (v *volume) setDelay(duration time.Duration) {
	var next *delay
	if duration > 0 {
		next = &delay{duration, make(chan struct{})}
	}
	if old := v.delay.Swap(next); old != nil {
		close(old.ended)
	}
}

// SetFull takes all free space, or gives it back. The broker can reuse space that it frees.
func (d *Disk) SetFull(full bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.full = full
	d.check(d.volume.Load().setFull(full))
}

// IsFull returns the last argument of SetFull.
func (d *Disk) IsFull() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.full
}

// FillUntil takes all but some bytes of the free space, until SetFull or a crash.
func (d *Disk) FillUntil(left int64) {
	v := d.volume.Load()
	free, _, err := v.files.Space(".")
	d.check(errors.Join(err, v.allocate(ballastFile, int64(free)-left)))
}

func (v *volume) setFull(full bool) error {
	if err := v.files.Remove(ballastFile); err != nil && !vfs.IsNotExist(err) {
		return err
	}
	for {
		free, _, err := v.files.Space(".")
		if !full || free == 0 {
			return err
		}
		// The broker may take some of the space first.
		if err := v.allocate(ballastFile, int64(free)); !errors.Is(err, vfs.ErrNoSpace) {
			return err
		}
	}
}

func (v *volume) allocate(name string, size int64) error {
	f, err := v.files.OpenWrite(name)
	if vfs.IsNotExist(err) {
		f, err = v.files.Create(name)
	}
	if err != nil {
		return err
	}
	return errors.Join(f.Allocate(0, size), f.Close())
}

// SetDiskFailing makes all writes and syncs on the data disk fail, or work again. A failed sync
// drops the dirty pages, as on Linux. The Raft disk cannot fail, because the Raft library would end
// the whole test process; a power loss has the same effect on a broker.
func (b *Broker) SetDiskFailing(failing bool) { b.Data.failing.Store(failing) }

// SetUnreadable makes the reads of one file fail, except at its start. An empty name ends the
// fault.
func (d *Disk) SetUnreadable(name string) { d.unreadable.Store(path.Base(name)) }

// FS returns the broker's directory on the disk, without injected failures, for example to corrupt
// a file. It is valid until the next crash.
func (d *Disk) FS() vfs.FS {
	root, err := memdisk.Mounts{d.point: d.volume.Load().files}.OpenRoot(d.dir())
	d.check(err)
	return root
}

// Files yields the path and a copy of the content of every file on the disk. It omits the unused
// end of a preallocated file, which would take most of the time of a search.
func (d *Disk) Files() iter.Seq2[string, []byte] {
	return func(yield func(string, []byte) bool) {
		files := d.volume.Load().files.Clone()
		d.check(memdisk.Mounts{d.point: files}.WalkDir(d.point, func(name string, e fs.DirEntry, err error) error {
			if err != nil || e.IsDir() {
				return err
			}
			data, err := readUsedPart(files, strings.TrimPrefix(name, d.point+"/"))
			if err == nil && !yield(name, data) {
				return fs.SkipAll
			}
			return err
		}))
	}
}

func readUsedPart(files *memfs.FS, name string) ([]byte, error) {
	const chunk = 64 << 10
	f, err := files.Open(name)
	if err != nil {
		return nil, err
	}
	size, err := f.Size()
	for data := make([]byte, min(size, chunk)); size > chunk && err == nil; size -= chunk {
		_, err = f.ReadAt(data, size-chunk)
		if bytes.Count(data, []byte{0}) < chunk {
			break
		}
	}
	data := make([]byte, size)
	if size > 0 && err == nil {
		_, err = f.ReadAt(data, 0)
	}
	return data, errors.Join(err, f.Close())
}
