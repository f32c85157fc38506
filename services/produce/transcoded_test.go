package produce

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// plainCluster has no policies.
type plainCluster struct{}

func (plainCluster) CachedState() *root.State                         { return &root.State{} }
func (c plainCluster) ReadState(context.Context) (*root.State, error) { return c.CachedState(), nil }

// fixedAnswer is a Router that records where batches go.
type fixedAnswer struct {
	wire.Appended
	ranges []storage.RangeID
}

func (r *fixedAnswer) Append(seg *metadata.Segment, _ []byte, done func(wire.Appended, error)) error {
	r.ranges = append(r.ranges, seg.ID.Range)
	done(r.Appended, nil)
	return nil
}

func TestPinnedBatchGoesWholeToItsPosition(t *testing.T) {
	inv.Covers(t, "INV-W2")
	w, router := newWorld(t, 4), &fixedAnswer{Appended: wire.Appended{Base: 7}}
	var b batch.Builder
	for i := range 4 {
		b.Add(&batch.Record{Key: []byte(w.keyIn(i))}, 0)
	}
	data, _ := b.Build(nil, batch.Options{Pinned: true, Slice: storage.Slice{Prefix: 1, Depth: 1}})
	send := func(refusal error) ([]Result, error) {
		s := New(Deps{Self: self, Topics: w, SegmentOpener: w, Router: router, Cluster: plainCluster{}})
		return s.Append(t.Context(), admission.Internal(), "t", Request{
			Transcoded: data, CheckRange: func(*metadata.Topic, *metadata.Range) error { return refusal },
		})
	}
	if _, err := send(storage.ErrStaleRoute); !errors.Is(err, storage.ErrStaleRoute) {
		t.Errorf("to a refused range: %v", err)
	}
	got, err := send(nil)
	if want := w.rangeAt(
		2,
	); err != nil || got[0].Range != want || got[0].Base != 7 ||
		!slices.Equal(router.ranges, []storage.RangeID{want}) {
		t.Errorf("got %+v, %v, sent to %v", got, err, router.ranges)
	}
	router.Duplicate, router.OriginalRange = true, storage.RangeID{Seq: 99}
	if got, err := send(nil); err != nil || got[0].Range != router.OriginalRange {
		t.Errorf("a duplicate got %+v, %v", got, err)
	}
}

func TestWaitUntilEndsOnlyTheWaitForABlockedRange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, began := newWorld(t, 1), time.Now()
		var b batch.Builder
		b.Add(&batch.Record{Key: []byte("k")}, 0)
		data, _ := b.Build(nil, batch.Options{})
		s := New(Deps{Self: self, Topics: w, SegmentOpener: w, Router: w, Cluster: plainCluster{}})
		req := Request{Transcoded: data, WaitUntil: began.Add(time.Second)}

		w.noHead = func(ctx context.Context) error { <-ctx.Done(); return ctx.Err() }
		got, err := s.Append(t.Context(), admission.Internal(), "t", req)
		if took := time.Since(began); nameOutcome(err) != "RANGE_BLOCKED" || got[0].MaybeStored ||
			took.Truncate(time.Second) != time.Second {
			t.Errorf("after %v: %+v, %v", took, got, err)
		}

		w.noHead = nil
		w.append = func(a appending) error {
			time.AfterFunc(time.Second, func() { a.done(nil) })
			return nil
		}
		if _, err := s.Append(t.Context(), admission.Internal(), "t", req); err != nil {
			t.Errorf("a slow quorum: %v", err)
		}
	})
}
