package produce

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/producers"
)

const (
	self  storage.BrokerID = 1
	other storage.BrokerID = 2
)

var topicUID = storage.TopicUID{0xaa}

// world is one topic in a real metadata machine, and the primaries of its ranges. It implements
// Topics, SegmentOpener and Router.
type world struct {
	t testing.TB

	mu      sync.Mutex
	machine *metadata.Machine
	changed chan struct{}
	nonces  uint64
	primary storage.BrokerID            // of the segments that it opens
	took    map[uint32][]string         // by segment seq: the batches that its primary was given, by name
	names   map[string]string           // of batches, by their bytes
	append  func(a appending) error     // what a primary does with a batch
	noHead  func(context.Context) error // in place of a new head
}

// appending is a batch at a primary.
type appending struct {
	seg  *metadata.Segment
	name string
	done func(error)
}

func newWorld(t testing.TB, ranges int) *world {
	w := &world{
		t: t, machine: metadata.New(storage.CurrentLevel), changed: make(chan struct{}), primary: self,
		took: map[uint32][]string{}, names: map[string]string{},
	}
	w.must(&metadata.InitVnode{
		Cluster: storage.ClusterID{7}, RingVersion: 1, Arcs: []metadata.Arc{{First: 0, Last: ^uint64(0)}},
	})
	w.must(&metadata.CreateTopic{Nonce: w.nonce(), UID: topicUID, Name: "t", InitialRanges: ranges, Time: 1})
	return w
}

func (w *world) nonce() (n metadata.Nonce) {
	w.nonces++
	binary.BigEndian.PutUint64(n[:], w.nonces)
	return n
}

func (w *world) must(cmd metadata.Command) metadata.Result {
	b, err := metadata.Encode(cmd)
	if err != nil {
		w.t.Fatal(err)
	}
	r, err := w.machine.Apply(b)
	if err != nil || r.Outcome != metadata.OutcomeOK {
		w.t.Fatalf("%T: got %+v, %v; want OutcomeOK", cmd, r, err)
	}
	close(w.changed)
	w.changed = make(chan struct{})
	return r
}

// roll closes the range's open segment, if there is one, and opens the next.
func (w *world) roll(id storage.RangeID) *metadata.Segment {
	w.mu.Lock()
	defer w.mu.Unlock()
	r := w.machine.View().TopicByUID(topicUID).Range(id)
	if r.Open != nil {
		w.must(&metadata.SealSegment{
			TopicName: "t", Topic: topicUID, Segment: r.Open.ID, Nonce: w.nonce(),
			End: storage.EndAfter(r.Open.Base, 1), DataBytes: 100, Digest: 1, Holders: r.Open.Replicas, Time: 3,
			Reason: metadata.SealSize,
		})
		r = w.machine.View().TopicByUID(topicUID).Range(id)
	}
	return w.must(&metadata.OpenSegment{
		TopicName: "t", Topic: topicUID, Range: id, Seq: r.NextSegment, Base: r.SealedEnd.Next(), Nonce: w.nonce(),
		Replicas: []storage.BrokerID{w.primary}, Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1, Header: []byte("h"),
		Time: 2,
	}).Segment
}

// rangeAt is the topic's n-th range.
func (w *world) rangeAt(n int) storage.RangeID {
	t, _ := w.CachedTopicByUID(topicUID)
	return t.Owners()[n].ID
}

// batch is a batch of one record per key.
func (w *world) batch(name string, keys ...string) []byte {
	var b batch.Builder
	for _, k := range keys {
		if err := b.Add(&batch.Record{Key: []byte(k), Value: []byte(name), Time: 1}, 0); err != nil {
			w.t.Fatal(err)
		}
	}
	data, err := b.Build(nil, batch.Options{Codec: batch.CodecNone})
	if err != nil {
		w.t.Fatal(err)
	}
	w.names[string(data)] = name
	return data
}

// keyIn is a key of the topic's n-th range.
func (w *world) keyIn(n int) string {
	t, _ := w.CachedTopicByUID(topicUID)
	for i := range 1000 {
		if k := fmt.Sprintf("k%d", i); t.Owners()[n].Slice.Holds(storage.PositionOfKey([]byte(k))) {
			return k
		}
	}
	w.t.Fatal("no such key")
	return ""
}

