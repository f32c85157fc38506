// Package volatile provides a disk with a volatile write cache, on which a test can cut the power
// under a real file system. The disk is in memory, and reaches the kernel as a FUSE file behind a
// loop device. A loop device turns a forced write into a flush of the whole cache.
package volatile

import (
	"math/rand/v2"
	"sync"
	"syscall"
)

const sectorBytes = 512

type sector [sectorBytes]byte

// Loss says which of the unflushed writes a power cut discards.
type Loss int

// The kinds of loss.
const (
	LoseAll     Loss = iota
	LoseWrites       // each write with a chance of a half
	LoseSectors      // each sector with a chance of a half
)

// cachedWrite is a write that has not been flushed.
type cachedWrite struct {
	first   int64
	sectors []*sector // nil stands for zeros
}

// Disk is a block device. It is safe for concurrent use.
type Disk struct {
	size int64

	mu      sync.Mutex
	durable map[int64]*sector
	cached  map[int64]*sector // the result of all of writes
	writes  []cachedWrite
	isOff   bool
}

// NewDisk returns a disk of zeros. Only the other sectors take memory.
func NewDisk(size int64) *Disk {
	return &Disk{size: size, durable: map[int64]*sector{}, cached: map[int64]*sector{}}
}

// read fills b, which like the offset must consist of whole sectors.
func (d *Disk) read(b []byte, offset int64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	clear(b)
	for at := 0; at < len(b); at += sectorBytes {
		number := (offset + int64(at)) / sectorBytes
		s, isCached := d.cached[number]
		if !isCached {
			s = d.durable[number]
		}
		if s != nil {
			copy(b[at:], s[:])
		}
	}
}

func (d *Disk) write(b []byte, offset int64) syscall.Errno {
	if offset%sectorBytes != 0 || len(b)%sectorBytes != 0 {
		return syscall.EINVAL
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.isOff {
		return syscall.EIO
	}
	w := cachedWrite{first: offset / sectorBytes, sectors: make([]*sector, len(b)/sectorBytes)}
	for i := range w.sectors {
		if content := sector(b[i*sectorBytes:]); content != (sector{}) {
			w.sectors[i] = new(content)
		}
		d.cached[w.first+int64(i)] = w.sectors[i]
	}
	d.writes = append(d.writes, w)
	return 0
}

func (d *Disk) flush() syscall.Errno {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.isOff {
		return syscall.EIO
	}
	for number, s := range d.cached {
		d.persist(number, s)
	}
	d.cached, d.writes = map[int64]*sector{}, nil
	return 0
}

func (d *Disk) persist(number int64, s *sector) {
	if s == nil {
		delete(d.durable, number)
	} else {
		d.durable[number] = s
	}
}

// PowerOff makes all further writes and flushes fail.
func (d *Disk) PowerOff() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.isOff = true
}

// PowerOffIfDirty is PowerOff, but only while some writes are unflushed. It reports whether the
// power is off.
func (d *Disk) PowerOffIfDirty() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.isOff = d.isOff || len(d.writes) > 0
	return d.isOff
}

// PowerOn empties the cache, and returns the number of sectors that were lost. The file system must
// not be mounted.
func (d *Disk) PowerOn(loss Loss, rng *rand.Rand) (lost int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, w := range d.writes {
		losesWrite := loss == LoseAll || (loss == LoseWrites && rng.IntN(2) == 0)
		for i, s := range w.sectors {
			if losesWrite || (loss == LoseSectors && rng.IntN(2) == 0) {
				lost++
			} else {
				d.persist(w.first+int64(i), s)
			}
		}
	}
	d.cached, d.writes, d.isOff = map[int64]*sector{}, nil, false
	return lost
}
