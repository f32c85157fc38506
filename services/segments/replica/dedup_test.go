package replica

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/history"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/segment"
)

// timeline is a topic in a real metadata machine, whose segments are opened and closed by hand.
type timeline struct {
	t       *testing.T
	mu      sync.Mutex
	machine *metadata.Machine
	nonces  uint64
	now     storage.Time
	reason  metadata.SealReason // of the next seal
	away    atomic.Bool         // no closed segment can be read
	bytes   atomic.Int64        // read of closed segments
}

func newHistory(t *testing.T, brokers int, cfg Config) (*timeline, *cluster) {
	h := &timeline{t: t, machine: metadata.New(storage.CurrentLevel), now: 1_700_000_000e9}
	h.must(&metadata.InitVnode{
		Cluster: storage.ClusterID{7}, RingVersion: 1, Arcs: []metadata.Arc{{First: 0, Last: ^uint64(0)}},
	})
	h.must(&metadata.CreateTopic{Nonce: h.nonce(), UID: id.Range.Topic, Name: "t", InitialRanges: 1, Time: h.now})
	return h, startCluster(t, brokers, cfg, h)
}

func (h *timeline) nonce() (n metadata.Nonce) {
	h.nonces++
	binary.BigEndian.PutUint64(n[:], h.nonces)
	return n
}

func (h *timeline) must(cmd metadata.Command) metadata.Result {
	h.t.Helper()
	h.mu.Lock()
	defer h.mu.Unlock()
	b, err := metadata.Encode(cmd)
	if err != nil {
		h.t.Fatal(err)
	}
	r, err := h.machine.Apply(b)
	if err != nil || r.Outcome != metadata.OutcomeOK {
		h.t.Fatalf("%T: got %+v, %v; want OutcomeOK", cmd, r, err)
	}
	return r
}

func (h *timeline) topic() *metadata.Topic {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.machine.View().TopicByUID(id.Range.Topic)
}

func (h *timeline) await(
	_ context.Context, _ storage.TopicUID, until func(*metadata.Topic) bool,
) (*metadata.Topic, error) {
	if t := h.topic(); until(t) {
		return t, nil
	}
	return nil, storage.ErrUnavailable
}

func (h *timeline) read(
	ctx context.Context, b *node, seg *metadata.Segment, from storage.Offset, most int, alloc func(int) []byte,
) ([]reader.Batch, storage.End, error) {
	if h.away.Load() {
		return nil, 0, fmt.Errorf("all of its brokers are away: %w", storage.ErrUnavailable)
	}
	got, end, err := b.router.Read(ctx, seg, from, most, alloc)
	for _, e := range got {
		h.bytes.Add(int64(len(e.Data)))
	}
	return got, end, err
}

// next opens the next segment of a range on a set.
func (c *cluster) next(r storage.RangeID, q int, set ...storage.BrokerID) *metadata.Segment {
	c.t.Helper()
	rng := c.log.topic().Range(r)
	head := segment.Header{
		ID: storage.SegmentID{Range: r, Seq: rng.NextSegment}, Topic: "t", Slice: rng.Slice, Base: rng.SealedEnd.Next(),
		CreateTime: c.log.now,
	}
	for _, p := range rng.Parents {
		head.Lineage = append(head.Lineage, segment.Parent(p))
	}
	raw, err := head.Encode()
	if err != nil {
		c.t.Fatal(err)
	}
	seg := c.log.must(&metadata.OpenSegment{
		TopicName: "t", Topic: r.Topic, Range: r, Seq: head.ID.Seq, Base: head.Base, Nonce: c.log.nonce(),
		Replicas: set, Quorum: q, ReplicationFactor: len(set), PrimaryBoot: 1, Header: raw, Time: c.log.now,
	}).Segment
	for _, b := range slices.Backward(set) {
		if err := c.brokers[b-1].Open(c.t.Context(), wire.Open{Header: raw, Set: set, Quorum: q, Boot: 1}); err != nil {
			c.t.Fatal(err)
		}
	}
	return seg
}