func (w *world) service() *Service {
	never := func(storage.SegmentID, []byte) bool { return false }
	return New(Deps{Self: self, Topics: w, SegmentOpener: w, Router: w, Cluster: plainCluster{}, IsUncommitted: never})
}

func (w *world) view() *metadata.View {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.machine.View()
}

func (w *world) CachedTopic(name string) (*metadata.Topic, bool) {
	t, o := w.view().Topic(name)
	return t, o == metadata.OutcomeOK
}

func (w *world) ReadTopic(_ context.Context, name string) (*metadata.Topic, error) {
	if t, ok := w.CachedTopic(name); ok {
		return t, nil
	}
	return nil, storage.ErrTopicNotFound
}

func (w *world) CachedActiveTopic(uid storage.TopicUID) (*metadata.Topic, error) {
	return w.view().ActiveTopic(uid)
}

func (w *world) CachedTopicByUID(uid storage.TopicUID) (*metadata.Topic, bool) {
	t := w.view().TopicByUID(uid)
	return t, t != nil
}

func (w *world) CheckContact(string) error { return nil }

func (w *world) Await(
	ctx context.Context, uid storage.TopicUID, until func(*metadata.Topic) bool,
) (*metadata.Topic, error) {
	for {
		w.mu.Lock()
		changed := w.changed
		w.mu.Unlock()
		if t, ok := w.CachedTopicByUID(uid); ok && until(t) {
			return t, nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

func (w *world) EnsureOpenSegment(
	ctx context.Context, _ storage.TopicUID, id storage.RangeID,
) (*metadata.Segment, error) {
	if w.noHead != nil {
		if err := w.noHead(ctx); err != nil {
			return nil, err
		}
	}
	return w.roll(id), nil
}

func (w *world) Append(seg *metadata.Segment, b []byte, done func(wire.Appended, error)) error {
	w.mu.Lock()
	name := w.names[string(b)]
	w.mu.Unlock()
	a := appending{seg: seg, name: name, done: func(err error) { done(wire.Appended{AppendTime: 5}, err) }}
	if err := w.append(a); err != nil {
		return err
	}
	return nil
}

// takes notes that a primary has queued a batch.
func (w *world) takes(a appending) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.took[a.seg.ID.Seq] = append(w.took[a.seg.ID.Seq], a.name)
}

// later calls f after a delay in virtual time.
func later(d time.Duration, f func()) { time.AfterFunc(d, f) }

func TestBatchOrderSurvivesRejections(t *testing.T) {
	inv.Covers(t, "INV-C5")
	cases := map[string]func(w *world) func(appending) error{
		"refused after all were queued": func(w *world) func(appending) error {
			return func(a appending) error {
				w.takes(a)
				if a.seg.ID.Seq == 0 {
					later(time.Second, func() { a.done(storage.ErrFenced) })
				} else {
					later(time.Millisecond, func() { a.done(nil) })
				}
				return nil
			}
		},
		"refused while others are queued": func(w *world) func(appending) error {
			return func(a appending) error {
				w.takes(a)
				if a.seg.ID.Seq == 0 {
					a.done(storage.ErrSealed)
				} else {
					later(time.Millisecond, func() { a.done(nil) })
				}
				return nil
			}
		},
		"the first is refused early, the second late": func(w *world) func(appending) error {
			return func(a appending) error {
				w.takes(a)
				switch {
				case a.seg.ID.Seq > 0:
					later(time.Millisecond, func() { a.done(nil) })
				case a.name == "1":
					later(time.Millisecond, func() { a.done(storage.ErrFenced) })
				default:
					later(time.Second, func() { a.done(storage.ErrFenced) })
				}
				return nil
			}
		},
		"the third is refused at once, those before it late": func(w *world) func(appending) error {
			return func(a appending) error {
				switch {
				case a.seg.ID.Seq > 0:
					w.takes(a)
					later(time.Millisecond, func() { a.done(nil) })
				case a.name < "3":
					w.takes(a)
					later(time.Second, func() { a.done(storage.ErrFenced) })
				default:
					w.roll(a.seg.ID.Range)
					return storage.ErrFenced
				}
				return nil
			}
		},
		"the segment ends in the middle": func(w *world) func(appending) error {
			return func(a appending) error {
				w.takes(a)
				if a.seg.ID.Seq == 0 && a.name > "2" {
					later(time.Second, func() { a.done(storage.ErrSealed) })
				} else {
					later(time.Second, func() { a.done(nil) })
				}
				return nil
			}
		},
		"the next head refuses too": func(w *world) func(appending) error {
			return func(a appending) error {
				w.takes(a)
				if a.seg.ID.Seq < 3 {
					later(100*time.Millisecond, func() { a.done(storage.ErrStaleBoot) })
				} else {
					later(time.Millisecond, func() { a.done(nil) })
				}
				return nil
			}
		},
	}
	for name, primary := range cases {
		for _, at := range []storage.BrokerID{self, other} {
			t.Run(fmt.Sprintf("%s, broker %d", name, at), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					w := newWorld(t, 1)
					w.primary = at
					w.append = primary(w)
					w.roll(w.rangeAt(0))
					var batches [][]byte
					want := []string{"1", "2", "3", "4"}
					for _, n := range want {
						batches = append(batches, w.batch(n, "k"))
					}
					res, err := w.service().Produce(t.Context(), &v1.ProduceRequest{Topic: "t", Batches: batches})
					if err != nil {
						t.Fatal(err)
					}
					for i, r := range res.GetResults() {
						if r.GetError() != nil {
							t.Errorf("batch %d: %v", i+1, r.GetError())
						}
					}
					w.mu.Lock()
					defer w.mu.Unlock()
					var last []string // where each batch was finally accepted, in order
					seqs := make([]uint32, 0, len(w.took))
					for seq := range w.took {
						seqs = append(seqs, seq)
					}
					slices.Sort(seqs)
					for _, seq := range seqs {
						for _, n := range w.took[seq] {
							last = append(slices.DeleteFunc(last, func(o string) bool { return o == n }), n)
						}
					}
					if !slices.Equal(last, want) {
						t.Errorf("appended in the order %v: %v", last, w.took)
					}
				})
			})
		}
	}
}

