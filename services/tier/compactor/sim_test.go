package compactor_test

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/recovery"
	"github.com/malachilog/malachi/services/tier/compactor"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// simulation runs the shipped services under random writes, requests and faults.
type simulation struct {
	*fixture
	rng       *rand.Rand
	consumers [3]consumer
	trims     bool
	restored  bool

	// The world's lock guards these.
	views    []*metadata.View // since the last disaster
	uploaded map[storage.SegmentID]bool
	lossy    bool // some commands lose their responses
}

func TestCompactionSimulation(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-K3", "INV-K4")
	seeds := uint64(150)
	if testing.Short() {
		seeds = 12
	}
	for seed := range seeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			bubble(t, func(_ *testing.T, f *fixture) {
				s := &simulation{
					fixture:  f,
					rng:      rand.New(rand.NewPCG(seed, 39)),
					uploaded: map[storage.SegmentID]bool{},
				}
				s.configure(seed)
				for range 120 {
					s.step()
				}
				s.finish()
			})
		})
	}
}

func (s *simulation) configure(seed uint64) {
	s.shrinks, s.expires, s.trims = seed%4 != 3, seed%2 == 0, seed%5 == 4
	s.Policy.Compaction = s.shrinks
	s.Policy.TombstoneRetention = tiering.Limit[time.Duration]{On: s.expires, Value: time.Minute}
	s.Policy.LocalAge.On = seed%3 > 0
	s.Compact = compactor.Config{MaxKeys: 1 + s.rng.Uint64N(14), SegmentBytes: 50 << s.rng.IntN(6)}
	s.Compact.ScanBytes = seed % 2 // 1 ends the first scan after one segment
	s.codec = []batch.Codec{batch.CodecNone, batch.CodecNone, batch.CodecS2}[s.rng.IntN(3)]
	s.start()
}

func (s *simulation) start() {
	w := s.World
	w.Grace, w.SweepInterval = time.Second, 20*time.Second
	s.views, s.consumers = nil, [3]consumer{}
	w.LoseResponse = func(cmd metadata.Command) bool {
		s.views = append(s.views, w.Machine.View())
		switch c := cmd.(type) {
		case *metadata.MarkTiered:
			s.uploaded[c.Segment] = true
		case *metadata.Compact:
			_, request := c.Step.(metadata.RequestErasure)
			return s.lossy && len(s.views)%3 == 0 && !request
		}
		return false
	}
	var puts atomic.Int64
	w.Hang = func(_, op string) { // other steps then happen during a pass
		if op == "put" {
			<-time.After(time.Duration(puts.Add(1)%4) * time.Second)
		}
	}
	w.StartAll()
}

func (s *simulation) pickKey() string { return fmt.Sprint("k", s.rng.IntN(12)) }

func (s *simulation) pickBroker() *Broker {
	return s.Brokers[[]storage.BrokerID{BrokerA, BrokerB, BrokerC}[s.rng.IntN(3)]]
}

func (s *simulation) step() {
	steps := []struct {
		weight int
		run    func()
	}{
		{25, s.writeSome},
		{25, func() { Pass(time.Duration(s.rng.IntN(30)) * time.Second) }},
		{8, func() { _ = s.service().RequestPass(s.T.Context(), name) }}, // refused while compaction is off
		{3, func() { s.erase(s.pickKey()) }},
		{4, s.reshapeAny},
		{12, s.consume},
		{5, s.injectFault},
		{8, func() { s.heal(); s.check() }},
		{2, s.trim},
		{2, s.loseCluster},
	}
	total := 0
	for _, step := range steps {
		total += step.weight
	}
	n := s.rng.IntN(total)
	for _, step := range steps {
		if n -= step.weight; n < 0 {
			step.run()
			break
		}
	}
	Pass(time.Millisecond)
}

func (s *simulation) writeSome() {
	var keys []string
	for range 1 + s.rng.IntN(8) {
		k := s.pickKey()
		keys = append(keys, []string{k, k, k, k, k, k, "-" + k, "-" + k, "-" + k, ""}[s.rng.IntN(10)])
	}
	s.write(keys...)
}

