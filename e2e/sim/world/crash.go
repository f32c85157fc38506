package world

import (
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/storage/vfs/memfs"
)

// Kill ends the processes of brokers as SIGKILL does: their connections are reset, and their
// unsynced writes stay in the page cache. It returns when they can be started again, a few seconds
// later.
func (w *World) Kill(brokers ...*Broker) {
	w.power.Lock()
	for _, b := range brokers {
		if p := b.process.Load(); p != nil {
			p.sockets.Kill()
		}
	}
	w.crashDisks(brokers, (*memfs.FS).Clone)
}

// PowerLoss cuts the power of brokers at one moment. Their hosts fall silent, and each unsynced
// sector, file size and directory entry is lost with a chance of a half. It returns the number of
// these losses, once the brokers can be started again.
func (w *World) PowerLoss(brokers ...*Broker) (lost int) {
	w.power.Lock()
	return w.cutPower(brokers, true)
}

// PowerLossDuringSync is PowerLoss in the middle of the next sync or direct write on a disk, or
// after the timeout if there is none. Disks take no time, so PowerLoss alone rarely tears a write
// to the journal or the Raft log. Calls for one disk must not overlap.
func (w *World) PowerLossDuringSync(d *Disk, timeout time.Duration, brokers ...*Broker) (lost int) {
	locked := make(chan struct{})
	d.holdSync(timeout, locked)
	w.power.Lock()
	close(locked)
	return w.cutPower(brokers, true)
}

// PowerLossAfterStall stalls all syncs of the brokers, and cuts their power some time after the
// next one on a disk has begun. What they acknowledge before its sync thus reaches the clients,
// and is lost with all other unsynced writes. It needs IsExact.
func (w *World) PowerLossAfterStall(d *Disk, timeout, stall time.Duration, brokers ...*Broker) (lost int) {
	for _, b := range brokers {
		b.Data.SetDelay(time.Hour)
		b.Raft.SetDelay(time.Hour)
	}
	d.AwaitSync(timeout)
	w.Sleep(stall)
	w.power.Lock()
	return w.cutPower(brokers, false)
}

// cutPower is called with w.power held, and releases it.
func (w *World) cutPower(brokers []*Broker, keepsSome bool) (lost int) {
	for _, b := range brokers {
		b.Host.PowerOff()
	}
	keep := func(memfs.Unit) bool {
		kept := keepsSome && w.rng.IntN(2) == 0
		if !kept {
			lost++
		}
		return kept
	}
	w.crashDisks(brokers, func(files *memfs.FS) *memfs.FS { return files.CrashClone(keep) })
	return lost
}

// crashDisks is called with w.power held, and releases it. A goroutine cannot be killed, so the old
// processes shut down without network and buckets, on disks that are discarded.
func (w *World) crashDisks(brokers []*Broker, clone func(*memfs.FS) *memfs.FS) {
	images := map[*Disk]*memfs.FS{}
	for _, b := range brokers {
		for _, d := range []*Disk{b.Data, b.Raft} {
			images[d] = clone(d.volume.Load().files)
		}
	}
	w.power.Unlock()
	for d, image := range images {
		d.mount(image)
	}
	if h := w.hold; h != nil && slices.Contains(brokers, h.Broker) {
		h.Release()
	}
	var stops sync.WaitGroup
	for _, b := range brokers {
		stops.Go(b.Stop)
	}
	stops.Wait()
}
