package raft

import (
	"context"
	"sync"
	"time"

	"github.com/lni/dragonboat/v4"
)

// libraryCalls owns the calls of dragonboat that can still run when the host closes: those of
// requests, and those that outlive their caller. They must end before dragonboat closes, because a
// call that overlaps its Close can dereference nil. The zero value is ready.
type libraryCalls struct {
	mu      sync.Mutex
	stopped bool
	cancels sync.Map // context.Context -> context.CancelFunc
	running sync.WaitGroup
}

// enter registers a call, which must use the returned context. After stop, it returns false.
func (c *libraryCalls) enter(ctx context.Context, timeout time.Duration) (_ context.Context, leave func(), ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.stopped {
		return nil, nil, false
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	c.cancels.Store(ctx, cancel)
	c.running.Add(1)
	return ctx, func() {
		cancel()
		c.cancels.Delete(ctx)
		c.running.Done()
	}, true
}

// start runs call in a goroutine. After stop, it returns false instead.
func (c *libraryCalls) start(timeout time.Duration, call func(context.Context)) bool {
	ctx, leave, ok := c.enter(context.Background(), timeout)
	if ok {
		go func() {
			defer leave()
			call(ctx)
		}()
	}
	return ok
}

// runCall runs call on the caller's goroutine. After stop, it returns dragonboat.ErrClosed instead.
func runCall[T any](
	ctx context.Context, c *libraryCalls, timeout time.Duration, call func(context.Context) (T, error),
) (none T, _ error) {
	ctx, leave, ok := c.enter(ctx, timeout)
	if !ok {
		return none, dragonboat.ErrClosed
	}
	defer leave()
	return call(ctx)
}

// stop cancels the calls, and waits for them.
func (c *libraryCalls) stop() {
	c.mu.Lock()
	c.stopped = true
	c.mu.Unlock()
	for _, cancel := range c.cancels.Range {
		cancel.(context.CancelFunc)()
	}
	c.running.Wait()
}
