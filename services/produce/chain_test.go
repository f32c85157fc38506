package produce

import (
	"context"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// chainedRequest has a record for each of two ranges.
func (w *world) chainedRequest(sequence, after uint64) *v1.ProduceRequest {
	return w.chainRecords(sequence, after, batch.Record{Key: []byte(w.keyIn(0))}, batch.Record{Key: []byte(w.keyIn(1))})
}

func (w *world) chainRecords(sequence, after uint64, records ...batch.Record) *v1.ProduceRequest {
	var b batch.Builder
	for _, r := range records {
		if err := b.Add(&r, 0); err != nil {
			w.t.Fatal(err)
		}
	}
	data, err := b.Build(nil, batch.Options{Producer: storage.ProducerID{1}, Sequence: sequence})
	if err != nil {
		w.t.Fatal(err)
	}
	return &v1.ProduceRequest{Topic: "t", Batches: [][]byte{data}, AfterSequence: &after}
}

func TestRequestIsAppendedOnlyAfterAllOfItsPredecessor(t *testing.T) {
	inv.Covers(t, "INV-P9")
	for name, c := range map[string]struct {
		arrivals []uint64 // each follows the sequence before it
		failure  error    // of the second range
		want     []string // for each arrival
	}{
		"reversed":    {[]uint64{3, 2, 1}, nil, []string{"ok", "ok", "ok"}},
		"missing":     {[]uint64{3, 2}, nil, []string{"CONFLICT", "CONFLICT"}},
		"half stored": {[]uint64{2, 1, 3}, storage.ErrDiskFull, []string{"CONFLICT", "ok", "CONFLICT"}},
	} {
		synctest.Test(t, func(t *testing.T) {
			w, open := newWorld(t, 2), make(chan struct{}, 6)
			w.append = func(a appending) error {
				if c.failure != nil && a.seg.ID.Range == w.rangeAt(1) {
					return c.failure
				}
				open <- struct{}{}
				if len(open) > 2 {
					t.Errorf("%s: two requests are at the primaries", name)
				}
				later(2*arrivalWait, func() { <-open; a.done(nil) })
				return nil
			}
			s, got := w.service(), make([]string, len(c.arrivals))
			var calls sync.WaitGroup
			for i, sequence := range c.arrivals {
				calls.Go(func() {
					_, err := s.Produce(t.Context(), w.chainedRequest(sequence, sequence-1))
					got[i] = nameOutcome(err)
				})
				synctest.Wait()
			}
			calls.Wait()
			if !slices.Equal(got, c.want) {
				t.Errorf("%s: got %v, want %v", name, got, c.want)
			}
		})
	}
}

func TestWaitingRequestsOfAProducerAreLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, 2)
		w.append = func(a appending) error { later(arrivalWait/100, func() { a.done(nil) }); return nil }
		s := w.service()
		var calls sync.WaitGroup
		send := func(sequence uint64, want string) {
			calls.Go(func() {
				if _, err := s.Produce(t.Context(), w.chainedRequest(sequence, sequence-1)); nameOutcome(err) != want {
					t.Errorf("sequence %d: got %v, want %s", sequence, err, want)
				}
			})
			synctest.Wait()
		}
		for i := range uint64(1 + maxWaiting) {
			send(1+i, "ok")
		}
		send(2+maxWaiting, "CONFLICT")
		calls.Wait()
	})
}

func TestRequestCannotFollowItself(t *testing.T) {
	w := newWorld(t, 2)
	if _, err := w.service().Produce(t.Context(), w.chainedRequest(2, 2)); nameOutcome(err) != "INVALID_ARGUMENT" {
		t.Error(err)
	}
}

func TestOnlyANewerBatchIsReportedAsSuperseding(t *testing.T) {
	superseded := &storage.SupersededError{AppendTime: 7}
	for cause, want := range map[error]string{superseded: "7", storage.ErrStaleSequence: ""} {
		w := newWorld(t, 2)
		w.append = func(a appending) error {
			if a.seg.ID.Range == w.rangeAt(0) {
				return storage.ErrDiskFull
			}
			return rpc.FromPeer(other, rpc.PeerError(cause))
		}
		_, err := w.service().Produce(t.Context(), w.chainedRequest(1, 0))
		if _, _, detail, _ := rpc.Describe(err); detail.GetMetadata()["superseded"] != want {
			t.Errorf("%v: got %v", cause, detail)
		}
	}
}

