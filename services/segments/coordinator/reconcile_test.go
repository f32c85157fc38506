package coordinator

import (
	"log/slog"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/internal/core/space"
	"github.com/malachilog/malachi/services/cluster/redundancy"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/internal/fakecluster"
	"github.com/malachilog/malachi/services/segments/coordinator/sealqueue"
	"github.com/malachilog/malachi/services/segments/replica"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

// countedScans counts the passes over all topics.
type countedScans struct {
	ControlPlane
	scans int
}

func (c *countedScans) CachedTopics(vnode uint32) []*metadata.Topic {
	c.scans++
	return c.ControlPlane.CachedTopics(vnode)
}

func TestAllTopicsAreScannedOnlyAfterAChangeOrAFailure(t *testing.T) {
	const seconds = 5
	for name, c := range map[string]struct {
		change func(*world)
		want   int
	}{
		"steady":      {func(*world) {}, 0},
		"root state":  {func(w *world) { w.State = new(*w.State) }, 1},
		"offline":     {func(w *world) { w.Absent[brokerD] = time.Second }, 1},
		"full disk":   {func(w *world) { w.Brokers[brokerD].Full = true }, 1},
		"free space":  {func(w *world) { w.Disks = map[storage.BrokerID]*space.Report{brokerD: {Free: 1}} }, 0},
		"degraded":    {func(w *world) { w.Brokers[brokerD].Degraded = true }, 1},
		"failed disk": {func(w *world) { w.Brokers[brokerD].Failed = true }, 1},
		"offline primary that serves": {func(w *world) {
			w.Absent[brokerA], w.Brokers[brokerA].Serves = time.Second, true
		}, seconds},
		"much later": {func(*world) { after(idleInterval) }, 1},
	} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t, brokerA, brokerB, brokerC, brokerD)
			w.AddOpen(w.AddTopic("t"), 2, brokerA, brokerB, brokerC)
			coordinator, plane := w.coordinator(), &countedScans{ControlPlane: w}
			coordinator.deps.ControlPlane = plane
			var steady steadyState
			coordinator.reconcileUnlessSteady(t.Context(), &steady)
			c.change(w)
			for range seconds {
				after(time.Second)
				coordinator.reconcileUnlessSteady(t.Context(), &steady)
			}
			if got := plane.scans - 1; got != c.want {
				t.Errorf("%s: %d scans, want %d", name, got, c.want)
			}
		})
	}
}

func TestIdleTopicsAreScannedLessOften(t *testing.T) {
	const untilExpired = int(avoidFor/steadyInterval) + 1
	for name, c := range map[string]struct {
		change func(*Coordinator, storage.RangeID)
		want   int
	}{
		"idle": {func(*Coordinator, storage.RangeID) {}, 0},
		"changed topic": {func(c *Coordinator, id storage.RangeID) {
			c.reconcileChanges(t.Context(), watch.Changes{Topics: []storage.TopicUID{id.Topic}})
		}, 1},
		"avoided broker":  {func(c *Coordinator, id storage.RangeID) { c.avoidBrokers(id, brokerB) }, untilExpired},
		"stopping broker": {func(c *Coordinator, _ storage.RangeID) { c.avoidStopping(brokerB) }, untilExpired},
	} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t, brokerA, brokerB, brokerC)
			seg := w.AddOpen(w.AddTopic("t"), 2, brokerA, brokerB, brokerC)
			coordinator, plane := w.coordinator(), &countedScans{ControlPlane: w}
			coordinator.deps.ControlPlane = plane
			var steady steadyState
			coordinator.reconcileUnlessSteady(t.Context(), &steady)
			c.change(coordinator, seg.ID.Range)
			for range idleInterval/time.Second - 1 {
				after(time.Second)
				coordinator.reconcileUnlessSteady(t.Context(), &steady)
			}
			if got := plane.scans - 1; got != c.want {
				t.Errorf("%s: %d scans, want %d", name, got, c.want)
			}
		})
	}
}

// follower is the control plane of a broker that leads no shard.
type follower struct{ ControlPlane }

func (follower) Leader(uint32) bool { return false }

func TestBlockedRangesAreNotSoughtInShardsOfOtherBrokers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c, plane := w.coordinator(), &countedScans{ControlPlane: follower{w}}
		c.deps.ControlPlane = plane
		c.AllBlocked()
		if plane.scans > 0 {
			t.Errorf("%d scans", plane.scans)
		}
	})
}

