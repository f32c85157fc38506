package fold_test

import (
	"bytes"
	"context"
	"flag"
	"fmt"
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
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/services/tier/retention"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/segment/segmenttest"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/coldread"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
	"github.com/malachilog/malachi/tiering/page"
)

var foldSeeds = flag.Int("fold-seeds", 4, "number of histories that the folding simulation runs")

// Two clusters get the same history. One folds, and suffers crashes, lost responses, leader
// changes, stale caches and bucket faults. Its twin never folds. Clients must see no difference.
func TestFoldedTopicMatchesUnfoldedTwin(t *testing.T) {
	inv.Covers(t, "INV-T19")
	for seed := range uint64(*foldSeeds) {
		t.Run(fmt.Sprint("seed", seed), func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				s := newFoldSim(t, seed)
				defer s.both((*World).KillAll)
				s.run()
			})
		})
	}
}

const simRanges = 2

type foldSim struct {
	t            *testing.T
	rng          *rand.Rand
	folded, twin *World
	topic        *metadata.Topic
	first, clock storage.Time // of the first and the latest record
	step         string
}

func newFoldSim(t *testing.T, seed uint64) *foldSim {
	s := &foldSim{t: t, rng: rand.New(rand.NewPCG(seed, 19)), folded: NewFoldingWorld(t), twin: NewFoldingWorld(t)}
	s.twin.Fold.After = 100 * 365 * 24 * time.Hour
	s.first = storage.Time(time.Now().Add(-365 * 24 * time.Hour).UnixNano())
	s.clock = s.first
	s.both(func(w *World) {
		w.Grace = time.Minute
		s.topic = w.CreateTopic("orders", simRanges)
		w.Brokers[BrokerA].Start()
		w.Brokers[BrokerB].Start()
	})
	return s
}

// both applies f to the twin, and then to the folding cluster.
func (s *foldSim) both(f func(*World)) {
	f(s.twin)
	f(s.folded)
}

func (s *foldSim) run() {
	s.seal(24)
	s.folded.Await("folded", func() bool { return s.folded.CountFolded(s.topic) >= 8 })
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
		s.both(func(w *World) { sealAt(w, s.topic, k, batches, s.clock) })
	}
}

// sealAt is like seal for a segment whose records were appended at a time. It may be empty.
func sealAt(w *World, t *metadata.Topic, k, batches int, at storage.Time) {
	r, set := w.Topic(t.UID).Owners()[k], []storage.BrokerID{BrokerA, BrokerB}
	seg := w.MustApply(&metadata.OpenSegment{
		TopicName:         t.Name,
		Topic:             t.UID,
		Range:             r.ID,
		Seq:               r.NextSegment,
		Base:              r.SealedEnd.Next(),
		Nonce:             w.NextNonce(),
		Replicas:          set,
		Quorum:            2,
		ReplicationFactor: 2,
		PrimaryBoot:       1,
		Time:              at - 1,
	}).Segment
	made := segmenttest.BuildAt(w.T, seg.ID, seg.Base, batches, at)
	w.Do(func() {
		w.Made[seg.ID] = made
		for _, b := range set {
			w.Brokers[b].Disk[seg.ID] = bytes.Clone(made.File)
		}
	})
	w.MustApply(&metadata.SealSegment{
		TopicName: t.Name, Topic: t.UID, Segment: seg.ID, Nonce: w.NextNonce(), End: made.End,
		DataBytes: uint64(made.Bytes), Digest: made.Digest, Holders: set, Time: at, Reason: metadata.SealSize,
	})
}

// retained returns the twin's unexpired segments with data, oldest first.
func (s *foldSim) retained() (out []*metadata.Segment) {
	for seg := range topics.SealedSegments(s.twin.Topic(s.topic.UID)) {
		if seg.HasData() && seg.DeleteTime() == 0 {
			out = append(out, seg)
		}
	}
	slices.SortStableFunc(out, func(a, b *metadata.Segment) int { return int(a.SealTime - b.SealTime) })
	return out
}

// pickRetention returns a policy that expires up to about 1/part of the segments.
func (s *foldSim) pickRetention(byAge, bySize bool, part int) tiering.Policy {
	p, segs := s.twin.CurrentPolicy(), s.retained()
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
			total += len(s.twin.Made[seg.ID].File)
		}
		p.RetentionBytes = tiering.Max(uint64(total - s.rng.IntN(2)))
	}
	return p
}

func (s *foldSim) retain(byAge, bySize bool) {
	p := s.pickRetention(byAge, bySize, 3)
	s.both(func(w *World) { w.Do(func() { w.Policy = p }) })
}

// rewriteObjects repairs the footers of random objects, which races with folding.
func (s *foldSim) rewriteObjects() {
	for _, seg := range s.retained() {
		if s.rng.IntN(4) == 0 {
			s.folded.Brokers[BrokerB].Service.Audit.ScheduleRewrite(coldread.Object{ID: seg.ID})
		}
	}
}

