package produce

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

func TestBlockedRangeDoesNotDelayOthers(t *testing.T) {
	inv.Covers(t, "INV-O7")
	for name, refuse := range map[string]error{
		"it has no segment": nil, "its segment is fenced": storage.ErrFenced,
		"its primary serves nothing": storage.ErrStaleRoute,
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := newWorld(t, 2)
				if refuse != nil {
					w.roll(w.rangeAt(0))
				}
				w.roll(w.rangeAt(1))
				w.noHead = func(ctx context.Context) error {
					<-ctx.Done()
					return fmt.Errorf("two of its brokers are away: %w", storage.ErrUnavailable)
				}
				began := time.Now()
				w.append = func(a appending) error {
					if a.seg.ID.Range == w.rangeAt(0) {
						return refuse
					}
					if took := time.Since(began); took > 0 {
						t.Errorf("the other range got its batch after %v", took)
					}
					later(time.Millisecond, func() { a.done(nil) })
					return nil
				}
				res, err := w.service().Produce(t.Context(), &v1.ProduceRequest{
					Topic: "t", Batches: [][]byte{w.batch("1", w.keyIn(0)), w.batch("2", w.keyIn(1))},
				})
				if err != nil {
					t.Fatal(err)
				}
				first, second := res.GetResults()[0].GetError().GetDetail(), res.GetResults()[1].GetError()
				if first.GetReason() != v1.Reason_RANGE_BLOCKED || first.GetOutcomeUnknown() || second != nil {
					t.Errorf("got %v\n%v, want RANGE_BLOCKED with a known outcome, and then a success", first, second)
				}
			})
		})
	}
}

// chaosTopic is a topic with random seals, splits and slow primaries. It implements SegmentOpener
// and Router.
type chaosTopic struct {
	*world
	at sync.Mutex // guards the rest
	*rand.Rand
	log []*storedBatch
}

// randomDelay returns up to n milliseconds.
func (s *chaosTopic) randomDelay(n int) time.Duration {
	s.at.Lock()
	defer s.at.Unlock()
	return time.Duration(s.IntN(n)) * time.Millisecond
}

// storedBatch is a batch in the log.
type storedBatch struct {
	seg     storage.SegmentID
	names   map[string]string // by key
	settled bool
	done    func(wire.Appended, error)
}

func (s *chaosTopic) EnsureOpenSegment(
	ctx context.Context, uid storage.TopicUID, id storage.RangeID,
) (*metadata.Segment, error) {
	<-time.After(s.randomDelay(50))
	s.at.Lock()
	defer s.at.Unlock()
	t, _ := s.CachedTopicByUID(uid)
	switch r := t.Range(id); {
	case r.State != metadata.RangeActive:
		return nil, storage.ErrStaleRoute
	case r.Open != nil:
		return r.Open, ctx.Err()
	}
	s.primary = storage.BrokerID(1 + s.IntN(2))
	return s.roll(id), ctx.Err()
}

func (s *chaosTopic) Append(seg *metadata.Segment, b []byte, done func(wire.Appended, error)) error {
	d := &storedBatch{seg: seg.ID, names: map[string]string{}, done: done}
	var records batch.Decoder
	if _, err := records.Open(b); err != nil {
		return err
	}
	var r batch.Record
	for records.Next(&r) {
		d.names[string(r.Key)] = string(r.Value)
	}
	if seg.Primary() != self { // forwarding adds a random delay
		later(s.randomDelay(30), func() {
			if err := s.take(d); err != nil {
				done(wire.Appended{}, err)
			}
		})
		return nil
	}
	return s.take(d)
}

// take occasionally rejects a batch that it accepts later, as when a drain expires.
func (s *chaosTopic) take(d *storedBatch) error {
	s.at.Lock()
	defer s.at.Unlock()
	t, _ := s.CachedTopicByUID(topicUID)
	if head := t.Range(d.seg.Range).Open; head == nil || head.ID != d.seg || s.IntN(8) == 0 {
		return []error{storage.ErrFenced, storage.ErrStaleRoute, storage.ErrSealed}[s.IntN(3)]
	}
	s.log = append(s.log, d)
	later(time.Duration(s.IntN(30))*time.Millisecond, func() { s.settle(d) })
	return nil
}