// end seals a segment on the given brokers, at the first one's end.
func (c *cluster) end(seg *metadata.Segment, voters ...storage.BrokerID) {
	c.t.Helper()
	var votes []rangelog.FenceResponse
	for _, b := range voters {
		v, err := c.brokers[b-1].Fence(c.t.Context(), seg.ID, nil)
		if err != nil {
			c.t.Fatal(err)
		}
		votes = append(votes, v)
	}
	v := votes[0]
	c.log.must(&metadata.SealSegment{
		TopicName: "t", Topic: seg.ID.Range.Topic, Segment: seg.ID, Nonce: c.log.nonce(), End: v.End,
		DataBytes: uint64(v.Pos), Digest: v.Digest, Holders: voters, Time: c.log.now,
		Reason: cmp.Or(c.log.reason, metadata.SealPrimaryGone),
	})
	for _, b := range voters {
		if err := c.brokers[b-1].Seal(c.t.Context(), seg.ID, v.End, v.Digest); err != nil {
			c.t.Fatal(err)
		}
	}
}

// stream is a producer with keys of its own.
type stream struct {
	id   storage.ProducerID
	keys []string
}

// send sends the batch of this number, from any broker.
func (s *stream) send(c *cluster, from storage.BrokerID, seg *metadata.Segment, number uint64) <-chan outcome {
	c.t.Helper()
	var b batch.Builder
	for _, k := range s.keys {
		if err := b.Add(&batch.Record{Key: []byte(k), Value: fmt.Appendf(nil, "%d", number)}, 0); err != nil {
			c.t.Fatal(err)
		}
	}
	pinned := s.id == kafkaProducer
	raw, err := b.Build(nil, batch.Options{Producer: s.id, Sequence: number, Kafka: pinned, Pinned: pinned})
	if err != nil {
		c.t.Fatal(err)
	}
	done := make(chan outcome, 1)
	if err := c.brokers[from-1].router.Append(seg, raw, func(a wire.Appended, err error) {
		done <- outcome{a, err}
	}); err != nil {
		done <- outcome{err: err}
	}
	return done
}

// must sends a batch until the journal has room for it.
func (s *stream) must(c *cluster, seg *metadata.Segment, number uint64) {
	c.t.Helper()
	testwait.Until(c.t, "the journal has room", func() bool {
		o := <-s.send(c, seg.Primary(), seg, number)
		if o.err != nil && !errors.Is(o.err, storage.ErrOverloaded) {
			c.t.Fatal(o.err)
		}
		return o.err == nil
	})
}

func (c *cluster) isDuplicate(o outcome, of wire.Appended) {
	c.t.Helper()
	of.Duplicate, of.OriginalRange = true, o.a.OriginalRange
	if o.err != nil || o.a != of {
		c.t.Errorf("sent again: %+v, want %+v", o, of)
	}
}

// A duplicate of an uncommitted batch is acknowledged only when the original commits.
func TestResendWaitsForTheOriginal(t *testing.T) {
	inv.Covers(t, "INV-P1", "INV-P4")
	_, c := newHistory(t, 2, Config{})
	seg := c.next(id.Range, 2, 1, 2)
	s := &stream{storage.ProducerID{1}, []string{"k"}}
	c.brokers[1].gate.Lock()
	first := s.send(c, 1, seg, 1)
	again := s.send(c, 1, seg, 1)
	testwait.Until(c.t, "the primary has it", func() bool { return c.brokers[0].end() == 1 })
	select {
	case o := <-again:
		c.brokers[1].gate.Unlock()
		t.Fatalf("acknowledged with the original on one disk: %+v", o)
	default:
	}
	c.brokers[1].gate.Unlock()
	o := <-first
	if o.err != nil || o.a.Duplicate {
		t.Fatalf("got %+v, want not Duplicate", o)
	}
	c.isDuplicate(<-again, o.a)
	c.isDuplicate(<-s.send(c, 2, seg, 1), o.a)
	if end := c.brokers[0].end(); end != 1 {
		t.Errorf("the segment ends at %d", end)
	}
}