func (s *simulation) reshapeAny() {
	owners := s.topic().Owners()
	i := s.rng.IntN(len(owners))
	if _, halves := owners[max(i-1, 0)].Slice.MergeWith(owners[i].Slice); halves && i > 0 {
		s.reshape(owners[i-1], owners[i])
	} else {
		s.reshape(owners[i])
	}
}

func (s *simulation) consume() {
	c := &s.consumers[s.rng.IntN(len(s.consumers))]
	if s.rng.IntN(6) > 0 {
		_, _ = c.fetch(s.pickBroker(), 3) // a stale broker or a failing bucket only delays it
		return
	}
	s.heal()
	s.checkConsumer(s.drain(c))
	*c = consumer{}
}

func (s *simulation) injectFault() {
	switch b := s.pickBroker(); s.rng.IntN(6) {
	case 0:
		b.Kill()
		Pass(time.Duration(s.rng.IntN(60)) * time.Second)
		b.Start()
	case 1:
		s.Do(func() { s.Coordinator = b.ID }) // the previous one continues its pass
	case 2:
		view := s.View()
		s.Do(func() { b.Stale = view })
	case 3:
		s.Do(func() { s.lossy = true })
	case 4:
		s.Do(func() { s.Policy.Compaction = s.shrinks && !s.Policy.Compaction })
	default:
		kinds := []memstore.FaultKind{memstore.Internal500, memstore.LostReply, memstore.DeleteNothing}
		prefixes := []string{"", s.Cluster.String() + "/m1/", tiering.SegmentPrefix(s.Cluster)}
		s.Store.Inject(memstore.Fault{
			Kind: kinds[s.rng.IntN(3)], Op: memstore.Any, Prefix: prefixes[s.rng.IntN(3)], Skip: s.rng.IntN(10),
		})
	}
}

func (s *simulation) heal() {
	s.Store.Heal()
	s.Do(func() {
		s.lossy, s.Policy.Compaction = false, s.shrinks
		for _, b := range s.Brokers {
			b.Stale = nil
		}
	})
}

// trim expires the first entry of any range, even before those of its ancestors.
func (s *simulation) trim() {
	ranges := s.topic().Ranges()
	r := ranges[s.rng.IntN(len(ranges))]
	if seg := r.SegmentAt(r.Start); s.trims && seg != nil {
		s.MustApply(&metadata.AdvanceStart{
			TopicName: name,
			Topic:     s.uid,
			Range:     r.ID,
			Start:     seg.End.Next(),
			Time:      storage.Time(time.Now().UnixNano()),
		})
	}
}

// loseCluster loses all disks, and then restores or recovers. After a restore it adopts instead.
func (s *simulation) loseCluster() {
	if s.restored {
		_ = s.Brokers[BrokerA].Service.Restore.Adopt(s.T.Context(), name, nil) // finish repeats it
		return
	}
	uploads := 0
	s.Do(func() { uploads = len(s.uploaded) })
	if uploads == 0 {
		return
	}
	view := s.View()
	s.KillAll()
	s.heal()
	if s.restored = s.rng.IntN(2) == 0; s.restored {
		s.restoreWith(s.start)
	} else {
		s.views = append(s.views, view)
		s.recoverFrom(s.views[s.rng.IntN(len(s.views))], nil)
		s.start()
	}
	s.forgetLost(func(w written) (uploaded bool) {
		s.Do(func() { uploaded = s.uploaded[w.segment] })
		// The upload may have been refused, because a trim had passed the segment.
		return uploaded && w.offset >= view.TopicByUID(s.uid).Range(w.segment.Range).Start
	})
	s.check()
}

// restoreWith restores the stopped cluster's topic into a new one, which start starts.
func (f *fixture) restoreWith(start func()) {
	old := f.World
	f.World = old.WithSource()
	f.Policy, f.Fold, f.Compact = old.Policy, old.Fold, old.Compact
	start()
	_, err := f.Brokers[BrokerA].Service.Restore.Topic(f.T.Context(), "mem:/old", old.Cluster, f.uid,
		restore.Options{WithoutPolicies: true})
	f.must(err)
}