func (s *foldSim) shiftTimes() {
	by := time.Duration(1+s.rng.IntN(20)) * time.Hour
	s.clock += storage.Time(by)
	s.both(func(w *World) {
		service := w.Brokers[BrokerA].Service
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
	// Each range keeps the segments that were sealed at or after a random time.
	before, offsets := segs[s.rng.IntN(len(segs))/3].SealTime, map[storage.RangeID]storage.Offset{}
	for _, seg := range segs {
		if seg.SealTime < before {
			offsets[seg.ID.Range] = max(offsets[seg.ID.Range], seg.End.Next())
		}
	}
	var results []string
	s.both(func(w *World) {
		// A fresh broker has no backoff left from the faults.
		b := w.Brokers[BrokerC]
		b.Start()
		defer b.Kill()
		got, err := b.Service.Retention.ExpireBefore(s.t.Context(), w.Topic(s.topic.UID),
			retention.Bound{Offsets: offsets}, false)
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
	w.Do(func() { w.LoseResponse = func(metadata.Command) bool { return lost.IntN(4) == 0 } })
	for range 20 {
		b := w.Brokers[[]storage.BrokerID{BrokerA, BrokerB}[s.rng.IntN(2)]]
		kind := []memstore.FaultKind{
			memstore.Internal500, memstore.Denied403, memstore.LostReply, memstore.HangBefore, memstore.HangAfterHeaders,
			memstore.ShortBody, memstore.WrongBody,
		}[s.rng.IntN(7)]
		switch s.rng.IntN(8) {
		case 0:
			b.Kill()
			b.Start()
		case 1:
			w.Do(func() { w.Coordinator = b.ID })
		case 2:
			w.Do(func() { b.Stale = w.Machine.View() })
		case 3, 4:
			f := memstore.Fault{
				Kind:   kind,
				Prefix: page.Prefix(ClusterID),
				Skip:   s.rng.IntN(3),
				Times:  1 + s.rng.IntN(3),
			}
			if kind == memstore.WrongBody { // corrupt reads would cause a rebuild, which estimates times
				f.Op = memstore.Put
			}
			w.Store.Inject(f)
		case 5:
			ctx, cancel := context.WithTimeout(s.t.Context(), 3*time.Second)
			_, _ = b.Service.Sweep.SweepBuckets(ctx, false) // the faults may fail it
			cancel()
		}
		s.both(rescan)
		Pass(time.Duration(1+s.rng.IntN(4000)) * time.Millisecond)
	}
	w.Store.Heal()
	w.Do(func() { w.LoseResponse, w.Brokers[BrokerA].Stale, w.Brokers[BrokerB].Stale = nil, nil, nil })
}

// rescan makes every loop look at all topics, as a watcher would after a change.
func rescan(w *World) { w.Do(func() { w.Root.TieringVersion++ }) }

// isIdle reports whether everything is uploaded, and retention has nothing left to expire.
func isIdle(w *World, t *metadata.Topic) bool {
	rescan(w)
	plan, err := w.Brokers[BrokerA].Service.Retention.Preview(w.T.Context(), w.Topic(t.UID), w.CurrentPolicy())
	return err == nil && len(plan.Expired) == 0 && w.Tiered()
}

// settle waits until both clusters are idle, ends retention, and sweeps after the grace period.
func (s *foldSim) settle() {
	s.both(func(w *World) { w.Await("idle after "+s.step, func() bool { return isIdle(w, s.topic) }) })
	if s.twin.CurrentPolicy().RetentionBytes.On {
		// A plan that fails after some of its ranges can already have reached the size limit.
		// Then older segments in the others stay. That does not depend on folding.
		for _, r := range s.twin.Topic(s.topic.UID).Ranges() {
			s.folded.Await("caught up", func() bool {
				return s.folded.Brokers[BrokerA].Service.Retention.AdvanceStart(s.t.Context(),
					s.folded.Topic(s.topic.UID), r.ID, r.Start) == nil
			})
		}
	}
	s.both(func(w *World) {
		w.Do(func() {
			w.Policy.RetentionAge, w.Policy.RetentionBytes = tiering.Limit[time.Duration]{}, tiering.Limit[uint64]{}
		})
	})
	Pass(s.folded.Grace)
	s.both(s.sweep)
}

func (s *foldSim) sweep(w *World) {
	w.Await("swept", func() bool {
		_, err := w.Brokers[BrokerA].Service.Sweep.SweepBuckets(s.t.Context(), false)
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
	s.both(func(w *World) {
		b := w.Brokers[BrokerC]
		b.Start()
		defer b.Kill()
		t := w.Topic(s.topic.UID)
		seen = append(
			seen,
			slices.Concat(listSegments(b, t), b.FetchAll(t.Name), seek(b, seeks), preview(b, t, policies)),
		)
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
func segmentsOf(b *Broker, t *metadata.Topic) (out []*metadata.Segment) {
	for seg := range topics.SealedSegments(t) {
		if seg.DeleteTime() != 0 {
			continue
		}
		if seg.State != metadata.SegmentFolded {
			out = append(out, seg)
			continue
		}
		p, err := b.Service.Buckets.Page(b.T.Context(), seg)
		if err != nil {
			b.T.Fatal(err)
		}
		out = append(out, p.Segments()...)
	}
	return out
}

func listSegments(b *Broker, t *metadata.Topic) (out []string) {
	for _, r := range t.Ranges() {
		out = append(out, fmt.Sprint("range ", r.ID, " starts at ", r.Start))
	}
	for _, seg := range segmentsOf(b, t) {
		if seg.End.Holds(t.Range(seg.ID.Range).Start) { // empty ones at the start may count as expired
			out = append(out, fmt.Sprint("segment ", seg.ID, seg.State, seg.Base, seg.End, seg.DataBytes, seg.Digest,
				seg.CreateTime, seg.SealTime, seg.SealReason))
		}
	}
	return out
}

func seek(b *Broker, times []storage.Time) (out []string) {
	for _, at := range times {
		got, err := b.Fetcher().GetCursor(b.T.Context(), &v1.GetCursorRequest{
			Topic: "orders",
			Start: &v1.StartPosition{At: &v1.StartPosition_Time{Time: timestamppb.New(time.Unix(0, int64(at)))}},
		})
		if err != nil {
			b.T.Fatalf("seek: %v", err)
		}
		out = append(out, fmt.Sprint("seek to ", at, ": ", got.GetCursor()))
	}
	return out
}

func preview(b *Broker, t *metadata.Topic, policies []tiering.Policy) (out []string) {
	for _, p := range policies {
		plan, err := b.Service.Retention.Preview(b.T.Context(), t, p)
		if err != nil {
			b.T.Fatal(err)
		}
		advances := slices.DeleteFunc(plan.Actions, func(a tiering.Action) bool { return a.Kind != tiering.Advance })
		out = append(out, fmt.Sprint("preview ", p.RetentionAge, p.RetentionBytes, advances, plan.Expired))
	}
	return out
}

func (s *foldSim) compareRestores() {
	var seen [][]string
	s.both(func(w *World) {
		if err := w.Brokers[BrokerA].Service.Flush(s.t.Context(), s.topic.Name, nil); err != nil {
			s.t.Fatal(err)
		}
		n := w.WithSource()
		b := n.Brokers[BrokerA]
		b.Start()
		defer b.Kill()
		got, err := b.Service.Restore.Topic(s.t.Context(), "mem:/old", ClusterID, s.topic.UID, restore.Options{})
		if err != nil || got.Plan == nil {
			s.t.Fatalf("restore: %v, %s", err, got.Why)
		}
		totals := fmt.Sprint("restored ", got.Plan.Segments, got.Plan.Offsets, got.Plan.Bytes, got.Plan.Holes)
		batches := b.FetchAll(s.topic.Name)
		slices.Sort(batches) // the new ranges have random IDs, which order the reads
		seen = append(seen, append(batches, totals))
	})
	s.expectEqual(seen[0], seen[1])
}

// checkGarbage checks that no expired or superseded object stays, and nothing of a deleted topic.
func (s *foldSim) checkGarbage() {
	w := s.folded
	w.Await("expired entries removed", func() bool {
		rescan(w)
		return !slices.ContainsFunc(slices.Collect(topics.SealedSegments(w.Topic(s.topic.UID))),
			func(seg *metadata.Segment) bool { return seg.DeleteTime() != 0 })
	})
	Pass(w.Grace)
	s.sweep(w)
	t, attempts := w.Topic(s.topic.UID), map[storage.SegmentID]uint32{}
	for _, seg := range segmentsOf(w.Brokers[BrokerA], t) {
		if seg.Object != nil {
			attempts[seg.ID] = seg.Object.Attempt
		}
	}
	for _, key := range ListKeys(s.t, w.Store, tiering.SegmentPrefix(ClusterID)) {
		if n, _ := tiering.ParseKey(ClusterID, key); attempts[n.Segment] == 0 || n.Attempt < attempts[n.Segment] {
			s.t.Errorf("object %s is expired or superseded", key)
		}
	}
	for _, key := range ListKeys(s.t, w.Store, page.Prefix(ClusterID)) {
		r, ref, _ := page.ParseKey(ClusterID, key)
		if closed := t.Range(r).Sealed; len(closed) == 0 || ref.Last < closed[0].ID.Seq {
			s.t.Errorf("page %s is expired", key)
		}
	}
	w.MustApply(&metadata.DeleteTopic{Name: t.Name, Nonce: w.NextNonce(), Time: 1})
	Pass(2 * w.Grace)
	s.sweep(w)
	if left := slices.Concat(ListKeys(s.t, w.Store, tiering.SegmentPrefix(ClusterID)),
		ListKeys(s.t, w.Store, page.Prefix(ClusterID))); len(left) > 0 {
		s.t.Errorf("the deleted topic left %v", left)
	}
}