// This includes segments that it never held, restarts, and segments in which the producer was idle.
func TestNextPrimaryDetectsDuplicates(t *testing.T) {
	inv.Covers(t, "INV-P1")
	_, c := newHistory(t, 3, Config{})
	s, other := &stream{storage.ProducerID{1}, []string{"k"}}, &stream{storage.ProducerID{2}, []string{"k"}}
	seg := c.next(id.Range, 1, 1)
	original := <-s.send(c, 1, seg, 1)
	if original.err != nil {
		t.Fatal(original.err)
	}
	for n, set := range [][]storage.BrokerID{{2, 3}, {3, 1}, {1, 2}} {
		c.end(seg, seg.Replicas...)
		seg = c.next(id.Range, 2, set...)
		if o := <-other.send(c, 2, seg, uint64(n+1)); o.err != nil || o.a.Duplicate {
			t.Fatalf("another producer: %+v", o)
		}
		c.isDuplicate(<-s.send(c, 3, seg, 1), original.a)
	}
	if o := <-s.send(c, 1, seg, 2); o.err != nil || o.a.Duplicate {
		t.Errorf("the next batch: %+v", o)
	}
	if o := <-s.send(c, 1, seg, 1); !errors.Is(o.err, storage.ErrStaleSequence) {
		t.Errorf("the one before comes late: %+v", o)
	}
}

func TestTruncatedBatchIsNotTreatedAsDuplicate(t *testing.T) {
	inv.Covers(t, "INV-P2", "INV-P8")
	_, c := newHistory(t, 3, Config{})
	seg := c.next(id.Range, 2, 1, 2, 3)
	s := &stream{storage.ProducerID{1}, []string{"k"}}
	if o := <-s.send(c, 1, seg, 1); o.err != nil {
		t.Fatal(o.err)
	}
	testwait.Until(c.t, "all have it", func() bool { return c.brokers[1].end() == 1 && c.brokers[2].end() == 1 })
	c.brokers[1].gate.Lock()
	c.brokers[2].gate.Lock()
	lost := s.send(c, 1, seg, 2)
	testwait.Until(c.t, "the primary has the next one", func() bool { return c.brokers[0].end() == 2 })
	c.end(seg, 2, 3)
	c.brokers[1].gate.Unlock()
	c.brokers[2].gate.Unlock()
	if _, err := c.brokers[0].Fence(t.Context(), seg.ID, nil); err != nil {
		t.Fatal(err)
	}
	next := c.next(id.Range, 2, 1, 2, 3)
	if o := <-s.send(c, 1, next, 2); o.err != nil || o.a.Duplicate {
		t.Errorf("what was cut is sent again: %+v", o)
	}
	c.brokers[0].resolveWaiters(seg.ID, 1, nil)
	if o := <-lost; !errors.Is(o.err, storage.ErrFenced) {
		t.Errorf("the first attempt: %+v", o)
	}
}

func TestDuplicateInThinSegmentWaitsForRepair(t *testing.T) {
	inv.Covers(t, "INV-P8")
	h, c := newHistory(t, 3, Config{})
	seg := c.next(id.Range, 2, 1, 2)
	s := &stream{storage.ProducerID{1}, []string{"k"}}
	c.brokers[1].gate.Lock()
	s.send(c, 1, seg, 1)
	testwait.Until(c.t, "the primary has it", func() bool { return c.brokers[0].end() == 1 })
	c.end(seg, 1)
	next := c.next(id.Range, 2, 1, 3)
	if o := <-s.send(c, 1, next, 1); !errors.Is(o.err, storage.ErrOutcomeUnknown) {
		t.Errorf("on one disk: %+v", o)
	}
	c.brokers[1].gate.Unlock()
	two, recorded := c.brokers[1], h.topic().Segment(seg.ID)
	if _, err := two.Fence(t.Context(), seg.ID, nil); err != nil {
		t.Fatal(err)
	}
	if _, _, err := two.Extend(t.Context(), seg.ID, 1, recorded.End); err != nil {
		t.Fatal(err)
	}
	if err := two.Seal(t.Context(), seg.ID, recorded.End, recorded.Digest); err != nil {
		t.Fatal(err)
	}
	if o := <-s.send(c, 1, next, 1); o.err != nil || !o.a.Duplicate {
		t.Errorf("on two disks: %+v", o)
	}
}

