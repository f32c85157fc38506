// Package tasks runs the on-demand goroutines of a service and ties their lifetime to its Run
// method.
package tasks

import (
	"context"
	"sync"
)

// Group is a set of goroutines that stop together. It is safe for concurrent use.
type Group struct {
	mu    sync.Mutex
	ctx   context.Context
	stop  context.CancelFunc
	ended bool
	all   sync.WaitGroup
}

// NewGroup returns an empty group.
func NewGroup() *Group {
	g := &Group{}
	g.ctx, g.stop = context.WithCancel(context.Background())
	return g
}

// Start runs f in a new goroutine, with a context that Stop cancels. After Stop it returns false
// and does not run f.
func (g *Group) Start(f func(context.Context)) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.ended {
		return false
	}
	g.all.Go(func() { f(g.ctx) })
	return true
}

// Stop cancels all goroutines and waits for them to return.
func (g *Group) Stop() {
	g.mu.Lock()
	g.ended = true
	g.mu.Unlock()
	g.stop()
	g.all.Wait()
}

// Context returns the context that Stop cancels.
func (g *Group) Context() context.Context { return g.ctx }

// Notify signals c without blocking. It does nothing if a signal is already pending.
func Notify(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// Waker is notified of changes. It must be comparable. Wake can be called under the lock of what
// has changed, so it must neither block nor call back.
type Waker interface{ Wake() }

// Signal is a Waker that notifies a channel.
type Signal chan<- struct{}

// Wake implements Waker.
func (s Signal) Wake() { Notify(s) }