// The call itself fails only if no append was attempted.
func TestResultsDistinguishRejectedFromUnknown(t *testing.T) {
	inv.Covers(t, "INV-M12")
	at := func(d time.Duration, err error) func(*world, appending) error {
		return func(w *world, a appending) error {
			w.takes(a)
			later(d, func() { a.done(err) })
			return nil
		}
	}
	refuses := func(err error) func(*world, appending) error {
		return func(*world, appending) error { return err }
	}
	for _, c := range []struct {
		name    string
		first   func(*world, appending) error // what the primaries of the two ranges do
		second  func(*world, appending) error
		noHead  func(context.Context) error
		whole   error    // of the call
		unknown [2]bool  // of each result
		failed  [2]error // by its reason
		lasts   time.Duration
	}{
		{name: "both are in", first: at(0, nil), second: at(0, nil)},
		{
			name: "both refused at once", first: refuses(storage.ErrDiskFull), second: refuses(storage.ErrOverloaded),
			whole: storage.ErrDiskFull,
		},
		{
			name: "both refused later", first: at(time.Second, storage.ErrStorageFailed),
			second: refuses(storage.ErrOverloaded), whole: storage.ErrStorageFailed, lasts: time.Second,
		},
		{
			name: "one is refused", first: at(0, nil), second: refuses(storage.ErrDiskFull),
			failed: [2]error{nil, storage.ErrDiskFull},
		},
		{
			name: "one is unknown", first: at(time.Second, storage.ErrOutcomeUnknown), second: at(0, nil),
			failed: [2]error{storage.ErrOutcomeUnknown, nil}, unknown: [2]bool{true, false}, lasts: time.Second,
		},
		{
			name: "one is not answered", first: at(time.Hour, nil), second: refuses(storage.ErrDiskFull),
			failed: [2]error{storage.ErrOutcomeUnknown, storage.ErrDiskFull}, unknown: [2]bool{true, false},
			lasts: defaultDeadline,
		},
		{
			name: "no head within the deadline", first: refuses(storage.ErrFenced), second: refuses(storage.ErrFenced),
			whole: storage.ErrUnavailable, lasts: defaultDeadline,
			noHead: func(ctx context.Context) error { <-ctx.Done(); return storage.ErrUnavailable },
		},
		{
			name: "every head refuses after it was queued", first: at(3*time.Second, storage.ErrFenced),
			second: at(0, nil), failed: [2]error{storage.ErrUnavailable, nil}, unknown: [2]bool{true, false},
			lasts: defaultDeadline,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := newWorld(t, 2)
				w.noHead = c.noHead
				w.append = func(a appending) error {
					if a.seg.ID.Range == w.rangeAt(0) {
						return c.first(w, a)
					}
					return c.second(w, a)
				}
				w.roll(w.rangeAt(0))
				w.roll(w.rangeAt(1))
				req := &v1.ProduceRequest{
					Topic: "t", Batches: [][]byte{w.batch("1", w.keyIn(0)), w.batch("2", w.keyIn(1))},
				}
				start := time.Now()
				res, err := w.service().Produce(t.Context(), req)
				if took := time.Since(start); took != c.lasts {
					t.Errorf("it took %v, want %v", took, c.lasts)
				}
				if !errors.Is(err, c.whole) {
					t.Fatalf("the call failed with %v, want %v", err, c.whole)
				}
				for i, r := range res.GetResults() {
					if e := r.GetError(); (e != nil) != (c.failed[i] != nil) ||
						e.GetDetail().GetOutcomeUnknown() != c.unknown[i] {
						t.Errorf("batch %d: %v, want %v, unknown: %v", i+1, e, c.failed[i], c.unknown[i])
					}
				}
				after := time.After(2 * time.Hour) // answers that come late change nothing
				<-after
			})
		})
	}
}

