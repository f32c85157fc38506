package coordinator

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/services/cluster/redundancy"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/internal/fakecluster"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

// An unusable segment is always sealed. A working one is sealed only for a better placement.
func TestSealTriggers(t *testing.T) {
	type brokers = map[storage.BrokerID]placement.Broker
	a := placement.Broker{ID: brokerA}
	b := placement.Broker{ID: brokerB}
	c := placement.Broker{ID: brokerC}
	d := placement.Broker{ID: brokerD}
	with := func(x placement.Broker, f func(*placement.Broker)) placement.Broker { f(&x); return x }
	absent, failed := func(b *placement.Broker) { b.Absent = true }, func(b *placement.Broker) { b.Failed = true }
	full, drains := func(b *placement.Broker) { b.Full = true }, func(b *placement.Broker) { b.Draining = true }
	degraded := func(b *placement.Broker) { b.Degraded = true }
	for _, c := range []struct {
		name    string
		brokers []placement.Broker
		boot    storage.Boot
		resize  bool
		next    []storage.BrokerID // nil: there are too few
		want    replication.Reason
	}{
		{"all is well", []placement.Broker{a, b, c}, 0, false, []storage.BrokerID{brokerA}, ""},
		{"its primary has restarted", []placement.Broker{a, b, c}, 2, false, nil, replication.ReasonRestart},
		{
			"its primary is gone",
			[]placement.Broker{with(a, absent), b, c}, 0, false, nil, replication.ReasonPrimaryGone,
		},
		{
			"the storage of its primary has failed",
			[]placement.Broker{with(a, failed), b, c}, 0, false, nil, replication.ReasonFailed,
		},
		{"a follower is gone", []placement.Broker{a, with(b, absent), c}, 0, false, nil, ""},
		{
			"its quorum is gone",
			[]placement.Broker{a, with(b, absent), with(c, failed)}, 0, false, nil, replication.ReasonPrimaryGone,
		},
		{
			"its primary is full", []placement.Broker{with(a, full), b, c, d}, 0, false,
			[]storage.BrokerID{brokerB, brokerC, brokerD}, replication.ReasonDrain,
		},
		{
			"its quorum is full", []placement.Broker{a, with(b, full), with(c, full), d}, 0, false,
			[]storage.BrokerID{brokerA, brokerD}, replication.ReasonDrain,
		},
		{
			"a follower is full", []placement.Broker{a, b, with(c, full)}, 0, false,
			[]storage.BrokerID{brokerA, brokerB}, replication.ReasonDrain,
		},
		{
			"the next segment needs the full follower too", []placement.Broker{a, b, with(c, full)}, 0, false,
			[]storage.BrokerID{brokerA, brokerB, brokerC}, "",
		},
		{
			"a drain would stop the writes", []placement.Broker{a, with(b, drains), with(c, full)}, 0, false,
			[]storage.BrokerID{brokerA, brokerC}, "",
		},
		{"its primary is degraded", []placement.Broker{with(a, degraded), b, c}, 0, false,
			[]storage.BrokerID{brokerB, brokerC, brokerA}, replication.ReasonDrain},
		{"a follower is degraded", []placement.Broker{a, with(b, degraded), c}, 0, false,
			[]storage.BrokerID{brokerA, brokerC, brokerB}, ""},
		{
			"all are full", []placement.Broker{with(a, full), with(b, full), with(c, full)}, 0, false,
			[]storage.BrokerID{brokerB, brokerC, brokerA}, "",
		},
		{
			"a follower drains", []placement.Broker{a, b, with(c, drains), d}, 0, false,
			[]storage.BrokerID{brokerA, brokerB, brokerD}, replication.ReasonDrain,
		},
		{"one drains without a replacement", []placement.Broker{a, b, with(c, drains)}, 0, false, nil, ""},
		{
			"the policy wants more", []placement.Broker{a, b, c, d}, 0, true,
			[]storage.BrokerID{brokerA, brokerB, brokerC, brokerD}, replication.ReasonUnderReplicated,
		},
		{"the policy wants more than there are", []placement.Broker{a, b, c}, 0, true, nil, ""},
	} {
		known := brokers{}
		for _, b := range c.brokers {
			known[b.ID] = b
		}
		s := sealInputs{
			brokers: known, boot: c.boot, resize: c.resize, next: func() (root.Policy, []storage.BrokerID, error) {
				if c.next == nil {
					return root.Policy{}, nil, storage.ErrUnavailable
				}
				return root.Policy{ReplicationFactor: 3, Acks: root.AcksQuorum}, c.next, nil
			},
		}
		if got := s.findSealReason(&metadata.Segment{
			Replicas: []storage.BrokerID{brokerA, brokerB, brokerC}, Quorum: 2,
		}); got != c.want {
			t.Errorf("%s: %q, want %q", c.name, got, c.want)
		}
	}
}

