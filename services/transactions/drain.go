package transactions

import (
	"context"
	"errors"
	"fmt"

	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// drainTime is about twice what the staging topic takes to seal and trim a segment.
const drainTime = 8 * tick

// drain waits for the deletion of the batches that were staged for a topic before some time.
type drain struct {
	s      *Service
	topic  storage.TopicUID
	before *metadata.Topic // the staging topic at that time
	// cleared has the offset below which a segment is known to have no batch for the topic.
	cleared map[storage.SegmentID]storage.Offset
}

// Drain returns a function that returns nil once the metadata has deleted all records that are
// staged for a topic now. That function seals their segments, and waits for some seconds. It is not
// safe for concurrent use.
func (s *Service) Drain(ctx context.Context, topic storage.TopicUID) (await func(context.Context) error, _ error) {
	before, err := s.cp.ReadTopic(ctx, transaction.StagingTopic)
	if errors.Is(err, storage.ErrTopicNotFound) { // the erased topic was restored
		return func(context.Context) error { return nil }, nil
	}
	if err != nil {
		return nil, err
	}
	d := &drain{s: s, topic: topic, before: before, cleared: map[storage.SegmentID]storage.Offset{}}
	return d.await, nil
}

func (d *drain) await(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, drainTime)
	defer cancel()
	for {
		t, err := d.s.cp.CachedActiveTopic(d.before.UID)
		if err == nil && !d.sealRemains(ctx, t) {
			return nil
		}
		if pause.For(ctx, tick/4) != nil {
			return fmt.Errorf("transactions from before the erasure have not ended: see `malachi transaction list`: %w",
				storage.ErrUnavailable)
		}
	}
}

// sealRemains reports whether the earlier segments can still have batches for the topic, and asks
// to seal those that are open.
func (d *drain) sealRemains(ctx context.Context, t *metadata.Topic) (remains bool) {
	table := d.s.cp.CachedTransactions()
	for _, earlier := range d.before.Ranges() {
		r := t.Range(earlier.ID)
		if r == nil { // a recovery has lost it
			continue
		}
		if r.Open != nil && r.Open.ID.Seq < earlier.NextSegment {
			d.s.deps.RequestSeal(r.Open.ID)
			remains = true
		}
		for _, seg := range r.Sealed {
			hasRecords := seg.DeleteTime() == 0 && seg.HasData() && !seg.HasOnlyControls()
			if remains || !hasRecords || seg.ID.Seq >= earlier.NextSegment {
				continue
			}
			isHeld := seg.End.Holds(table.FindFirstHeld(r.ID)) // the others are about to be trimmed
			remains = !isHeld || !d.isUnrelated(ctx, table, seg)
		}
	}
	return remains
}

// isUnrelated reports whether it has read all batches of a sealed segment, and none can be for the
// topic. The targets of the transactions that hold it are not enough: it also has earlier ones.
func (d *drain) isUnrelated(ctx context.Context, table *transaction.Table, seg *metadata.Segment) bool {
	if seg.Loss() != nil { // a replica may have more than can be read
		return false
	}
	next := max(d.cleared[seg.ID], seg.Base)
	defer func() { d.cleared[seg.ID] = next }()
	for seg.End.Holds(next) {
		batches, _, err := d.s.deps.Replicas.ReadBelow(ctx, seg, next, seg.End, pageBytes,
			func(n int) []byte { return make([]byte, n) })
		if err != nil || len(batches) == 0 {
			return false
		}
		for i := range batches {
			h := &batches[i].Header
			if table.MayBeFor(h, d.topic) {
				return false
			}
			next = h.End().Next()
		}
	}
	return true
}