func TestOnlyADurableBatchSupersedes(t *testing.T) {
	inv.Covers(t, "INV-P8")
	_, c := newHistory(t, 3, Config{})
	seg := c.next(id.Range, 2, 1, 2)
	s := &stream{storage.ProducerID{1}, []string{"k"}}
	original := <-s.send(c, 1, seg, 1)
	<-s.send(c, 1, seg, 2)
	o := <-s.send(c, 3, seg, 1)
	if e, ok := errors.AsType[*storage.SupersededError](o.err); !ok || e.AppendTime != original.a.AppendTime {
		t.Errorf("committed: %+v", o)
	}
	c.brokers[1].gate.Lock()
	defer c.brokers[1].gate.Unlock()
	s.send(c, 1, seg, 3)
	s.send(c, 1, seg, 4)
	resent := s.send(c, 1, seg, 3)
	testwait.Until(c.t, "the primary has both", func() bool { return c.brokers[0].end() == 4 })
	c.brokers[0].ResolveAsUnknown(seg.ID, 4)
	c.end(seg, 1)
	if o := <-resent; !errors.Is(o.err, storage.ErrOutcomeUnknown) {
		t.Errorf("uncommitted: %+v", o)
	}
	if o := <-s.send(c, 1, c.next(id.Range, 2, 1, 3), 3); !errors.Is(o.err, storage.ErrOutcomeUnknown) {
		t.Errorf("on one disk: %+v", o)
	}
}

func TestAppendsWaitForProducerTable(t *testing.T) {
	inv.Covers(t, "INV-P1")
	h, c := newHistory(t, 2, Config{})
	c.brokers[1].cfg.ProduceDeadline = time.Second
	seg := c.next(id.Range, 1, 1)
	s := &stream{storage.ProducerID{1}, []string{"k"}}
	original := <-s.send(c, 1, seg, 1)
	c.end(seg, 1)
	h.away.Store(true)
	seg = c.next(id.Range, 1, 2)
	if o := <-s.send(c, 2, seg, 1); !errors.Is(o.err, storage.ErrUnavailable) ||
		errors.Is(o.err, storage.ErrOutcomeUnknown) {
		t.Errorf("for longer than the deadline: %+v", o)
	}
	if got := c.brokers[1].Serving(); got[0].Blocked == "" {
		t.Errorf("not reported as blocked: %+v", got)
	}
	var waits []<-chan outcome
	for n := range uint64(5) {
		waits = append(waits, s.send(c, 2, seg, n+1))
	}
	h.away.Store(false)
	c.isDuplicate(<-waits[0], original.a)
	for i, w := range waits[1:] {
		if o := <-w; o.err != nil || o.a.Base != storage.Offset(i+2) { // the table lies in front of them
			t.Errorf("batch %d: %+v", i+2, o)
		}
	}
}