// tick advances time by a second, and rolls the open segment of a topic if that is due.
func (w *world) tick(c *Coordinator, topic *metadata.Topic) (rolled bool) {
	after(time.Second)
	r := w.Topic(topic.UID).Owners()[0]
	why, _ := c.findSealReason(r, c.brokersByID())
	if why == "" {
		return false
	}
	w.Do(func() {
		for _, b := range w.Brokers {
			b.FenceResponse.End, b.Unreachable = storage.EndAfter(r.Open.Base, 10), w.Absent[b.ID] > 0
		}
	})
	if err := c.sealSegment(w.T.Context(), r.Open.ID, why); err != nil {
		w.T.Fatal(err)
	}
	return true
}

// wait lets time pass, and counts the rolls of a topic's open segment.
func (w *world) wait(c *Coordinator, topic *metadata.Topic, d time.Duration) (rolls int) {
	for range d / time.Second {
		if w.tick(c, topic) {
			rolls++
		}
	}
	return rolls
}

func (w *world) setOffline(offline bool, brokers ...storage.BrokerID) {
	w.Do(func() {
		for _, b := range brokers {
			w.Absent[b] = 0
			if offline {
				w.Absent[b] = time.Second
			}
		}
	})
}

func (w *world) openSet(topic *metadata.Topic) []storage.BrokerID {
	return slices.Sorted(slices.Values(w.Topic(topic.UID).Owners()[0].Open.Replicas))
}

// The only broker of a zone flaps. Every return could cause a roll to it, and every failure one
// away from it.
func TestFlappingBrokerMovesNothing(t *testing.T) {
	inv.Covers(t, "INV-M8")
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC, brokerD)
		w.SetZones("a", "b", "c", "a")
		c := w.coordinator()
		topic := w.AddTopic("t")
		w.AddOpen(topic, 2, brokerA, brokerB, brokerD)
		flap := func(every time.Duration) (rolls int) {
			for range 10 * time.Minute / every / 2 {
				w.setOffline(true, brokerC)
				rolls += w.wait(c, topic, every)
				w.setOffline(false, brokerC)
				rolls += w.wait(c, topic, every)
			}
			return rolls
		}
		if n := flap(20 * time.Second); n != 0 {
			t.Errorf("rolled %d times for a broker that comes for 20 s at a time", n)
		}
		if n := flap(90 * time.Second); n != 2 {
			t.Errorf("rolled %d times for a broker that comes for 90 s at a time, want once to it and once away", n)
		}
		w.wait(c, topic, fakecluster.ReplaceAfter)
		if !slices.Contains(w.openSet(topic), brokerC) {
			t.Error("the broker has recovered, and its zone has no replica")
		}
	})
}

func TestOpenSegmentRegainsCountAndSpread(t *testing.T) {
	inv.Covers(t, "INV-Z1", "INV-Z2")
	settle := redundancy.SettleDelay(fakecluster.ReplaceAfter)
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC, brokerD)
		w.SetZones("a", "b", "c", "a")
		c := w.coordinator()
		topic := w.AddTopic("t")
		w.AddOpen(topic, 2, brokerA, brokerB, brokerC)
		for _, step := range []struct {
			offline bool
			want    []storage.BrokerID
		}{
			{true, []storage.BrokerID{brokerA, brokerB, brokerD}},
			{false, []storage.BrokerID{brokerB, brokerC}},
		} {
			w.setOffline(step.offline, brokerC)
			if n := w.wait(c, topic, settle); n != 0 {
				t.Fatalf("offline %v: rolled before the settling delay", step.offline)
			}
			if n := w.wait(c, topic, time.Second) + 10*w.wait(c, topic, time.Hour); n != 1 {
				t.Fatalf("offline %v: want one roll, right after the settling delay (%d)", step.offline, n)
			}
			set := w.openSet(topic)
			for _, b := range step.want {
				if len(set) != 3 || !slices.Contains(set, b) {
					t.Fatalf("offline %v: replicas %v, want three with %v", step.offline, set, step.want)
				}
			}
		}
	})
}