type blankDisk struct{}

func (blankDisk) Info(storage.SegmentID) (rangelog.Info, error) {
	return rangelog.Info{}, storage.ErrUnknownSegment
}

func (blankDisk) ValidPrefix(storage.SegmentID, storage.End) (have rangelog.Recorded, fault, err error) {
	return have, nil, storage.ErrUnknownSegment
}

// recoverFrom recovers the stopped cluster from an earlier state.
func (f *fixture) recoverFrom(v *metadata.View, bucketErr error) {
	f.serial++
	open := func(context.Context, string) (objectstore.Bucket, error) { return f.Store, bucketErr }
	old := recovery.Metadata{Root: f.CachedState(), Vnodes: map[uint32]*metadata.View{0: v}}
	merged, err := restore.SurveyBuckets(f.T.Context(), old, "mem:/", open).Merge(restore.Survivor{
		Self: BrokerA, Disk: blankDisk{}, Now: storage.Time(time.Now().UnixNano()),
		Timeline: storage.Timeline(f.serial * 0x9e3779b97f4a7c15), Nonce: f.NextNonce(),
	})
	f.must(err)
	if len(merged.Skipped) > 0 && bucketErr == nil {
		f.T.Fatal(merged.Skipped)
	}
	var image bytes.Buffer
	f.must(merged.Metadata.Vnodes[0].WriteSnapshot(&image))
	f.must(f.Machine.Restore(&image))
	f.Root = *merged.Metadata.Root
	for _, b := range f.Brokers {
		clear(b.Disk)
	}
}

// forgetLost removes from the twin what a disaster has lost, which must not be safe.
func (f *fixture) forgetLost(isSafe func(written) bool) {
	t := f.topic()
	var kept []written
	for _, w := range f.twin {
		r := t.Range(w.segment.Range)
		w.lost = r == nil ||
			(w.offset >= r.Start && (r.SegmentAt(w.offset) == nil || r.SegmentAt(w.offset).Location() == nil))
		if w.lost && isSafe(w) {
			f.T.Fatalf("uploaded record %+v is lost", w)
		}
		if w.erasure = f.findErasure(w.erasure).ID; !w.lost || w.erasure > 0 {
			kept = append(kept, w)
		}
	}
	f.twin = kept
}

// finish checks that all work completes, and leaves no garbage.
func (s *simulation) finish() {
	s.heal()
	s.awaitRequests()
	if s.shrinks {
		s.compact()
	}
	if s.restored {
		s.Await(
			"adopted",
			func() bool { return s.Brokers[BrokerA].Service.Restore.Adopt(s.T.Context(), name, nil) == nil },
		)
		DeleteKeysWith(s.T, s.Others["mem:/old"], "")
	}
	s.Await("only recorded objects are left", func() bool {
		n := 0
		for seg := range topics.SealedSegments(s.topic()) {
			n += seg.CountWithData()
		}
		return len(KeysWith(s.T, s.Store, ".seg")) == n
	})
	seen := map[string]bool{}
	for _, r := range s.check() {
		if seen[r.key] && s.shrinks {
			s.T.Fatalf("key %s has several records after a pass", r.key)
		}
		isMarker := slices.ContainsFunc(s.twin, func(w written) bool { return w.record == r && w.erasure != 0 })
		seen[r.key] = r.key != "" && !isMarker // a later record does not supersede it
	}
	for i := range s.consumers {
		s.checkConsumer(s.drain(&s.consumers[i]))
	}
	view := s.View()
	reloaded, err := view.Rebuild(0).Finish()
	s.must(err)
	was, now := view.TopicByUID(s.uid), reloaded.TopicByUID(s.uid)
	if !reflect.DeepEqual(was.Compaction, now.Compaction) || was.Segments() != now.Segments() ||
		!slices.EqualFunc(was.Ranges(), now.Ranges(), func(a, b *metadata.Range) bool {
			return a.Compaction == b.Compaction && slices.Equal(a.Retired, b.Retired)
		}) {
		s.T.Fatal("a snapshot changes the compaction state")
	}
}
