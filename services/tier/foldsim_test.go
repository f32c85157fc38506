package tier

import (
	"bytes"
	"context"
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/segment/segmenttest"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/coldread"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
	"github.com/malachilog/malachi/tiering/page"
)

// Two clusters get the same history. One folds, and suffers crashes, lost responses, leader
// changes, stale caches and bucket faults. Its twin never folds. Clients must see no difference.
func TestFoldedTopicMatchesUnfoldedTwin(t *testing.T) {
	inv.Covers(t, "INV-T19")
	for seed := range uint64(*foldSeeds) {
		t.Run(fmt.Sprint("seed", seed), func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				s := newFoldSim(t, seed)
				defer s.both((*world).killAll)
				s.run()
			})
		})
	}
}

const simRanges = 2

type foldSim struct {
	t            *testing.T
	rng          *rand.Rand
	folded, twin *world
	topic        *metadata.Topic
	first, clock storage.Time // of the first and the latest record
	step         string
}

func newFoldSim(t *testing.T, seed uint64) *foldSim {
	s := &foldSim{t: t, rng: rand.New(rand.NewPCG(seed, 19)), folded: newFoldingWorld(t), twin: newFoldingWorld(t)}
	s.twin.folds.After = 100 * 365 * 24 * time.Hour
	s.first = storage.Time(time.Now().Add(-365 * 24 * time.Hour).UnixNano())
	s.clock = s.first
	s.both(func(w *world) {
		w.grace = time.Minute
		s.topic = w.topic("orders", simRanges)
		w.brokers[brokerA].start()
		w.brokers[brokerB].start()
	})
	return s
}

// both applies f to the twin, and then to the folding cluster.
func (s *foldSim) both(f func(*world)) {
	f(s.twin)
	f(s.folded)
}

func (s *foldSim) run() {
	s.seal(24)
	s.folded.await("folded", func() bool { return s.folded.countFolded(s.topic) >= 8 })
	steps := []struct {
		name string
		do   func()
	}{
		{"seal", func() { s.seal(4 + s.rng.IntN(10)) }},
		{"seal and repair", func() { s.seal(4 + s.rng.IntN(10)); s.rewriteObjects() }},
		{"retention by age", func() { s.retain(true, false) }},
		{"retention by size", func() { s.retain(false, true) }},
		{"retention by both", func() { s.seal(6); s.retain(true, true) }},
		{"clock jump", s.shiftTimes},
		{"trim", s.trim},
	}
	for _, i := range slices.Concat(s.rng.Perm(len(steps)), s.rng.Perm(len(steps))[:3]) {
		s.step = steps[i].name
		steps[i].do()
		s.injectFaults()
		s.settle()
		s.compare()
	}
	s.step = "end"
	s.compareRestores()
	s.checkGarbage()
}

// seal adds n segments to random ranges. Some are empty, and some share their seal time.
func (s *foldSim) seal(n int) {
	for range n {
		k, batches := s.rng.IntN(simRanges), s.rng.IntN(6)
		s.clock += storage.Time(s.rng.IntN(4)) * storage.Time(time.Hour)
		s.both(func(w *world) { w.sealAt(s.topic, k, batches, s.clock) })
	}
}

// sealAt is like seal for a segment whose records were appended at a time. It may be empty.
func (w *world) sealAt(t *metadata.Topic, k, batches int, at storage.Time) {
	r, set := w.record(t.UID).Owners()[k], []storage.BrokerID{brokerA, brokerB}
	seg := w.must(&metadata.OpenSegment{
		TopicName: t.Name, Topic: t.UID, Range: r.ID, Seq: r.NextSegment, Base: r.SealedEnd.Next(), Nonce: w.nonce(),
		Replicas: set, Quorum: 2, ReplicationFactor: 2, PrimaryBoot: 1, Time: at - 1,
	}).Segment
	made := segmenttest.BuildAt(w.t, seg.ID, seg.Base, batches, at)
	w.do(func() {
		w.made[seg.ID] = made
		for _, b := range set {
			w.brokers[b].disk[seg.ID] = bytes.Clone(made.File)
		}
	})
	w.must(&metadata.SealSegment{
		TopicName: t.Name, Topic: t.UID, Segment: seg.ID, Nonce: w.nonce(), End: made.End,
		DataBytes: uint64(made.Bytes), Digest: made.Digest, Votes: set, Time: at, Reason: metadata.SealSize,
	})
}

