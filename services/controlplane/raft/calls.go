package raft

import (
	"context"
	"sync"
	"time"
)

// detachedCalls owns the calls of dragonboat that outlive their caller. They must end before it
// closes, because a call that overlaps its Close can dereference nil. The zero value is ready.
type detachedCalls struct {
	mu      sync.Mutex
	stopped bool
	cancels sync.Map // context.Context -> context.CancelFunc
	running sync.WaitGroup
}

// start runs call in a goroutine. After stop, it returns false instead.
func (d *detachedCalls) start(timeout time.Duration, call func(context.Context)) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.stopped {
		return false
	}
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	d.cancels.Store(ctx, cancel)
	d.running.Go(func() {
		defer d.cancels.Delete(ctx)
		defer cancel()
		call(ctx)
	})
	return true
}

// stop cancels the calls, and waits for them.
func (d *detachedCalls) stop() {
	d.mu.Lock()
	d.stopped = true
	d.mu.Unlock()
	for _, cancel := range d.cancels.Range {
		cancel.(context.CancelFunc)()
	}
	d.running.Wait()
}
