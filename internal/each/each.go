// Package each runs the parts of a request or a background job concurrently. If a part panics, the
// goroutine that waits for it panics instead, so that the request or the job can recover.
package each

import (
	"context"
	"sync"
	"sync/atomic"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/internal/panics"
)

// Run calls f for 0 to n-1, with at most limit calls at a time, and waits for them.
func Run(n, limit int, f func(i int)) {
	if n == 1 {
		f(0)
		return
	}
	var (
		workers Group
		started atomic.Int64
	)
	for range min(n, limit) {
		workers.Go(func() {
			for i := started.Add(1); i <= int64(n); i = started.Add(1) {
				f(int(i) - 1)
			}
		})
	}
	workers.Wait()
}

// Group is a sync.WaitGroup that passes panics on. Only Wait reveals a panic, so the owner must not
// wait for a goroutine's result in any other way.
type Group struct {
	running sync.WaitGroup
	first   atomic.Pointer[panics.Panic]
}

// Go calls f in a new goroutine.
func (g *Group) Go(f func()) {
	g.running.Go(func() { g.first.CompareAndSwap(nil, panics.Catch(f)) })
}

// Wait waits for all goroutines, and then raises the first of their panics.
func (g *Group) Wait() {
	g.running.Wait()
	if caught := g.first.Swap(nil); caught != nil {
		panic(caught)
	}
}

// ErrGroup is an errgroup.Group that passes panics on, like Group. The zero value has no limit,
// and cancels nothing.
type ErrGroup struct {
	running errgroup.Group
	cancel  context.CancelCauseFunc
	first   atomic.Pointer[panics.Panic]
	failed  sync.Once
	err     error
}

// WithContext returns a group, and a context that ends at its first error or panic, or with Wait.
func WithContext(ctx context.Context) (*ErrGroup, context.Context) {
	ctx, cancel := context.WithCancelCause(ctx)
	return &ErrGroup{cancel: cancel}, ctx
}

// SetLimit makes Go block while n goroutines are running.
func (g *ErrGroup) SetLimit(n int) { g.running.SetLimit(n) }

// Go calls f in a new goroutine.
func (g *ErrGroup) Go(f func() error) {
	g.running.Go(func() error {
		err := context.Canceled // what the other goroutines see if f panics
		g.first.CompareAndSwap(nil, panics.Catch(func() { err = f() }))
		if err != nil {
			g.finish(err)
		}
		return nil
	})
}

// finish records the result before it cancels the context, because cancellation causes more errors.
func (g *ErrGroup) finish(err error) {
	g.failed.Do(func() {
		g.err = err
		if g.cancel != nil {
			g.cancel(err)
		}
	})
}

// Wait waits for all goroutines. It raises the first of their panics, or returns the first error.
func (g *ErrGroup) Wait() error {
	_ = g.running.Wait() // finish has recorded the error
	if g.cancel != nil {
		g.cancel(g.err)
	}
	if caught := g.first.Swap(nil); caught != nil {
		panic(caught)
	}
	return g.err
}