func TestPartlyWrittenBatchIsResplitAfterMerge(t *testing.T) {
	inv.Covers(t, "INV-P6", "INV-P7")
	h, c := newHistory(t, 2, Config{})
	replace := func(ranges ...storage.RangeID) []*metadata.Range {
		h.must(&metadata.ReplaceRanges{TopicName: "t", Topic: id.Range.Topic, Ranges: ranges})
		return h.topic().Owners()
	}
	halves := replace(id.Range)
	low, high := halves[0], halves[1]
	s := &stream{id: storage.ProducerID{1}}
	for i := 0; len(s.keys) < 2; i++ {
		k := fmt.Sprint(i)
		if r := halves[len(s.keys)]; r.Slice.Holds(storage.PositionOfKey([]byte(k))) {
			s.keys = append(s.keys, k)
		}
	}
	part := &stream{s.id, s.keys[:1]}
	seg := c.next(low.ID, 1, 1)
	original := <-part.send(c, 1, seg, 1)
	if original.err != nil {
		t.Fatal(original.err)
	}
	c.end(seg, 1)
	merged := replace(low.ID, high.ID)[0]
	seg = c.next(merged.ID, 1, 2)
	h.away.Store(true) // so that both wait for the table
	whole, behind := s.send(c, 2, seg, 1), (&stream{storage.ProducerID{2}, s.keys}).send(c, 2, seg, 1)
	h.away.Store(false)
	if o := <-whole; !errors.Is(o.err, storage.ErrResplit) {
		t.Errorf("all of it: %+v", o)
	}
	if o := <-behind; !errors.Is(o.err, storage.ErrStaleRoute) {
		t.Errorf("what came behind it gets before its parts: %+v", o)
	}
	testwait.Until(t, "no more batches are refused", func() bool {
		p := c.brokers[1].findPrimary(seg.ID)
		p.mu.Lock()
		defer p.mu.Unlock()
		return !p.dedup.holding
	})
	c.isDuplicate(<-part.send(c, 2, seg, 1), original.a)
	if o := <-part.send(c, 2, seg, 1); o.a.OriginalRange != low.ID {
		t.Errorf("the original is in %s, want the parent %s", o.a.OriginalRange, low.ID)
	}
	if o := <-(&stream{s.id, s.keys[1:]}).send(c, 2, seg, 1); o.err != nil || o.a.Duplicate {
		t.Errorf("the other part: %+v", o)
	}
}

// The number of paths to the last non-empty segment doubles with each round.
func TestRepeatedSplitsAndMergesReadHistoryOnce(t *testing.T) {
	inv.Covers(t, "INV-P1")
	h, c := newHistory(t, 2, Config{})
	s := &stream{storage.ProducerID{1}, []string{"k"}}
	seg := c.next(id.Range, 1, 1)
	original := <-s.send(c, 1, seg, 1)
	c.end(seg, 1)
	for range 10 {
		for range 2 {
			var all []storage.RangeID
			for _, r := range h.topic().Owners() {
				all = append(all, r.ID)
			}
			h.must(&metadata.ReplaceRanges{TopicName: "t", Topic: id.Range.Topic, Ranges: all})
		}
	}
	last := c.next(h.topic().Owners()[0].ID, 1, 2)
	(&stream{storage.ProducerID{9}, []string{"k"}}).must(c, last, 1)
	if read, all := h.bytes.Load(), int64(h.topic().Range(id.Range).Sealed[0].DataBytes); read > all {
		t.Errorf("%d bytes were read of a segment of %d", read, all)
	}
	c.isDuplicate(<-s.send(c, 2, last, 1), original.a)
}

func TestRollTakesProducerTableFromPreviousPrimary(t *testing.T) {
	inv.Covers(t, "INV-P1")
	for _, restarted := range []bool{false, true} {
		h, c := newHistory(t, 2, Config{})
		early := &stream{storage.ProducerID{1}, []string{"k"}}
		busy := &stream{storage.ProducerID{2}, slices.Repeat([]string{strings.Repeat("k", 1000)}, 200)}
		seg := c.next(id.Range, 1, 1)
		original := <-early.send(c, 1, seg, 1)
		for n := range uint64(history.PageBytes/200_000 + 1) {
			busy.must(c, seg, n+1)
		}
		h.reason = metadata.SealSize
		c.end(seg, 1)
		if restarted {
			c.brokers[0].stop()
			c.start(c.brokers[0], Config{}, 2)
		}
		seg = c.next(id.Range, 1, 2)
		busy.must(c, seg, 1000)
		if read := h.bytes.Load(); (restarted && read < int64(history.PageBytes)) || (!restarted && read > 0) {
			t.Errorf("restarted %v: %d bytes of the segment were read", restarted, read)
		}
		c.isDuplicate(<-early.send(c, 2, seg, 1), original.a)
	}
}

