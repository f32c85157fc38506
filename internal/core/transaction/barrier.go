package transaction

import (
	"context"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/storage"
)

// The next owner of a position must first wait for the transactions that have recorded the
// position, and only then read it. A transaction that records it later fails the check of its group
// member (INV-X4).

// Barrier selects the transactions to wait for.
type Barrier func(*Record) bool

// OnGroup selects the transactions with a position of a group in a topic.
func OnGroup(topic storage.TopicUID, name string) Barrier {
	return func(r *Record) bool { return r.FindPosition(topic, name) != nil }
}

// OnSlices selects those that move a native group in the slices of some positions.
func OnSlices(topic storage.TopicUID, name string, gained []frontier.Position) Barrier {
	in := frontier.Frontier{Positions: gained}
	return func(r *Record) bool {
		p := r.FindPosition(topic, name)
		return p != nil && slices.ContainsFunc(p.At, func(at frontier.Position) bool {
			from, to := in.FindOverlap(at.Slice)
			return from < to
		})
	}
}

// OnState selects the writers of some partitions that carry positions. An application can restore
// its state up to the ends of any partitions before it asks for its position (INV-X6).
func OnState(topic storage.TopicUID, partitions ...int32) Barrier {
	return func(r *Record) bool { return r.writesTo(topic, partitions) && len(r.Positions) > 0 }
}

// OnChangelog is OnState, and also selects the writers that are committing without positions.
func OnChangelog(topic storage.TopicUID, partitions ...int32) Barrier {
	return func(r *Record) bool {
		return r.writesTo(topic, partitions) && (len(r.Positions) > 0 || r.State == Committing)
	}
}

func (r *Record) writesTo(topic storage.TopicUID, partitions []int32) bool {
	t := r.FindTarget(topic)
	return t != nil && t.reachesAny(partitions)
}

// ListPending returns the unfinished transactions that a barrier selects, by a linearizable read.
func (c Coordinator) ListPending(ctx context.Context, selects Barrier) (pending []*Record, _ error) {
	table, err := c.ReadTable(ctx)
	for r := range table.Unfinished("") {
		if selects(r) {
			pending = append(pending, r)
		}
	}
	return pending, err
}

// Await returns when the transactions that a barrier selects at the call have ended. Errors:
// ErrBusy if ctx ends first.
func (c Coordinator) Await(ctx context.Context, selects Barrier) error {
	pending, err := c.ListPending(ctx, selects)
	if err != nil {
		return err
	}
	for n := 0; ; n++ {
		table := c.CachedTable()
		// The cache is at least as new as the read above, so it can only report an end too late. A
		// later transaction of the same ID has another serial, and is not waited for.
		hasEnded := func(before *Record) bool {
			current := table.Find(before.ID)
			return table != nil && (current.Serial != before.Serial || !selects(&current))
		}
		pending = slices.DeleteFunc(pending, hasEnded)
		if len(pending) == 0 {
			return nil
		}
		if c.Pause(ctx, n) != nil {
			return fmt.Errorf("%w: retry, or see `malachi transaction list`", ErrBusy)
		}
	}
}
