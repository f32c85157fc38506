package coordinator

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/placement"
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

// flap toggles broker C for ten minutes and counts how often the segment is due to roll.
func flap(w *world, c *Coordinator, r *metadata.Range, every time.Duration) (rolls int) {
	for i := range int(10 * time.Minute / every) {
		w.Do(func() { w.Absent[brokerC] = time.Duration(i % 2) })
		for range int(every / time.Second) {
			after(time.Second)
			c.history.observeBrokers(c.deps.Brokers(), c.deps.Now())
			if why := c.findSealReason(r, c.brokersByID()); why == replication.ReasonUnderReplicated {
				rolls++
			}
		}
	}
	return rolls
}

// An undersized replica set rolls only once brokers are stable, and at most every ten minutes.
func TestFlappingBrokerMovesNothing(t *testing.T) {
	inv.Covers(t, "INV-M8")
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.coordinator()
		topic := w.AddTopic("t")
		w.AddOpen(topic, 2, brokerA, brokerB)
		r := w.Topic(topic.UID).Owners()[0]
		if n := flap(w, c, r, 20*time.Second); n != 0 {
			t.Errorf("rolled %d times for a broker that comes for 20 s at a time", n)
		}
		if n := flap(w, c, r, 90*time.Second); n != 1 {
			t.Errorf("rolled %d times in ten minutes for a broker that comes for 90 s at a time", n)
		}
		w.Do(func() { w.Absent[brokerC] = 0 })
		rolled := time.Now()
		for c.findSealReason(r, c.brokersByID()) == "" {
			after(time.Second)
			c.history.observeBrokers(c.deps.Brokers(), c.deps.Now())
			if time.Since(rolled) > 20*time.Minute {
				t.Fatal("the replica set stayed too small after the broker recovered")
			}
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
			c.history.observeBrokers(c.deps.Brokers(), c.deps.Now())
		}
		for range 3 {
			state(root.BrokerDraining)
			if why := c.findSealReason(r, c.brokersByID()); why != "" {
				t.Fatalf("there is no third broker to take it, and the range is rolled: %s", why)
			}
			state(root.BrokerActive)
			if why := c.findSealReason(r, c.brokersByID()); why != replication.ReasonUnderReplicated {
				t.Fatalf("the broker is back by order, and the set stays too small: %q", why)
			}
		}
		if why := c.findSealReason(r, c.brokersByID()); why != "" {
			t.Errorf("rolled again: %s", why)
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
		c.history.observeBrokers(c.deps.Brokers(), c.deps.Now())
		r := w.Topic(topic.UID).Owners()[0]
		if why := c.findSealReason(r, c.brokersByID()); why != replication.ReasonUnderReplicated {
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