func TestProducerTableLoadsFromLastCheckpoint(t *testing.T) {
	inv.Covers(t, "INV-P1")
	h, c := newHistory(t, 2, Config{TableIntervalBytes: 5 << 10})
	early, busy := &stream{storage.ProducerID{1}, []string{"k"}}, &stream{storage.ProducerID{2}, []string{"k"}}
	seg := c.next(id.Range, 1, 1)
	original := <-early.send(c, 1, seg, 1)
	for n := range uint64(300) {
		busy.must(c, seg, n+1)
	}
	c.end(seg, 1)
	seg = c.next(id.Range, 1, 2)
	c.isDuplicate(<-early.send(c, 2, seg, 1), original.a)
	if o := <-busy.send(c, 2, seg, 300); !o.a.Duplicate {
		t.Errorf("the last batch: %+v", o)
	}
	if all, read := int64(h.topic().Range(id.Range).Sealed[0].DataBytes), h.bytes.Load(); read > all/2 {
		t.Errorf("%d bytes were read of %d", read, all)
	}
}

func TestProducerTableMayExceedSegmentSize(t *testing.T) {
	_, c := newHistory(t, 1, Config{})
	c.brokers[0].deps.SegmentMaxBytes = func(storage.TopicUID) int64 { return 20 << 10 }
	seg := c.next(id.Range, 1, 1)
	for round := range uint64(12) {
		for n := range uint64(100) {
			s := &stream{keys: []string{"k"}}
			for i := range 2 { // ids that do not compress
				binary.BigEndian.PutUint64(s.id[8*i:],
					uint64(storage.PositionOfKey(fmt.Appendf(nil, "%d %d %d", i, round, n))))
			}
			s.must(c, seg, 1)
		}
		c.end(seg, 1)
		seg = c.next(id.Range, 1, 1)
	}
}

func TestLongProducerExpiryIsHonoured(t *testing.T) {
	h, c := newHistory(t, 2, Config{ProducerExpiry: 3 * time.Hour})
	seg := c.next(id.Range, 1, 1)
	s := &stream{storage.ProducerID{1}, []string{"k"}}
	original := <-s.send(c, 1, seg, 1)
	c.end(seg, 1)
	h.now += storage.Time(2 * time.Hour)
	c.isDuplicate(<-s.send(c, 2, c.next(id.Range, 1, 2), 1), original.a)
}

// The original is uncommitted, then committed, then in a sealed segment, and then deleted.
func TestOtherRecordsUnderAUsedSequenceAreRefused(t *testing.T) {
	inv.Covers(t, "INV-P13")
	h, c := newHistory(t, 2, Config{})
	seg := c.next(id.Range, 2, 1, 2)
	s, other := &stream{storage.ProducerID{1}, []string{"k"}}, &stream{storage.ProducerID{1}, []string{"other"}}
	mustRefuse := func(when string, o outcome, unknown bool) {
		t.Helper()
		if !errors.Is(o.err, storage.ErrStaleSequence) || errors.Is(o.err, storage.ErrOutcomeUnknown) != unknown {
			t.Errorf("%s: got %+v, want ErrStaleSequence, with an unknown outcome: %t", when, o, unknown)
		}
	}
	c.brokers[1].gate.Lock()
	first, early := s.send(c, 1, seg, 0), other.send(c, 1, seg, 0)
	c.brokers[1].gate.Unlock()
	original := <-first
	mustRefuse("uncommitted", <-early, false)
	mustRefuse("committed", <-other.send(c, 2, seg, 0), false)
	c.end(seg, 1, 2)
	seg = c.next(id.Range, 2, 2, 1)
	mustRefuse("sealed", <-other.send(c, 1, seg, 0), false)
	c.isDuplicate(<-s.send(c, 1, seg, 0), original.a)

	h.away.Store(true)
	o := <-other.send(c, 1, seg, 0)
	if !errors.Is(o.err, storage.ErrOutcomeUnknown) || errors.Is(o.err, storage.ErrStaleSequence) {
		t.Errorf("unreadable for now: %+v", o)
	}
	h.must(&metadata.AdvanceStart{TopicName: "t", Topic: id.Range.Topic, Range: id.Range, Start: 1, Time: h.now})
	mustRefuse("deleted", <-other.send(c, 1, seg, 0), true)
}