// retained returns the twin's unexpired segments with data, oldest first.
func (s *foldSim) retained() (out []*metadata.Segment) {
	for seg := range topics.SealedSegments(s.twin.record(s.topic.UID)) {
		if seg.HasData() && seg.DeleteTime() == 0 {
			out = append(out, seg)
		}
	}
	slices.SortStableFunc(out, func(a, b *metadata.Segment) int { return int(a.SealTime - b.SealTime) })
	return out
}

// pickRetention returns a policy that expires up to about 1/part of the segments.
func (s *foldSim) pickRetention(byAge, bySize bool, part int) tiering.Policy {
	p, segs := s.twin.now().policy, s.retained()
	if len(segs) == 0 {
		return p
	}
	if byAge { // seal times are whole hours apart, so nothing reaches the age during the step
		age := time.Since(time.Unix(0, int64(segs[s.rng.IntN(len(segs))/part].SealTime)))
		p.RetentionAge = tiering.Max(age - time.Minute)
	}
	if bySize {
		total := 0
		for _, seg := range segs[s.rng.IntN(len(segs))/part:] {
			total += len(s.twin.made[seg.ID].File)
		}
		p.RetentionBytes = tiering.Max(uint64(total - s.rng.IntN(2)))
	}
	return p
}

func (s *foldSim) retain(byAge, bySize bool) {
	p := s.pickRetention(byAge, bySize, 3)
	s.both(func(w *world) { w.do(func() { w.policy = p }) })
}

// rewriteObjects repairs the footers of random objects, which races with folding.
func (s *foldSim) rewriteObjects() {
	for _, seg := range s.retained() {
		if s.rng.IntN(4) == 0 {
			s.folded.brokers[brokerB].service.Audit.ScheduleRewrite(coldread.Object{ID: seg.ID})
		}
	}
}

func (s *foldSim) shiftTimes() {
	by := time.Duration(1+s.rng.IntN(20)) * time.Hour
	s.clock += storage.Time(by)
	s.both(func(w *world) {
		service := w.brokers[brokerA].service
		if err := service.Retention.CorrectClockJump(s.t.Context(), service.Topics.Now(), by); err != nil {
			s.t.Fatal(err)
		}
	})
}

func (s *foldSim) trim() {
	segs := s.retained()
	if len(segs) == 0 {
		return
	}
	before := segs[s.rng.IntN(len(segs))/3].SealTime
	var results []string
	s.both(func(w *world) {
		// A fresh broker has no backoff left from the faults.
		b := w.brokers[brokerC]
		b.start()
		defer b.kill()
		got, err := b.service.Retention.ExpireBefore(s.t.Context(), w.record(s.topic.UID), before, false)
		results = append(results, fmt.Sprint(got, err))
	})
	if results[0] != results[1] {
		s.t.Fatalf("trim: the twin has %s, the folded topic %s", results[0], results[1])
	}
}

// injectFaults disturbs the folding cluster for about a minute.
func (s *foldSim) injectFaults() {
	w := s.folded
	lost := rand.New(rand.NewPCG(s.rng.Uint64(), 0)) // used under the world's lock
	w.do(func() { w.lose = func(metadata.Command) bool { return lost.IntN(4) == 0 } })
	for range 20 {
		b := w.brokers[[]storage.BrokerID{brokerA, brokerB}[s.rng.IntN(2)]]
		kind := []memstore.FaultKind{
			memstore.Internal500, memstore.Denied403, memstore.LostReply, memstore.HangBefore, memstore.HangAfterHeaders,
			memstore.ShortBody, memstore.WrongBody,
		}[s.rng.IntN(7)]
		switch s.rng.IntN(8) {
		case 0:
			b.kill()
			b.start()
		case 1:
			w.do(func() { w.leader = b.id })
		case 2:
			w.do(func() { b.stale = w.machine.View() })
		case 3, 4:
			f := memstore.Fault{Kind: kind, Prefix: page.Prefix(cluster), Skip: s.rng.IntN(3), Times: 1 + s.rng.IntN(3)}
			if kind == memstore.WrongBody { // corrupt reads would cause a rebuild, which estimates times
				f.Op = memstore.Put
			}
			w.store.Inject(f)
		case 5:
			ctx, cancel := context.WithTimeout(s.t.Context(), 3*time.Second)
			_, _ = b.service.Sweep.SweepBuckets(ctx, false) // the faults may fail it
			cancel()
		}
		s.both((*world).rescan)
		pass(time.Duration(1+s.rng.IntN(4000)) * time.Millisecond)
	}
	w.store.Heal()
	w.do(func() { w.lose, w.brokers[brokerA].stale, w.brokers[brokerB].stale = nil, nil, nil })
}

