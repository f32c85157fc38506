package tier_test

import (
	"strconv"
	"testing"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/workqueue"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/tiering"
)

func TestIdleTopicsAreVisitedOnlyInFullScans(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		w.Policy.RetentionAge, w.Policy.Compaction = tiering.Max(7*24*time.Hour), true
		for i := range 20 {
			topic := w.CreateTopic(strconv.Itoa(i), 1)
			w.Seal(topic, 0, 2, BrokerA, BrokerB)
			reset(w, topic, "readers", 1)
		}
		w.StartAll()
		Pass(workqueue.FullScanInterval + workqueue.FullScanInterval/2)
		w.PolicyReads.Store(0)
		w.GroupReads.Store(0)
		Pass(workqueue.FullScanInterval / 3)
		if !w.Tiered() || w.PolicyReads.Load() > 0 {
			t.Errorf("uploaded: %t; %d policies were resolved while idle", w.Tiered(), w.PolicyReads.Load())
		}
		if n := w.GroupReads.Load(); n > 0 {
			t.Errorf("the consumer groups of %d topics were read while idle", n)
		}
	})
}

// Every scrape computes both.
func TestStatusOfIdleTopicsResolvesFewPolicies(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		for i := range 20 {
			w.Seal(w.CreateTopic(strconv.Itoa(i), 1), 0, 2, BrokerA, BrokerB)
		}
		w.StartAll()
		Pass(workqueue.FullScanInterval / 2)
		w.PolicyReads.Store(0)
		follower := w.Brokers[BrokerB].Service
		follower.Compact.Stats()
		if follower.Status().Tiered != 20 || w.PolicyReads.Load() > 0 {
			t.Errorf("%d policies were resolved for %+v", w.PolicyReads.Load(), follower.Status())
		}
	})
}

// None of these waits for a full scan.
func TestIdleTopicIsVisitedWhenWorkFallsDue(t *testing.T) {
	const after = 2*workqueue.FullScanInterval + 3*time.Minute
	uploaded := func(seg *metadata.Segment) bool { return seg.Object != nil }
	evicted := func(seg *metadata.Segment) bool { return len(seg.Replicas) == 0 }
	expired := func(seg *metadata.Segment) bool { return seg.DeleteTime() != 0 }
	expireAtOnce := tiering.Max(time.Second)
	for name, c := range map[string]struct {
		before, then func(*World)
		done         func(*metadata.Segment) bool
	}{
		"upload delay":    {func(w *World) { w.Policy.Delay = after }, nil, uploaded},
		"local retention": {func(w *World) { w.Policy.LocalAge = tiering.Max(after) }, nil, evicted},
		"retention":       {func(w *World) { w.Policy.RetentionAge = tiering.Max(after) }, nil, expired},
		"trusted clock": {
			func(w *World) { w.Policy.RetentionAge, w.Clock = expireAtOnce, "skewed" },
			func(w *World) { w.Clock = "" }, expired,
		},
		"new coordinator": {
			func(w *World) { w.Policy.RetentionAge, w.Coordinator = expireAtOnce, BrokerC },
			func(w *World) { w.Coordinator = BrokerB }, expired,
		},
		"resumed tiering": {
			func(w *World) { w.Root.TieringPaused = true },
			func(w *World) { w.Root.TieringPaused = false; w.Root.TieringVersion++ }, uploaded,
		},
	} {
		t.Run(name, func(t *testing.T) {
			Bubble(t, func(t *testing.T, w *World) {
				c.before(w)
				topic := w.CreateTopic("orders", 1)
				seg := w.Seal(topic, 0, 2, BrokerA)
				w.Seal(topic, 0, 2, BrokerA) // the newest stays local
				w.Brokers[BrokerA].Start()
				w.Brokers[BrokerB].Start()
				Pass(after - time.Second)
				if c.done(w.Topic(topic.UID).Segment(seg.ID)) {
					t.Fatal("it was done too early")
				}
				if c.then != nil {
					w.Do(func() { c.then(w) })
				}
				Pass(topics.RoundInterval + 5*time.Second)
				if !c.done(w.Topic(topic.UID).Segment(seg.ID)) {
					t.Error("it was not done in the next round")
				}
			})
		})
	}
}
