package produce

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
)

// recordsRequest has one record for each range.
func (w *world) recordsRequest() *v1.ProduceRequest {
	req := &v1.ProduceRequest{Topic: "t"}
	for i := range w.view().TopicByUID(topicUID).Owners() {
		req.Records = append(req.Records, &v1.Record{Key: &v1.Payload{Form: &v1.Payload_Text{Text: w.keyIn(i)}}})
	}
	return req
}

func TestSuccessMeansEveryRecordIsStored(t *testing.T) {
	inv.Covers(t, "INV-P10")
	for _, fault := range []error{
		storage.ErrOutcomeUnknown, storage.ErrUnavailable, storage.ErrDiskFull, storage.ErrOverloaded,
		storage.ErrStorageFailed,
	} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t, 2)
			w.append = func(a appending) error {
				if a.seg.ID.Range == w.rangeAt(1) {
					a.done(fault)
				} else {
					a.done(nil)
				}
				return nil
			}
			check := func(res *v1.ProduceResponse) {
				t.Helper()
				if r := res.GetResults(); len(r) != 2 || r[0].GetError() != nil || r[1].GetError() == nil {
					t.Errorf("%v: results %v", fault, r)
				}
			}
			req := w.recordsRequest()
			_, err := w.service().Produce(t.Context(), req)
			failure, ok := errors.AsType[*rpc.Error](err)
			if !ok || !rpc.Retryable(err) || !failure.OutcomeUnknown || failure.Metadata["stored_records"] != "1" {
				t.Fatalf("%v: got %#v", fault, err)
			}
			check(failure.Results)

			req.AllowPartial = true
			res, err := w.service().Produce(t.Context(), req)
			if err != nil {
				t.Fatalf("%v with allow_partial: %v", fault, err)
			}
			check(res)
		})
	}
}

func TestRecordsWaitForAFailover(t *testing.T) {
	inv.Covers(t, "INV-P10")
	for _, fault := range []error{storage.ErrUnavailable, storage.ErrOutcomeUnknown} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t, 2)
			w.roll(w.rangeAt(0))
			recovered := time.Now().Add(2 * defaultDeadline)
			w.noHead = func(context.Context) error {
				if time.Now().Before(recovered) {
					return fault
				}
				return nil
			}
			appends := 0
			w.append = func(a appending) error {
				appends++
				a.done(nil)
				return nil
			}
			ctx, cancel := context.WithTimeout(t.Context(), 3*defaultDeadline)
			defer cancel()
			if _, err := w.service().Produce(ctx, w.recordsRequest()); err != nil || appends != 2 {
				t.Errorf("%v: %d appends, %v", fault, appends, err)
			}
		})
	}
}

// The broker learns only during the request that the name belongs to a new topic.
func TestWriteFollowsARecreatedTopic(t *testing.T) {
	inv.Covers(t, "INV-P11", "INV-C15")
	testRecreatedTopic(t, func(ctx context.Context, w *world) error {
		_, err := w.service().Produce(ctx, w.recordsRequest())
		return err
	})
}

func TestItemThatFollowsARecreatedTopicIsNotLeftInTheQueue(t *testing.T) {
	testRecreatedTopic(t, func(ctx context.Context, w *world) error {
		s, items := w.service(), []Item{{Topic: "t", Request: Request{Batches: [][]byte{w.batch("a", "k")}}}}
		s.deps.Queue = func(seg *metadata.Segment, b []byte, done func(wire.Appended, error)) error {
			if seg.ID.Range.Topic != topicUID {
				return nil // no flush follows
			}
			return w.Append(seg, b, done)
		}
		ctx, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		s.AppendEach(ctx, admission.Internal(), items, func([]int) {})
		return items[0].Err
	})
}

func testRecreatedTopic(t *testing.T, write func(context.Context, *world) error) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, 1)
		w.roll(w.rangeAt(0))
		w.noHead = func(context.Context) error { return storage.ErrTopicNotFound }
		next := storage.TopicUID{0xbb}
		var stored []storage.TopicUID
		w.append = func(a appending) error {
			if uid := a.seg.ID.Range.Topic; uid != topicUID {
				stored = append(stored, uid)
				a.done(nil)
				return nil
			}
			w.must(&metadata.DeleteTopic{Name: "t", Nonce: w.nonce(), Time: 3})
			w.must(&metadata.CreateTopic{Nonce: w.nonce(), UID: next, Name: "t", InitialRanges: 1, Time: 4})
			w.must(&metadata.OpenSegment{
				TopicName: "t", Topic: next, Range: storage.RangeID{Topic: next}, Nonce: w.nonce(), Time: 5,
				Replicas: []storage.BrokerID{self}, Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1,
				Header: []byte("h"),
			})
			return storage.ErrFenced
		}
		if err := write(t.Context(), w); err != nil || len(stored) != 1 {
			t.Errorf("stored in %v: %v", stored, err)
		}
	})
}

// leaderlessTopics has a cache, and fails every linearizable read.
type leaderlessTopics struct{ Topics }

func (leaderlessTopics) ReadTopic(context.Context, string) (*metadata.Topic, error) {
	return nil, storage.ErrUnavailable
}

// Unless the metadata confirms a deletion that a primary reports, the records of other ranges may
// be stored.
func TestUnconfirmedDeletionHasUnknownOutcome(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, 2)
		w.append = func(a appending) error {
			if a.seg.ID.Range == w.rangeAt(1) {
				return storage.ErrTopicNotFound
			}
			a.done(nil)
			return nil
		}
		s := w.service()
		s.deps.Topics = leaderlessTopics{s.deps.Topics}
		_, err := s.Produce(t.Context(), w.recordsRequest())
		if !errors.Is(err, storage.ErrOutcomeUnknown) || !rpc.Retryable(err) {
			t.Errorf("got %v, want a retryable error with an unknown outcome", err)
		}
	})
}