// rescan makes every loop look at all topics, as a watcher would after a change.
func (w *world) rescan() { w.do(func() { w.root.TieringVersion++ }) }

// isIdle reports whether everything is uploaded, and retention has nothing left to expire.
func (w *world) isIdle(t *metadata.Topic) bool {
	w.rescan()
	plan, err := w.brokers[brokerA].service.Retention.Preview(w.t.Context(), w.record(t.UID), w.now().policy)
	return err == nil && len(plan.Expired) == 0 && w.tiered()
}

// settle waits until both clusters are idle, ends retention, and sweeps after the grace period.
func (s *foldSim) settle() {
	s.both(func(w *world) { w.await("idle after "+s.step, func() bool { return w.isIdle(s.topic) }) })
	if s.twin.now().policy.RetentionBytes.On {
		// A plan that fails after some of its ranges can already have reached the size limit.
		// Then older segments in the others stay. That does not depend on folding.
		for _, r := range s.twin.record(s.topic.UID).Ranges() {
			s.folded.await("caught up", func() bool {
				return s.folded.brokers[brokerA].service.Retention.AdvanceStart(s.t.Context(),
					s.folded.record(s.topic.UID), r.ID, r.Start) == nil
			})
		}
	}
	s.both(func(w *world) {
		w.do(func() {
			w.policy.RetentionAge, w.policy.RetentionBytes = tiering.Limit[time.Duration]{}, tiering.Limit[uint64]{}
		})
	})
	pass(s.folded.grace)
	s.both(s.sweep)
}

func (s *foldSim) sweep(w *world) {
	w.await("swept", func() bool {
		_, err := w.brokers[brokerA].service.Sweep.SweepBuckets(s.t.Context(), false)
		return err == nil
	})
}

// compare observes both clusters through a broker with cold caches.
func (s *foldSim) compare() {
	seeks := []storage.Time{s.first - 1, s.clock + 1}
	for range 12 {
		seeks = append(seeks, s.first+storage.Time(s.rng.Int64N(int64(s.clock-s.first)/1e9/1800+1)*1800*1e9))
	}
	policies := []tiering.Policy{
		s.pickRetention(true, false, 1), s.pickRetention(false, true, 1), s.pickRetention(true, true, 1),
	}
	var seen [][]string
	s.both(func(w *world) {
		b := w.brokers[brokerC]
		b.start()
		defer b.kill()
		t := w.record(s.topic.UID)
		seen = append(seen, slices.Concat(b.listSegments(t), b.fetchAll(t.Name), b.seek(seeks), b.preview(t, policies)))
	})
	s.expectEqual(seen[0], seen[1])
}

func (s *foldSim) expectEqual(twin, folded []string) {
	for i := range max(len(twin), len(folded)) {
		if i >= len(twin) || i >= len(folded) || twin[i] != folded[i] {
			s.t.Fatalf("after %s: the twin has\n%s\nbut the folded topic has\n%s", s.step,
				strings.Join(twin[i:min(i+3, len(twin))], "\n"), strings.Join(folded[i:min(i+3, len(folded))], "\n"))
		}
	}
}

// segmentsOf returns a topic's sealed and abandoned segments, including folded ones.
func (b *broker) segmentsOf(t *metadata.Topic) (out []*metadata.Segment) {
	for seg := range topics.SealedSegments(t) {
		if seg.DeleteTime() != 0 {
			continue
		}
		if seg.State != metadata.SegmentFolded {
			out = append(out, seg)
			continue
		}
		p, err := b.service.Buckets.Page(b.t.Context(), seg)
		if err != nil {
			b.t.Fatal(err)
		}
		out = append(out, p.Segments()...)
	}
	return out
}

func (b *broker) listSegments(t *metadata.Topic) (out []string) {
	for _, r := range t.Ranges() {
		out = append(out, fmt.Sprint("range ", r.ID, " starts at ", r.Start))
	}
	for _, seg := range b.segmentsOf(t) {
		if seg.End.Holds(t.Range(seg.ID.Range).Start) { // empty ones at the start may count as expired
			out = append(out, fmt.Sprint("segment ", seg.ID, seg.State, seg.Base, seg.End, seg.DataBytes, seg.Digest,
				seg.CreateTime, seg.SealTime, seg.SealReason))
		}
	}
	return out
}