// servedSegments is a Local with fixed segments.
type servedSegments struct {
	Local
	loads []replica.Load
}

func (s servedSegments) Serving() []replica.Load { return s.loads }

func TestManySegmentsAreCheckedLessOftenUntilOneIsDue(t *testing.T) {
	const usual = 250 * time.Millisecond
	for name, c := range map[string]struct {
		segments int
		bytes    int64
		age      time.Duration
		want     time.Duration
	}{
		"few":      {segments: 3, want: usual},
		"many":     {segments: 1000, want: maxRollDelay},
		"soon old": {segments: 1000, age: root.DefaultSegmentMaxAge - time.Second, want: time.Second},
		"old":      {segments: 1000, age: root.DefaultSegmentMaxAge, want: usual},
		"full":     {segments: 1000, bytes: root.DefaultSegmentMaxBytes, want: usual},
	} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t, brokerA, brokerB, brokerC)
			seg := w.AddOpen(w.AddTopic("t"), 2, brokerA, brokerB, brokerC)
			coordinator := w.coordinator()
			load := replica.Load{Segment: seg.ID, Bytes: c.bytes, Opened: time.Now().Add(-c.age)}
			coordinator.deps.Local = servedSegments{loads: slices.Repeat([]replica.Load{load}, c.segments)}
			if got := coordinator.rollDueSegments(t.Context()); got != c.want {
				t.Errorf("%s: the next check is in %v, want %v", name, got, c.want)
			}
		})
	}
}

func TestLaterRangeRollsBeforeItsMaximumSize(t *testing.T) {
	for seq, want := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t, brokerA, brokerB, brokerC)
			id, c := w.AddOpen(w.AddTopic("t"), 2, brokerA, brokerB, brokerC).ID, w.coordinator()
			id.Range.Seq = uint32(seq)
			load := replica.Load{Segment: id, Bytes: root.DefaultSegmentMaxBytes / 16 * 15, Opened: time.Now()}
			c.deps.Local = servedSegments{loads: []replica.Load{load}}
			c.rollDueSegments(t.Context())
			if _, got := c.sealRequestedAt[sealRequest{segment: id}]; got != want {
				t.Errorf("range %d: a seal was requested is %v", seq, got)
			}
		})
	}
}

func TestSegmentOpenedDuringAnOutageIsShortForTheSettleTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		w.AddOpen(w.AddTopic("t"), 2, brokerA, brokerB)
		w.Absent[brokerC] = time.Second
		c := w.coordinator()
		var steady steadyState
		c.reconcileUnlessSteady(t.Context(), &steady)
		w.Do(func() { w.Absent[brokerC] = 0 })
		passes := 0
		for ; w.repair(c).CountUnderReplicated(false).Open > 0 && passes < 1000; passes++ {
			c.reconcileUnlessSteady(t.Context(), &steady)
			after(time.Second)
		}
		if want := int(redundancy.SettleDelay(fakecluster.ReplaceAfter)/time.Second) + 1; passes != want {
			t.Errorf("under-replicated for %d passes, want %d", passes, want)
		}
	})
}

// countedPolicies counts the policy lookups, of which a visit of a range or a segment makes one.
type countedPolicies struct {
	ControlPlane
	lookups int
}

func (c *countedPolicies) CachedPolicyOf(t *metadata.Topic) (root.Policy, bool) {
	c.lookups++
	return c.ControlPlane.CachedPolicyOf(t)
}

func TestOnlySegmentsThatChangedOrMayBeDueAreVisited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		uid, c := w.AddTopic("t").UID, w.coordinator()
		for count := range uint32(2) {
			if err := c.Repartition(t.Context(), count+1, 0, w.Topic(uid).Owners()[0].ID); err != nil {
				t.Fatal(err)
			}
		}
		synctest.Wait()
		id, plane := w.Topic(uid).Owners()[1].Open.ID, &countedPolicies{ControlPlane: w}
		c.deps.ControlPlane = plane
		expect := func(what string, want int) {
			if plane.lookups != want {
				t.Errorf("%s: %d visits, want %d", what, plane.lookups, want)
			}
			plane.lookups = 0
		}
		changes := watch.Changes{Topics: []storage.TopicUID{uid}}
		c.reconcileChanges(t.Context(), changes)
		expect("a changed topic", 2)
		changes.Segments = map[storage.TopicUID][]storage.SegmentID{uid: {id}}
		c.reconcileChanges(t.Context(), changes)
		expect("a changed segment", 1)
		c.deps.Local = servedSegments{loads: []replica.Load{{Segment: id, Bytes: 1, Opened: time.Now()}}}
		c.rollDueSegments(t.Context())
		expect("a young segment", 0)
		w.State.Policies = []root.NamedPolicy{
			{Policy: root.Policy{SegmentMaxAge: time.Second, SegmentMaxBytes: 1 << 30}},
		}
		c.rollDueSegments(t.Context())
		expect("a segment that another policy would roll", 1)
	})
}