// A roll to a set that is no better would repeat for as long as the better broker is avoided.
func TestNoRollWhileTheBetterBrokerIsAvoided(t *testing.T) {
	inv.Covers(t, "INV-M8")
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC, brokerD)
		w.SetZones("a", "b", "c", "a")
		c := w.coordinator()
		topic := w.AddTopic("t")
		c.avoidBrokers(w.AddOpen(topic, 2, brokerA, brokerB, brokerD).ID.Range, brokerC)
		if n := w.wait(c, topic, avoidFor); n != 0 {
			t.Errorf("rolled %d times while the only broker of the third zone is avoided", n)
		}
		if n := w.wait(c, topic, time.Minute); n != 1 {
			t.Errorf("rolled %d times afterwards, want once", n)
		}
	})
}

func TestActivatedBrokerIsUsedImmediately(t *testing.T) {
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.coordinator()
		topic := w.AddTopic("t")
		w.AddOpen(topic, 2, brokerA, brokerB)
		r := w.Topic(topic.UID).Owners()[0]
		state := func(s root.BrokerState) {
			w.UpdateBroker(brokerC, func(b *root.Broker) { b.State = s })
			after(time.Second)
		}
		for range 3 {
			state(root.BrokerDraining)
			if why, _ := c.findSealReason(r, c.brokersByID()); why != "" {
				t.Fatalf("there is no third broker to take it, and the range is rolled: %s", why)
			}
			state(root.BrokerActive)
			if why, _ := c.findSealReason(r, c.brokersByID()); why != replication.ReasonUnderReplicated {
				t.Fatalf("the broker is back by order, and the set stays too small: %q", why)
			}
		}
	})
}

func TestPolicyChangeRollsImmediately(t *testing.T) {
	inv.Covers(t, "INV-D11")
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		w.State.Policy.ReplicationFactor = 1
		c := w.coordinator()
		topic := w.AddTopic("t")
		seg := w.AddOpen(topic, 1, brokerA)
		w.SetReplicationFactor(3)
		after(time.Second)
		r := w.Topic(topic.UID).Owners()[0]
		if why, _ := c.findSealReason(r, c.brokersByID()); why != replication.ReasonUnderReplicated {
			t.Fatalf("wanting %q", why)
		}
		// The seal uses the segment's own quorum, not the current policy's.
		if err := c.sealSegment(t.Context(), seg.ID, replication.ReasonUnderReplicated); err != nil {
			t.Fatal(err)
		}
		if next := w.Topic(topic.UID).Owners()[0].Open; next == nil || next.N() != 3 || next.Quorum != 2 {
			t.Fatalf("the next segment is %+v", next)
		}
	})
}

func TestRunDetectsRestartedPrimaryAndBlockedRange(t *testing.T) {
	inv.Covers(t, "INV-S16", "INV-S11")
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := New(Config{Self: brokerA, Boot: 1}, w.deps())
		seg := w.AddOpen(w.AddTopic("t"), 2, brokerB, brokerA, brokerC)
		w.Do(func() { w.Brokers[brokerB].Serves = true })
		ctx, cancel := context.WithCancel(context.WithoutCancel(t.Context()))
		defer cancel()
		done := make(chan error, 1)
		go func() { done <- c.Run(ctx) }()
		after(10 * time.Second)
		if w.Segment(seg.ID).State != metadata.SegmentOpen || w.CountFences() > 0 {
			t.Fatal("all is well, and the segment is not left alone")
		}
		w.Do(func() { w.Brokers[brokerB].Unreachable, w.Brokers[brokerC].Unreachable = true, true })
		w.UpdateBroker(brokerB, func(b *root.Broker) { b.Boot = 2 })
		after(3 * time.Minute)
		if len(c.AllBlocked()) != 1 {
			t.Errorf("blocked: %v", c.AllBlocked())
		}
		w.Do(func() { w.Brokers[brokerB].Unreachable, w.Brokers[brokerC].Unreachable = false, false })
		after(3 * time.Second)
		if w.Segment(seg.ID).State != metadata.SegmentSealed || len(c.AllBlocked()) > 0 {
			t.Errorf("the segment is %v; blocked: %v", w.Segment(seg.ID).State, c.AllBlocked())
		}
		cancel()
		synctest.Wait()
		select {
		case err := <-done:
			if err != nil {
				t.Error(err)
			}
		default:
			t.Error("Run did not return")
		}
	})
}