func TestRequestOverlapsItsPredecessorOnlyInItsSegment(t *testing.T) {
	inv.Covers(t, "INV-P9")
	synctest.Test(t, func(t *testing.T) {
		w, open := newWorld(t, 2), make(chan appending, 3)
		w.append = func(a appending) error { open <- a; return nil }
		s := w.service()
		s.deps.IsUncommitted = func(storage.SegmentID, []byte) bool { return true }
		s.deps.IsDiskSlow = func() bool { return true }
		var calls sync.WaitGroup
		for i, in := range []int{0, 0, 1} {
			req := w.chainRecords(uint64(i+1), uint64(i), batch.Record{Key: []byte(w.keyIn(in))})
			calls.Go(func() {
				if res, err := s.Produce(t.Context(), req); err != nil || !res.GetResults()[0].GetOverlaps() {
					t.Errorf("request %d: %v, %v", i, res, err)
				}
			})
		}
		for commits, want := range []int{2, 1, 1} {
			synctest.Wait()
			if len(open) != want {
				t.Errorf("after %d commits, %d batches are at the primaries, want %d", commits, len(open), want)
			}
			(<-open).done(nil)
		}
		calls.Wait()
	})
}

func TestRequestsDoNotOverlapAtACongestedPrimary(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, open := newWorld(t, 1), make(chan appending, 8)
		w.append = func(a appending) error { open <- a; return nil }
		s := w.service()
		s.deps.IsUncommitted = func(storage.SegmentID, []byte) bool { return true }
		s.deps.IsCongested = func(storage.SegmentID) bool { return len(open) > 2 }
		var calls sync.WaitGroup
		for i := range uint64(cap(open)) {
			req := w.chainRecords(i+1, i, batch.Record{Key: []byte("k")})
			calls.Go(func() {
				if _, err := s.Produce(t.Context(), req); err != nil {
					t.Errorf("request %d: %v", i, err)
				}
			})
		}
		for range cap(open) {
			synctest.Wait()
			if len(open) > 3 {
				t.Errorf("%d batches are at the primary", len(open))
			}
			(<-open).done(nil)
		}
		calls.Wait()
	})
}

func TestTombstonesOverlapNoOtherRequest(t *testing.T) {
	for name, deletes := range map[string][2]bool{"first": {true, false}, "second": {false, true}, "none": {}} {
		c := new(chains).findOrAdd(chainKey{})
		c.state.Begin(1)
		first, second := link{chain: c, sequence: 1}, link{chain: c, sequence: 2, predecessor: 1}
		ended, cancel := context.WithCancel(t.Context())
		cancel()
		if err := first.awaitStart(ended, &write{mayDelete: deletes[0]}); err != nil {
			t.Fatal(err)
		}
		first.Appended(storage.SegmentID{Seq: 1})
		if err := second.awaitStart(ended, &write{mayDelete: deletes[1]}); (err == nil) != (name == "none") {
			t.Errorf("%s: got %v, want success: %t", name, err, name == "none")
		}
	}
}

func TestRequestForAnotherBrokerIsRefused(t *testing.T) {
	w := newWorld(t, 2)
	w.append = func(a appending) error { a.done(nil); return nil }
	for broker, want := range map[storage.BrokerID]string{self: "ok", other: "CONFLICT"} {
		req := w.chainedRequest(1, 0)
		req.Broker = uint64(broker)
		res, err := w.service().Produce(t.Context(), req)
		if nameOutcome(err) != want || (err == nil && res.GetResults()[0].GetBroker() != uint64(self)) {
			t.Errorf("broker %s: %v, %v", broker, res, err)
		}
	}
}

func TestDirectRequestIsNotForwarded(t *testing.T) {
	w := newWorld(t, 2)
	w.append = func(a appending) error { a.done(nil); return nil }
	s := w.service()
	s.deps.Self, s.deps.API = 99, func(storage.BrokerID) string { return "http://primary" }
	s.deps.Observe = func(_ storage.TopicUID, _, _ int, outcome string, _ time.Duration) {
		t.Errorf("the redirect counts as a write with the outcome %s", outcome)
	}
	req := w.chainRecords(1, 0, batch.Record{Key: []byte("k")})
	req.Direct = true
	_, err := s.Produce(t.Context(), req)
	if nameOutcome(err) != "CONFLICT" {
		t.Fatal(err)
	}
	if _, _, detail, _ := rpc.Describe(err); detail.GetMetadata()["server"] != "http://primary" {
		t.Errorf("got %v, want the server http://primary", detail)
	}
}