func TestRangesWithTheSameReplicasAreJudgedOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const partitions, actions = 20, 6 // of three brokers
		w := newWorld(t, brokerA, brokerB, brokerC)
		uid, c := w.AddTopic("t").UID, w.coordinator()
		for count := range uint32(partitions) {
			if !slices.ContainsFunc(w.Topic(uid).Owners(), func(r *metadata.Range) bool {
				return c.Repartition(t.Context(), count+1, 0, r.ID) == nil
			}) {
				t.Fatalf("no split leads to %d partitions", count+1)
			}
		}
		for _, r := range w.Topic(uid).Owners() {
			if _, err := c.EnsureOpenSegment(t.Context(), uid, r.ID); err != nil {
				t.Fatal(err)
			}
		}
		synctest.Wait()
		plane := &countedPolicies{ControlPlane: w}
		c.deps.ControlPlane = plane
		c.reconcileAll(t.Context())
		if plane.lookups > actions {
			t.Errorf("%d ranges were judged", plane.lookups)
		}
		c.deps.ControlPlane = w
		w.Do(func() { w.Absent[brokerB] = time.Second })
		before := w.Topic(uid).Owners()
		c.reconcileAll(t.Context())
		synctest.Wait()
		for _, r := range before {
			if sealed := c.isSealed(r.Open.ID); sealed != (r.Open.Primary() == brokerB) {
				t.Errorf("the segment on %v is sealed: %v", r.Open.Replicas, sealed)
			}
		}
	})
}

func TestMassSealsAreSummarizedInTheLog(t *testing.T) {
	var l sealLog
	var out strings.Builder
	lines := 0
	for range maxSealLines + 7 {
		if l.admit(replication.ReasonDrain) {
			lines++
		}
	}
	other := l.admit(replication.ReasonSize)
	l.summarize(t.Context(), slog.New(slog.NewTextHandler(&out, nil)))
	if lines != maxSealLines || !other || !l.admit(replication.ReasonDrain) ||
		!strings.HasSuffix(out.String(), "segments=7 reason=drain\n") {
		t.Errorf("%d lines, and the summary %q", lines, out.String())
	}
}

func TestSealThatSharesADroppedRunIsFinished(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		id, c := w.AddOpen(w.AddTopic("t"), 2, brokerB, brokerA, brokerC).ID, w.coordinator()
		c.sealQueue = sealqueue.New(0)
		go func() { _ = c.sealSegmentIf(t.Context(), id, replication.ReasonDrain, func() bool { return false }) }()
		synctest.Wait()
		done := make(chan error)
		go func() { done <- c.sealSegment(t.Context(), id, replication.ReasonFlush) }()
		synctest.Wait()
		c.sealQueue.Release()
		if err := <-done; err != nil || !c.isSealed(id) {
			t.Errorf("the segment is %v: %v", w.Segment(id).State, err)
		}
		after(time.Minute)
	})
}

func TestQueuedSealIsDroppedIfItsPrimaryHasRecovered(t *testing.T) {
	for _, recovers := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t, brokerA, brokerB, brokerC)
			id, c := w.AddOpen(w.AddTopic("t"), 2, brokerB, brokerA, brokerC).ID, w.coordinator()
			c.sealQueue = sealqueue.New(0)
			w.Brokers[brokerB].Degraded = true
			c.reconcileAll(t.Context())
			synctest.Wait()
			w.Do(func() { w.Brokers[brokerB].Degraded = !recovers })
			c.sealQueue.Release()
			after(time.Minute)
			if c.isSealed(id) == recovers {
				t.Errorf("the primary recovers: %v, and the segment is %v", recovers, w.Segment(id).State)
			}
		})
	}
}