// Without a producer ID, a retry could duplicate records.
func TestUnknownOutcomeIsNotRetried(t *testing.T) {
	inv.Covers(t, "INV-M12")
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, 1)
		w.append = func(a appending) error {
			w.takes(a)
			later(time.Millisecond, func() {
				a.done(fmt.Errorf("the segment was fenced meanwhile: %w", storage.ErrOutcomeUnknown))
			})
			return nil
		}
		w.roll(w.rangeAt(0))
		res, err := w.service().Produce(t.Context(), &v1.ProduceRequest{
			Topic: "t", Batches: [][]byte{w.batch("1", "k")},
		})
		if err != nil || !res.GetResults()[0].GetError().GetDetail().GetOutcomeUnknown() {
			t.Fatalf("got %v, %v; want OutcomeUnknown", res, err)
		}
		if len(w.took) != 1 || len(w.took[0]) != 1 {
			t.Errorf("it was appended at %v", w.took)
		}
	})
}

func TestCallerDeadlineYieldsUnknownOutcome(t *testing.T) {
	inv.Covers(t, "INV-C10")
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, 1)
		w.append = func(appending) error { return nil }
		w.roll(w.rangeAt(0))
		for _, d := range []time.Duration{time.Second, time.Hour} {
			ctx, cancel := context.WithTimeout(t.Context(), d)
			start := time.Now()
			res, err := w.service().Produce(ctx, &v1.ProduceRequest{Topic: "t", Batches: [][]byte{w.batch("1", "k")}})
			cancel()
			if took := time.Since(start); took != min(d, defaultDeadline) {
				t.Errorf("with %v it took %v", d, took)
			}
			if err != nil || !res.GetResults()[0].GetError().GetDetail().GetOutcomeUnknown() {
				t.Errorf("got %v, %v; want OutcomeUnknown", res, err)
			}
		}
	})
}

func TestBatchQueuedAfterSlowPrimaryIsReportedUnsent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, 1)
		w.primary = self + 1
		w.roll(w.rangeAt(0))
		w.append = func(appending) error { return nil }
		res, err := w.service().Produce(t.Context(), &v1.ProduceRequest{
			Topic: "t", Batches: [][]byte{w.batch("1", "k"), w.batch("2", "k")},
		})
		if err != nil {
			t.Fatal(err)
		}
		first, second := res.GetResults()[0].GetError(), res.GetResults()[1].GetError()
		if !first.GetDetail().GetOutcomeUnknown() || second.GetDetail().GetOutcomeUnknown() ||
			!strings.Contains(second.GetMessage(), "an earlier batch") {
			t.Errorf("got %v\n%v, want an unknown outcome, and then a refusal because of the earlier batch",
				first, second)
		}
	})
}

