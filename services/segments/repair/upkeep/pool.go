package upkeep

import (
	"context"

	"golang.org/x/sync/semaphore"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/controlplane/metadata"
)

const (
	// PoolSize is the most tasks that a Pool runs at once.
	PoolSize = 16
	// slotBytes is the segment size that takes one of them.
	slotBytes = 1 << 20
)

// Pool runs tasks on sealed segments. Small segments overlap, because they mostly wait for round
// trips and fsyncs. A large one keeps the disk or network busy, so it runs alone and leaves room
// for foreground writes. Only one goroutine may use a Pool.
type Pool struct {
	slots *semaphore.Weighted
	tasks jobs.Group
}

// NewPool returns an empty pool.
func NewPool() *Pool { return &Pool{slots: semaphore.NewWeighted(PoolSize)} }

// Start waits for room, and runs a task that reads or writes the given bytes. It returns false
// instead if ctx ends first.
func (p *Pool) Start(ctx context.Context, bytes uint64, task func()) bool {
	weight := int64(min(1+bytes/slotBytes, PoolSize))
	if p.slots.Acquire(ctx, weight) != nil {
		return false
	}
	p.tasks.Go(ctx, func() {
		defer p.slots.Release(weight)
		task()
	})
	return true
}

// Wait returns when all tasks have ended.
func (p *Pool) Wait() { p.tasks.Wait() }

// SizeOf returns the bytes in a replica of a sealed segment.
func SizeOf(seg *metadata.Segment) uint64 {
	_, size, _ := seg.Remaining()
	return size
}