// kafkaProducer is the ID of a stream that writes to a Kafka partition.
var kafkaProducer = storage.ProducerID{15: 0xff}

func TestOnlyAPrimaryWithAQuorumReportsASequenceGap(t *testing.T) {
	inv.Covers(t, "INV-W4")
	c := newCluster(t, 3, Config{})
	seg := c.open(2, 1, 2, 3)
	s := &stream{kafkaProducer, []string{"k"}}
	s.must(c, seg, 0)
	if o := <-s.send(c, 2, seg, 2); !errors.Is(o.err, storage.ErrStaleSequence) {
		t.Errorf("with a quorum: %v", o.err)
	}
	for _, follower := range c.brokers[1:] { // the next segment may now have sequence 1
		if _, err := follower.Fence(t.Context(), seg.ID, nil); err != nil {
			t.Fatal(err)
		}
	}
	if o := <-s.send(c, 1, seg, 2); !errors.Is(o.err, storage.ErrUnavailable) {
		t.Errorf("after it was deposed: %v", o.err)
	}
}

func TestPrimaryIsCongestedBeforeItIsOverloaded(t *testing.T) {
	const limit = 4 << 10
	for name, cfg := range map[string]Config{"segment": {MaxInflight: limit}, "broker": {MaxInflightAll: limit}} {
		t.Run(name, func(t *testing.T) {
			_, c := newHistory(t, 2, cfg)
			seg, p := c.next(id.Range, 2, 1, 2), c.brokers[0]
			c.brokers[1].gate.Lock()
			defer c.brokers[1].gate.Unlock()
			for sent := 0; sent < limit/4*3; {
				raw := c.batch("v")
				if err := p.Append(seg.ID, raw, func(wire.Appended, error) {}); err != nil {
					t.Fatal(err)
				}
				sent += len(raw)
				if got := p.IsCongested(seg.ID); got != (sent > limit/2) {
					t.Errorf("with %d bytes in flight: %t", sent, got)
				}
			}
		})
	}
}

func TestOnlyABatchWithOffsetsIsUncommitted(t *testing.T) {
	inv.Covers(t, "INV-W10")
	h, c := newHistory(t, 3, Config{})
	send := func(seg *metadata.Segment) bool {
		raw, p := c.batch("v"), c.brokers[seg.Primary()-1]
		if err := p.Append(seg.ID, raw, func(wire.Appended, error) {}); err != nil {
			t.Fatal(err)
		}
		if p.IsUncommitted(seg.ID, slices.Clone(raw)) {
			t.Error("a copy counts as the batch")
		}
		return p.IsUncommitted(seg.ID, raw)
	}
	seg := c.next(id.Range, 2, 1, 2)
	c.brokers[1].gate.Lock()
	if !send(seg) {
		t.Error("a batch that waits for its follower does not count")
	}
	c.brokers[1].gate.Unlock()
	c.must(c.brokers[0], seg, "last")
	c.end(seg, 1, 2)
	h.away.Store(true)
	if send(c.next(id.Range, 1, 3)) {
		t.Error("a batch that waits for the producer table counts")
	}
}