func TestBlockedRangeReturnsReasonNotStaleRoute(t *testing.T) {
	inv.Covers(t, "INV-S11")
	full := fmt.Errorf("it has twice its size: %w", storage.ErrFenced)
	for _, c := range []struct {
		name, why string
		refuse    func(a appending) error
		noHead    error
	}{
		{"at once", "twice its size", func(appending) error { return full }, storage.ErrUnavailable},
		{"later", "no leader", func(a appending) error {
			later(time.Millisecond, func() { a.done(full) })
			return nil
		}, storage.ErrUnavailable},
		{"next segment is unknown", "no leader", func(a appending) error {
			later(time.Millisecond, func() { a.done(full) })
			return nil
		}, storage.ErrOutcomeUnknown},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := newWorld(t, 1)
				w.roll(w.rangeAt(0))
				w.append = c.refuse
				w.noHead = func(ctx context.Context) error {
					<-ctx.Done()
					return fmt.Errorf("the topic's metadata has no leader: %w", c.noHead)
				}
				_, err := w.service().Produce(t.Context(), &v1.ProduceRequest{
					Topic: "t", Batches: [][]byte{w.batch("1", "k")},
				})
				var own *rpc.Error
				if !errors.As(err, &own) || own.Reason != v1.Reason_RANGE_BLOCKED ||
					errors.Is(err, storage.ErrOutcomeUnknown) || !strings.Contains(err.Error(), c.why) {
					t.Errorf("got %v, want RANGE_BLOCKED, not ErrOutcomeUnknown and the text %q", err, c.why)
				}
			})
		})
	}
}

func TestPartlyRejectedBatchReportsEachPart(t *testing.T) {
	inv.Covers(t, "INV-M12")
	for name, c := range map[string]struct {
		after   time.Duration // the other part is answered
		err     error
		unknown bool // its reported outcome
	}{
		"in":            {after: time.Millisecond},
		"not answered":  {after: time.Hour, unknown: true},
		"in for a part": {after: time.Millisecond, err: storage.ErrOutcomeUnknown, unknown: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := newWorld(t, 2)
				w.append = func(a appending) error {
					if a.seg.ID.Range == w.rangeAt(1) {
						return storage.ErrDiskFull
					}
					later(c.after, func() { a.done(c.err) })
					return nil
				}
				w.roll(w.rangeAt(0))
				w.roll(w.rangeAt(1))
				res, err := w.service().Produce(t.Context(), &v1.ProduceRequest{
					Topic: "t", Batches: [][]byte{w.batch("1", w.keyIn(1), w.keyIn(0), w.keyIn(1))},
				})
				if err != nil || len(res.GetResults()) != 1 {
					t.Fatalf("got %v, %v; want 1 result", res, err)
				}
				r := res.GetResults()[0]
				if !r.GetError().GetDetail().GetOutcomeUnknown() || len(r.GetParts()) != 2 {
					t.Fatalf("got %v, want OutcomeUnknown and 2 parts", r)
				}
				other, full := r.GetParts()[0], r.GetParts()[1]
				if d := full.GetError().GetDetail(); d.GetReason() != v1.Reason_DISK_FULL || d.GetOutcomeUnknown() ||
					!slices.Equal(full.GetRecordIndexes(), []int32{0, 2}) {
					t.Errorf("refused: %v", full)
				}
				if d := other.GetError().GetDetail(); d.GetOutcomeUnknown() != c.unknown ||
					(other.GetError() == nil) == c.unknown || !slices.Equal(other.GetRecordIndexes(), []int32{1}) {
					t.Errorf("the other: %v", other)
				}
				<-time.After(2 * time.Hour)
			})
		})
	}
}

// split splits a range and opens a segment in each half.
func (w *world) split(id storage.RangeID) {
	w.mu.Lock()
	r := w.machine.View().TopicByUID(topicUID).Range(id)
	w.must(&metadata.ReplaceRanges{
		TopicName: "t", Topic: topicUID, Ranges: []storage.RangeID{id}, Seals: []*metadata.SealSegment{{
			TopicName: "t", Topic: topicUID, Segment: r.Open.ID, Nonce: w.nonce(), End: storage.EndBefore(r.Open.Base),
			Holders: r.Open.Replicas, Time: 3, Reason: metadata.SealSplit,
		}},
	})
	halves := w.machine.View().TopicByUID(topicUID).Range(id).Children
	w.mu.Unlock()
	for _, half := range halves {
		w.roll(half)
	}
}

