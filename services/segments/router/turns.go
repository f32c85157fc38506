package router

import (
	"context"

	"golang.org/x/sync/semaphore"

	"github.com/malachilog/malachi/storage"
)

// usualBatchBytes is the least that a read counts, because it returns a batch whatever it asks for.
const usualBatchBytes = 1 << 20

// awaitTurn applies Config.ReadBytes. A page reserves such batches only once they have arrived, so
// a burst of consumers could otherwise exhaust both brokers. Each source has its own queue, so that
// one that hangs delays no other.
//
// If ctx ends first, the caller's request fails as if it had waited at the source.
func (r *Router) awaitTurn(ctx context.Context, source storage.BrokerID, bytes int64) (release func()) {
	bytes = min(bytes, r.cfg.ReadBytes)
	if bytes == 0 {
		return func() {}
	}
	found, ok := r.turns.Load(source)
	if !ok {
		found, _ = r.turns.LoadOrStore(source, semaphore.NewWeighted(r.cfg.ReadBytes))
	}
	queue := found.(*semaphore.Weighted)
	if queue.Acquire(ctx, bytes) != nil {
		return func() {}
	}
	return func() { queue.Release(bytes) }
}