// fetchAll reads a topic from its start, and describes each batch and gap.
func (b *broker) fetchAll(topic string) (out []string) {
	req := &v1.FetchRequest{Topic: topic, Encoding: v1.Encoding_RAW, MaxRecords: 100, Start: earliest()}
	for {
		got, err := b.fetcher().Fetch(b.t.Context(), req)
		if err != nil {
			b.t.Fatalf("fetch: %v", err)
		}
		for _, batch := range got.GetBatches() {
			out = append(out, fmt.Sprintf("batch %08x", crc32.ChecksumIEEE(batch.GetData())))
		}
		for _, gap := range got.GetGaps() {
			out = append(out, fmt.Sprint("gap ", gap.GetKind(), gap.GetOffsets()))
		}
		if len(got.GetBatches()) == 0 && got.GetCursor() == req.GetCursor() {
			return out
		}
		req.Start, req.Cursor = nil, got.GetCursor()
	}
}

func (b *broker) seek(times []storage.Time) (out []string) {
	for _, at := range times {
		got, err := b.fetcher().GetCursor(b.t.Context(), &v1.GetCursorRequest{
			Topic: "orders",
			Start: &v1.StartPosition{At: &v1.StartPosition_Time{Time: timestamppb.New(time.Unix(0, int64(at)))}},
		})
		if err != nil {
			b.t.Fatalf("seek: %v", err)
		}
		out = append(out, fmt.Sprint("seek to ", at, ": ", got.GetCursor()))
	}
	return out
}

func (b *broker) preview(t *metadata.Topic, policies []tiering.Policy) (out []string) {
	for _, p := range policies {
		plan, err := b.service.Retention.Preview(b.t.Context(), t, p)
		if err != nil {
			b.t.Fatal(err)
		}
		advances := slices.DeleteFunc(plan.Actions, func(a tiering.Action) bool { return a.Kind != tiering.Advance })
		out = append(out, fmt.Sprint("preview ", p.RetentionAge, p.RetentionBytes, advances, plan.Expired))
	}
	return out
}

func (s *foldSim) compareRestores() {
	var seen [][]string
	s.both(func(w *world) {
		if err := w.brokers[brokerA].service.Flush(s.t.Context(), s.topic.Name, nil); err != nil {
			s.t.Fatal(err)
		}
		n := w.withSource()
		n.root.Level = metadata.LevelFold
		b := n.brokers[brokerA]
		b.start()
		defer b.kill()
		got, err := b.service.Restore.Topic(s.t.Context(), "mem:/old", cluster, s.topic.UID, restore.Options{})
		if err != nil || got.Plan == nil {
			s.t.Fatalf("restore: %v, %s", err, got.Why)
		}
		totals := fmt.Sprint("restored ", got.Plan.Segments, got.Plan.Offsets, got.Plan.Bytes, got.Plan.Holes)
		batches := b.fetchAll(s.topic.Name)
		slices.Sort(batches) // the new ranges have random IDs, which order the reads
		seen = append(seen, append(batches, totals))
	})
	s.expectEqual(seen[0], seen[1])
}

// checkGarbage checks that no expired or superseded object stays, and nothing of a deleted topic.
func (s *foldSim) checkGarbage() {
	w := s.folded
	w.await("expired entries removed", func() bool {
		w.rescan()
		return !slices.ContainsFunc(slices.Collect(topics.SealedSegments(w.record(s.topic.UID))),
			func(seg *metadata.Segment) bool { return seg.DeleteTime() != 0 })
	})
	pass(w.grace)
	s.sweep(w)
	t, attempts := w.record(s.topic.UID), map[storage.SegmentID]uint32{}
	for _, seg := range w.brokers[brokerA].segmentsOf(t) {
		if seg.Object != nil {
			attempts[seg.ID] = seg.Object.Attempt
		}
	}
	for _, key := range names(s.t, w.store, tiering.SegmentPrefix(cluster)) {
		if n, _ := tiering.ParseKey(cluster, key); attempts[n.Segment] == 0 || n.Attempt < attempts[n.Segment] {
			s.t.Errorf("object %s is expired or superseded", key)
		}
	}
	for _, key := range names(s.t, w.store, page.Prefix(cluster)) {
		r, ref, _ := page.ParseKey(cluster, key)
		if closed := t.Range(r).Closed; len(closed) == 0 || ref.Last < closed[0].ID.Seq {
			s.t.Errorf("page %s is expired", key)
		}
	}
	w.must(&metadata.DeleteTopic{Name: t.Name, Nonce: w.nonce(), Time: 1})
	pass(2 * w.grace)
	s.sweep(w)
	if left := slices.Concat(names(s.t, w.store, tiering.SegmentPrefix(cluster)),
		names(s.t, w.store, page.Prefix(cluster))); len(left) > 0 {
		s.t.Errorf("the deleted topic left %v", left)
	}
}