// Appends to a child range wait for in-flight appends to its parent.
func TestOrderAcrossASplit(t *testing.T) {
	inv.Covers(t, "INV-C5", "INV-P9")
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, 4)
		parent, key := w.rangeAt(3), w.keyIn(3)
		w.roll(parent)
		var order []string
		w.append = func(a appending) error {
			if a.seg.ID.Range == parent {
				w.split(parent)
				later(time.Millisecond, func() { a.done(storage.ErrFenced) })
				return nil
			}
			order = append(order, a.name)
			later(time.Millisecond, func() { a.done(nil) })
			return nil
		}
		_, err := w.service().Produce(t.Context(), &v1.ProduceRequest{
			Topic: "t", Batches: [][]byte{w.batch("first", key), w.batch("second", key)},
		})
		if err != nil || !slices.Equal(order, []string{"first", "second"}) {
			t.Errorf("one key, one request, in the log as %v, %v", order, err)
		}
	})
}

func TestPartIsResplitAfterRangeSplit(t *testing.T) {
	inv.Covers(t, "INV-P6", "INV-P9")
	to := &metadata.Segment{}
	whole := &write{header: batch.Header{Records: 4}}
	c := newCall(New(Deps{}), &metadata.Topic{}, []*write{whole}, false)
	low, high := &write{indexes: []int32{0, 2}, segment: to}, &write{indexes: []int32{1, 3}}
	c.replaceWithParts(whole, []*write{low, high})
	first := &write{indexes: high.mapRecordIndexes([]uint32{0}), segment: to}
	second := &write{indexes: high.mapRecordIndexes([]uint32{1}), segment: to}
	c.replaceWithParts(high, []*write{first, second})
	for _, a := range []appendResult{{w: first, Appended: wire.Appended{AppendTime: 1}}, {w: second, Appended: wire.Appended{AppendTime: 1}}, {w: low, err: storage.ErrDiskFull}} {
		if c.pending == 0 {
			t.Fatal("it is over, and a part has no answer")
		}
		c.markInFlight(a.w, &metadata.Range{})
		c.postResult(a)
		c.drainResults()
	}
	if c.pending != 0 {
		t.Errorf("every part has an answer, and %d are waited for", c.pending)
	}
	res, err := c.s.collectResults(topicUID, c.writes, false, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	var reported [][]int32
	for _, p := range c.s.resultToProto(&res[0]).GetParts() {
		reported = append(reported, p.GetRecordIndexes())
	}
	want, ranges := [][]int32{{0, 2}, {1}, {3}}, c.s.resultToProto(&res[0]).GetRanges()
	if !slices.EqualFunc(reported, want, slices.Equal) || ranges != 3 {
		t.Errorf("got the parts %v in %d ranges, want %v in 3", reported, ranges, want)
	}
}

func TestBadRequestsAppendNothing(t *testing.T) {
	w := newWorld(t, 1)
	w.append = func(a appending) error {
		t.Errorf("batch %s was appended", a.name)
		return storage.ErrOverloaded
	}
	good := w.batch("1", "k")
	named := func(seq uint64) []byte {
		var b batch.Builder
		if err := b.Add(&batch.Record{Key: []byte("k"), Value: []byte("v")}, 0); err != nil {
			t.Fatal(err)
		}
		data, err := b.Build(nil, batch.Options{Producer: storage.ProducerID{9}, Sequence: seq})
		if err != nil {
			t.Fatal(err)
		}
		return data
	}
	flipped := slices.Clone(good)
	flipped[len(flipped)-1] ^= 1
	record := &v1.Record{Value: &v1.Payload{Form: &v1.Payload_Text{Text: "v"}}}
	for name, req := range map[string]*v1.ProduceRequest{
		"no record":             {Topic: "t"},
		"records and batches":   {Topic: "t", Records: []*v1.Record{record}, Batches: [][]byte{good}},
		"a flipped byte":        {Topic: "t", Batches: [][]byte{good, flipped}},
		"no batch at all":       {Topic: "t", Batches: [][]byte{good, []byte("no")}},
		"one producer id twice": {Topic: "t", Batches: [][]byte{named(1), named(2)}},
		"a topic that is not":   {Topic: "u", Batches: [][]byte{good}},
		"a name that can't be":  {Topic: "no name", Batches: [][]byte{good}},
	} {
		if res, err := w.service().Produce(t.Context(), req); err == nil {
			t.Errorf("%s: got %v, want an error", name, res)
		}
	}
}

// Callers that send records may check only the call's status. Callers that send batches get a
// result for each.
func TestUnknownRecordsFailTheCall(t *testing.T) {
	inv.Covers(t, "INV-D1")
	for name, test := range map[string]struct {
		indexes [][]int32
		first   error
		fails   bool
	}{
		"nothing known to be written": {[][]int32{{0}, {1}}, storage.ErrOutcomeUnknown, true},
		"one of two":                  {[][]int32{{0}, {1}}, nil, false},
		"batches":                     {[][]int32{nil, nil}, storage.ErrOutcomeUnknown, false},
	} {
		first := &write{indexes: test.indexes[0], state: unknown, err: test.first}
		second := &write{indexes: test.indexes[1], state: unknown, err: storage.ErrOutcomeUnknown}
		if test.first == nil {
			first.state = written
		}
		res, err := New(Deps{}).collectResults(topicUID, []*write{first, second}, false, time.Now())
		if (err != nil) != test.fails || len(res) != map[bool]int{true: 0, false: 2}[test.fails] {
			t.Errorf("%s: got %v, %v; want a failure: %t, or else two results", name, res, err, test.fails)
		}
		if _, _, detail, _ := rpc.Describe(err); test.fails && !detail.GetOutcomeUnknown() {
			t.Errorf("%s: %v does not say that the outcome is unknown", name, detail)
		}
	}
}

// dedupRouter is a router whose primary deduplicates with a producer table.
type dedupRouter struct {
	table *producers.Table
	took  []batch.Header
	later bool // reject through the callback
}

func (k *dedupRouter) Append(_ *metadata.Segment, b []byte, done func(wire.Appended, error)) error {
	h, err := batch.Verify(b)
	if err != nil {
		return err
	}
	switch v, at := k.table.Classify(&h); v {
	case producers.PartialDuplicate:
		if !k.later {
			return storage.ErrResplit
		}
		done(wire.Appended{}, storage.ErrResplit)
	case producers.Duplicate:
		done(wire.Appended{AppendTime: at.AppendTime, Duplicate: true}, nil)
	default:
		k.took = append(k.took, h)
		k.table.Record(storage.RangeID{}, &h)
		done(wire.Appended{AppendTime: 9}, nil)
	}
	return nil
}

func TestRetryAppendsOnlyMissingPartOfBatch(t *testing.T) {
	inv.Covers(t, "INV-P6", "INV-P7", "INV-P9")
	for _, later := range []bool{false, true} {
		w := newWorld(t, 1)
		w.roll(w.rangeAt(0))
		var b batch.Builder
		for i := range 50 {
			if err := b.Add(&batch.Record{Key: fmt.Appendf(nil, "k%d", i)}, 0); err != nil {
				t.Fatal(err)
			}
		}
		data, err := b.Build(nil, batch.Options{Producer: storage.ProducerID{1}, Sequence: 7})
		if err != nil {
			t.Fatal(err)
		}
		eighth := storage.Slice{Prefix: 5, Depth: 3}
		k := &dedupRouter{table: producers.NewTable(), later: later}
		k.table.Record(storage.RangeID{}, &batch.Header{
			Kind: batch.KindData, Producer: storage.ProducerID{1}, Sequence: 7, Slice: eighth, Records: 1,
		})
		s := New(Deps{Self: self, Topics: w, SegmentOpener: w, Router: k})
		for _, known := range []bool{false, true} {
			res, err := s.Produce(t.Context(), &v1.ProduceRequest{Topic: "t", Batches: [][]byte{bytes.Clone(data)}})
			if err != nil {
				t.Fatal(err)
			}
			if r := res.GetResults()[0]; r.GetError() != nil || r.GetDuplicate() != known {
				t.Errorf("refused later %v, sent again %v: %v", later, known, r)
			}
		}
		records := uint32(0)
		for _, h := range k.took {
			records += h.Records
			if h.Slice.Overlaps(eighth) {
				t.Errorf("what is known is appended again, for slice %s", h.Slice)
			}
		}
		want := uint32(0)
		for i := range 50 {
			if !eighth.Holds(storage.PositionOfKey(fmt.Appendf(nil, "k%d", i))) {
				want++
			}
		}
		if records != want || want == 50 {
			t.Errorf("%d records were appended, want %d", records, want)
		}
	}
}