// settle commits a batch, and with it what lies before it in its segment.
func (s *chaosTopic) settle(last *storedBatch) {
	s.at.Lock()
	defer s.at.Unlock()
	if !slices.Contains(s.log, last) {
		return
	}
	for _, d := range s.log {
		if d.seg == last.seg && !d.settled {
			d.settled = true
			d.done(wire.Appended{AppendTime: 1}, nil)
		}
		if d == last {
			return
		}
	}
}

// injectFault seals or splits a random range and rejects its uncommitted batches.
func (s *chaosTopic) injectFault() {
	s.at.Lock()
	defer s.at.Unlock()
	t, _ := s.CachedTopicByUID(topicUID)
	r := t.Owners()[s.IntN(len(t.Owners()))]
	if r.Open == nil {
		return
	}
	old := r.Open.ID
	s.primary = storage.BrokerID(1 + s.IntN(2))
	if s.IntN(3) == 0 && len(t.Owners()) < 6 {
		s.split(r.ID)
	} else {
		s.roll(r.ID)
	}
	s.log = slices.DeleteFunc(s.log, func(d *storedBatch) bool {
		if d.seg == old && !d.settled {
			d.done(wire.Appended{}, storage.ErrFenced)
			return true
		}
		return false
	})
}

func TestKeyOrderSurvivesSegmentAndRangeChanges(t *testing.T) {
	inv.Covers(t, "INV-C5", "INV-P9")
	for seed := range uint64(400) {
		synctest.Test(t, func(t *testing.T) {
			s := &chaosTopic{world: newWorld(t, 2), Rand: rand.New(rand.NewPCG(seed, 1))}
			s.roll(s.rangeAt(s.IntN(2)))
			var batches [][]byte
			want := map[string][]string{}
			for i := range 2 + s.IntN(6) {
				name, keys := fmt.Sprint(i), []string{}
				for range 1 + s.IntN(3) {
					if k := fmt.Sprint("k", s.IntN(8)); !slices.Contains(keys, k) {
						keys = append(keys, k)
						want[k] = append(want[k], name)
					}
				}
				batches = append(batches, s.batch(name, keys...))
			}
			for range s.IntN(12) {
				later(s.randomDelay(150), s.injectFault)
			}
			service := New(Deps{Self: self, Topics: s, SegmentOpener: s, Router: s})
			res, err := service.Produce(t.Context(), &v1.ProduceRequest{Topic: "t", Batches: batches})
			if err != nil {
				t.Fatalf("seed %d: %v", seed, err)
			}
			for i, r := range res.GetResults() {
				if r.GetError() != nil {
					t.Errorf("seed %d, batch %d: %v", seed, i, r.GetError())
				}
			}
			<-time.After(time.Second) // wait for the faults to stop
			s.at.Lock()
			defer s.at.Unlock()
			got := map[string][]string{}
			for _, d := range s.log {
				for k, name := range d.names {
					got[k] = append(got[k], name)
				}
			}
			for k := range want {
				if !slices.Equal(got[k], want[k]) {
					t.Errorf("seed %d: %s is in the log as %v, want %v", seed, k, got[k], want[k])
				}
			}
		})
	}
}

// openOrder counts the calls of Appended.
type openOrder struct{ appended int }

func (*openOrder) IsReady(storage.SegmentID) bool                 { return true }
func (*openOrder) Await(context.Context, storage.SegmentID) error { return nil }
func (o *openOrder) Appended(storage.SegmentID)                   { o.appended++ }

func TestOwnBatchesAreReportedOnlyIfAllHaveOffsets(t *testing.T) {
	inv.Covers(t, "INV-W10")
	for held, want := range []int{0, 0, 0, 1} { // the index of a batch that gets none
		synctest.Test(t, func(t *testing.T) {
			w, order, asked := newWorld(t, 1), &openOrder{}, 0
			w.roll(w.rangeAt(0))
			w.append = func(a appending) error { a.done(nil); return nil }
			s := w.service()
			s.deps.IsUncommitted = func(storage.SegmentID, []byte) bool { asked++; return asked-1 != held }
			topic, _ := w.CachedTopic("t")
			s.AppendOwn(t.Context(),
				[]OwnBatch{{topic, w.batch("1", "a")}, {topic, w.batch("2", "b")}, {topic, w.batch("3", "c")}}, order)
			if asked != 3 || order.appended != want {
				t.Errorf("batch %d of %d has no offsets, and there were %d reports", held, asked, order.appended)
			}
		})
	}
}
