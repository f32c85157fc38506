package fetch

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// evictingPrimary has one key with a schema in its open segment. It seals and forgets that segment
// once it has been asked for its end.
type evictingPrimary struct {
	*fakes
	t *testing.T
}

func newEvictingPrimary(t *testing.T) *evictingPrimary {
	t.Helper()
	p := &evictingPrimary{newFakes(t), t}
	var b batch.Builder
	if err := b.Add(&batch.Record{Key: schema.AppendPrefix(nil, 1)}, 0); err != nil {
		t.Fatal(err)
	}
	p.addBatch(t, &b, 0)
	p.committed = p.batches[0].Header.End()
	p.written = p.committed
	return p
}

func (p *evictingPrimary) evict() {
	if open := p.topic.Owners()[0].Open; open != nil {
		p.apply(p.t, &metadata.SealSegment{
			TopicName: "t", Topic: p.topic.UID, Segment: open.ID, Nonce: metadata.Nonce{3}, End: p.written,
			DataBytes: 500, Digest: 1, Holders: []storage.BrokerID{1}, Time: 2, Reason: metadata.SealSize,
		})
		p.committed = storage.EndBefore(open.Base)
	}
}

func (p *evictingPrimary) Latest(ctx context.Context, seg *metadata.Segment) (storage.End, error) {
	defer p.evict()
	return p.fakes.Latest(ctx, seg)
}

func TestSurveyReadsASegmentThatIsEvictedMeanwhile(t *testing.T) {
	inv.Covers(t, "INV-K6")
	for _, isBeforeItsRange := range []bool{true, false} {
		synctest.Test(t, func(t *testing.T) {
			p := newEvictingPrimary(t)
			s, old := p.service(), p.topic
			s.deps.Replicas = p
			if isBeforeItsRange {
				p.evict()
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			found, err := s.SurveyKeys(ctx, old, func(*metadata.Range, storage.Offset) error { return nil })
			if !found || err != nil {
				t.Errorf("evicted before its range is read: %t: got %t, %v, want the key", isBeforeItsRange, found, err)
			}
		})
	}
}
