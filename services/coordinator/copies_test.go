package coordinator

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

// step makes the next change of a segment's copies, if there is one.
func (w *world) step(c *Coordinator, id storage.SegmentID) *metadata.UpdateReplicas {
	w.t.Helper()
	t := w.now(id.Range.Topic)
	cmd := c.copyStep(t, t.Segment(id), c.deps.Brokers(), 0)
	if cmd == nil || dropsCopy(t.Segment(id), cmd) && !c.othersProved(w.t.Context(), t.Segment(id), cmd) {
		return nil
	}
	if _, err := w.UpdateReplicas(w.t.Context(), *cmd); err != nil {
		w.t.Fatal(err)
	}
	return cmd
}

// TestCopyIsMadeBeforeOneIsDropped: the copy of a broker that leaves goes only after another was recorded as coming, made, proved and confirmed.
func TestCopyIsMadeBeforeOneIsDropped(t *testing.T) {
	inv.Covers(t, "INV-R1")
	leaves := map[string]func(w *world){
		"decommissioned": func(w *world) { w.set(brokerC, func(b *root.Broker) { b.State = root.BrokerDecommissioning }) },
		"gone for long":  func(w *world) { w.absent[brokerC] = goneFor + time.Second },
		"removed": func(w *world) {
			w.state.Brokers = slices.DeleteFunc(w.state.Brokers, func(b root.Broker) bool { return b.ID == brokerC })
			w.state.Removed = []storage.BrokerID{brokerC}
		},
	}
	for name, leave := range leaves {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t, brokerA, brokerB, brokerC, brokerD)
			c := w.coordinator()
			seg := w.sealedOn(w.topic("t"), brokerA, brokerB, brokerC)
			w.whole(true)
			if cmd := w.step(c, seg.ID); cmd != nil {
				t.Fatalf("nothing is wanting, and it does %+v", cmd)
			}
			leave(w)
			w.step(c, seg.ID)
			if s := w.segment(seg.ID); len(s.Replicas) != 3 || !slices.Equal(s.Incoming(), []storage.BrokerID{brokerD}) {
				t.Fatalf("replicas %v, incoming %v", s.Replicas, s.Incoming())
			}
			if cmd := w.step(c, seg.ID); cmd != nil {
				t.Fatalf("the copy is not made yet, and it does %+v", cmd)
			}
			// The target makes it: not confirmed unless it is proved.
			w.self = brokerD
			target := w.coordinator()
			w.do(func() { w.healErr = storage.ErrCorrupt })
			target.upkeep.Heal(t.Context())
			if s := w.segment(seg.ID); slices.Contains(s.Replicas, brokerD) {
				t.Fatal("a copy that was not proved was confirmed")
			}
			if cmd := w.step(c, seg.ID); cmd != nil {
				t.Fatalf("the copy is not proved, and it does %+v", cmd)
			}
			w.do(func() { w.healErr = nil })
			target.upkeep.Heal(t.Context())
			w.step(c, seg.ID)
			if s := w.segment(seg.ID); !slices.Equal(s.Replicas, []storage.BrokerID{brokerA, brokerB, brokerD}) || len(s.Incoming()) > 0 {
				t.Fatalf("replicas %v, incoming %v", s.Replicas, s.Incoming())
			}
			if cmd := w.step(c, seg.ID); cmd != nil {
				t.Fatalf("all is as wanted, and it does %+v", cmd)
			}
			want := []string{"incoming d4", "heal", "heal", "confirm d4", "drop c3"}
			if !slices.Equal(w.said, want) {
				t.Errorf("it was done %v, want %v", w.said, want)
			}
		})
	}
}

// steps makes all changes that a segment needs, with every target proving its copy, and returns who holds copies then.
func (w *world) steps(id storage.SegmentID) []storage.BrokerID {
	w.t.Helper()
	c := w.coordinator()
	for range 50 {
		for _, b := range w.segment(id).Incoming() {
			w.self = b
			w.coordinator().upkeep.Heal(w.t.Context())
		}
		w.self = brokerA
		if w.step(c, id) == nil {
			return w.segment(id).Replicas
		}
	}
	w.t.Fatal("its copies are changed again and again")
	return nil
}

// TestSealedCopiesFollowThePolicy: a raised replication factor reaches what was sealed before, a lowered one too, and copies go only while as many others as are
// wanted are read and found whole: that a broker is on record as holding one does not say that it does.
func TestSealedCopiesFollowThePolicy(t *testing.T) {
	inv.Covers(t, "INV-R1", "INV-R5")
	w := newWorld(t, brokerA, brokerB, brokerC, brokerD)
	w.replicationFactor(1)
	topic := w.topic("t")
	w.whole(true)
	one := w.open(topic, 1, brokerA)
	nonce, _ := w.NewNonce()
	seg := w.must(&metadata.SealSegment{
		TopicName: "t", Topic: topic.UID, Segment: one.ID, Nonce: nonce, End: 10, DataBytes: 1000, Digest: 77, Votes: one.Replicas, Time: 3, Reason: metadata.SealSize,
	}).Segment
	if on := w.steps(seg.ID); len(on) != 1 {
		t.Fatalf("one copy is wanted, and there are %v", on)
	}
	w.replicationFactor(3)
	all := w.steps(seg.ID)
	if len(all) != 3 {
		t.Fatalf("three copies are wanted, and there are %v", all)
	}
	w.replicationFactor(2)
	w.whole(false, all[1:]...)
	if on := w.steps(seg.ID); len(on) != 3 {
		t.Fatalf("only one copy is whole, and there are %v left", on)
	}
	w.do(func() { w.brokers[all[0]].away = true })
	w.whole(true)
	w.replicationFactor(1)
	for _, b := range all[1:] {
		w.whole(false, b)
	}
	if on := w.steps(seg.ID); len(on) != 3 {
		t.Fatalf("the only whole copy is away, and there are %v left", on)
	}
	w.do(func() { w.brokers[all[0]].away = false })
	w.whole(true)
	if on := w.steps(seg.ID); len(on) != 1 {
		t.Fatalf("one copy is wanted, and there are %v", on)
	}
}

// TestEvictedSegmentIsNotHealedBack: of a segment that was evicted no copy is made again, also where the policy wants more than ever. Who holds one lets go by
// itself; it is taken off the record of a broker that is away only by who sees the object.
func TestEvictedSegmentIsNotHealedBack(t *testing.T) {
	inv.Covers(t, "INV-T2")
	w := newWorld(t, brokerA, brokerB, brokerC, brokerD)
	topic := w.topic("t")
	seg := w.sealedOn(topic, brokerA, brokerB, brokerC)
	w.evict(topic, seg)
	w.whole(false, brokerA, brokerB, brokerC)
	w.set(brokerC, func(b *root.Broker) { b.State = root.BrokerDecommissioning })
	if on := w.steps(seg.ID); len(on) != 3 {
		t.Fatalf("copies of holders that are there went: %v are left", on)
	}
	w.unseen = storage.ErrCorrupt
	w.absent[brokerC] = time.Hour
	if cmd := w.step(w.coordinator(), seg.ID); len(w.segment(seg.ID).Replicas) != 3 {
		t.Fatalf("nobody has seen the object, and it does %+v", cmd)
	}
	w.unseen = nil
	if on := w.steps(seg.ID); len(on) != 2 {
		t.Fatalf("the copy of a broker that is gone is still on record: %v", on)
	}
	w.replicationFactor(4)
	if cmd := w.step(w.coordinator(), seg.ID); cmd != nil {
		t.Fatalf("it is healed back: %+v", cmd)
	}
}

// TestCopyWithoutAPlaceToGoStays: with nobody to take another copy, the one of a broker that leaves is kept; a short absence is no reason at all.
func TestCopyWithoutAPlaceToGoStays(t *testing.T) {
	inv.Covers(t, "INV-R1", "INV-R5")
	w := newWorld(t, brokerA, brokerB, brokerC)
	c := w.coordinator()
	seg := w.sealedOn(w.topic("t"), brokerA, brokerB, brokerC)
	w.set(brokerC, func(b *root.Broker) { b.State = root.BrokerDecommissioning })
	if cmd := w.step(c, seg.ID); cmd != nil {
		t.Fatalf("it does %+v", cmd)
	}
	w = newWorld(t, brokerA, brokerB, brokerC, brokerD)
	c = w.coordinator()
	seg = w.sealedOn(w.topic("t"), brokerA, brokerB, brokerC)
	w.absent[brokerC] = goneFor - time.Second
	if cmd := w.step(c, seg.ID); cmd != nil {
		t.Fatalf("a broker was away for less than %v, and it does %+v", goneFor, cmd)
	}
}

// TestTargetThatLeavesIsGivenUp: a copy that will never come is taken off the record, and made elsewhere.
func TestTargetThatLeavesIsGivenUp(t *testing.T) {
	w := newWorld(t, brokerA, brokerB, brokerC, brokerD, 0xe5)
	c := w.coordinator()
	seg := w.sealedOn(w.topic("t"), brokerA, brokerB, brokerC)
	w.absent[brokerC] = goneFor + time.Second
	target := w.step(c, seg.ID).Broker
	w.absent[target] = goneFor + time.Second
	if cmd := w.step(c, seg.ID); cmd.Change != metadata.ReplicaDrop || cmd.Broker != target {
		t.Fatalf("%+v", cmd)
	}
	if cmd := w.step(c, seg.ID); cmd.Change != metadata.ReplicaIncoming || cmd.Broker == target {
		t.Fatalf("%+v", cmd)
	}
}

// TestOnlyARecordCondemnsACopy: what lies here goes if its record names other brokers. If no record speaks of it, it stays, whatever else is known.
func TestOnlyARecordCondemnsACopy(t *testing.T) {
	inv.Covers(t, "INV-R8")
	w := newWorld(t, brokerA, brokerB, brokerC, brokerD)
	c := w.coordinator()
	topic := w.topic("t")
	elsewhere := w.sealedOn(topic, brokerB, brokerC, brokerD)
	here := w.sealedOn(topic, brokerA, brokerB, brokerC)
	open := w.open(topic, 2, brokerB, brokerC, brokerD)
	later, stranger := elsewhere.ID, elsewhere.ID
	later.Seq = 9                // of a topic that is known, but ahead of what this broker has heard
	stranger.Range.Topic[15] = 1 // of a topic that it has never heard of
	w.listed = []storage.SegmentID{elsewhere.ID, here.ID, open.ID, later, stranger}
	w.live = []storage.SegmentID{stranger, later, open.ID}
	c.upkeep.Heal(t.Context())
	c.upkeep.Finish(t.Context())
	a := w.brokers[brokerA]
	if !slices.Equal(a.dropped, []storage.SegmentID{elsewhere.ID}) || len(a.sealed) > 0 || a.fenced > 0 {
		t.Errorf("dropped %v, sealed %v, fenced %d; want only %v dropped", a.dropped, a.sealed, a.fenced, elsewhere.ID)
	}
	if len(w.healed) > 0 {
		t.Errorf("healed %v, all of which was there", w.healed)
	}
	c.Damaged(here.ID)
	c.upkeep.Heal(t.Context())
	if !slices.Equal(w.healed, []storage.SegmentID{here.ID}) {
		t.Errorf("healed %v; one copy was damaged", w.healed)
	}
}

// TestFailedHealIsTriedAgain: a rotten copy that nobody could heal is looked at again with the next round, and one of a segment that retention has deleted never is.
func TestFailedHealIsTriedAgain(t *testing.T) {
	inv.Covers(t, "INV-R14")
	w := newWorld(t, brokerA, brokerB, brokerC)
	c := w.coordinator()
	topic := w.topic("t")
	old, seg := w.sealedOn(topic, brokerA, brokerB, brokerC), w.sealedOn(topic, brokerA, brokerB, brokerC)
	w.must(&metadata.AdvanceStart{TopicName: "t", Topic: topic.UID, Range: old.ID.Range, Start: old.End.Next(), Time: 9})
	w.listed = []storage.SegmentID{seg.ID}
	c.Damaged(seg.ID)
	w.healErr = errors.New("no copy is intact")
	c.upkeep.Heal(t.Context())
	w.healErr = nil
	c.upkeep.Heal(t.Context())
	c.upkeep.Heal(t.Context()) // finds nothing more to do
	if !slices.Equal(w.healed, []storage.SegmentID{seg.ID}) {
		t.Errorf("healed %v, want %v once", w.healed, seg.ID)
	}
}

// TestCopyOnItsWayIsNotRemoved: what is recorded as coming here is not what a record gives to others.
func TestCopyOnItsWayIsNotRemoved(t *testing.T) {
	inv.Covers(t, "INV-R14")
	w := newWorld(t, brokerA, brokerB, brokerC, brokerD)
	c := w.coordinator()
	seg := w.sealedOn(w.topic("t"), brokerB, brokerC, brokerD)
	w.set(brokerD, func(b *root.Broker) { b.State = root.BrokerDecommissioning })
	w.step(c, seg.ID) // to A
	w.listed = []storage.SegmentID{seg.ID}
	w.healErr = errors.New("interrupted")
	c.upkeep.Heal(t.Context())
	if len(w.brokers[brokerA].dropped) > 0 {
		t.Error("it was removed")
	}
}

// TestCopyThatIsHereIsConfirmed: a copy that was to come and lies here already (its confirmation was lost, or an earlier one was never removed) is proved and recorded, not
// taken for done.
func TestCopyThatIsHereIsConfirmed(t *testing.T) {
	inv.Covers(t, "INV-R14")
	w := newWorld(t, brokerA, brokerB, brokerC, brokerD)
	c := w.coordinator()
	seg := w.sealedOn(w.topic("t"), brokerB, brokerC, brokerD)
	w.set(brokerD, func(b *root.Broker) { b.State = root.BrokerDecommissioning })
	w.step(c, seg.ID) // to A
	w.listed = []storage.SegmentID{seg.ID}
	c.upkeep.Heal(t.Context())
	if s := w.segment(seg.ID); !slices.Contains(s.Replicas, brokerA) || len(w.healed) != 1 {
		t.Errorf("replicas %v, proved %v", s.Replicas, w.healed)
	}
}

// flap has broker C come and go, each for as long, for ten minutes, and counts how often the range's set is found wanting.
func flap(w *world, c *Coordinator, r *metadata.Range, every time.Duration) (rolls int) {
	for i := range int(10 * time.Minute / every) {
		w.do(func() { w.absent[brokerC] = time.Duration(i % 2) })
		for range int(every / time.Second) {
			after(time.Second)
			c.history.note(c.deps.Brokers(), c.deps.Now())
			if why := c.due(r, c.known()); why == replication.ReasonUnderReplicated {
				rolls++
			}
		}
	}
	return rolls
}

// TestFlappingBrokerMovesNothing: a set that is too small is rolled once enough brokers have been there for a while, not each time that one shows up, and not
// again within ten minutes.
func TestFlappingBrokerMovesNothing(t *testing.T) {
	inv.Covers(t, "INV-M8")
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.coordinator()
		topic := w.topic("t")
		w.open(topic, 2, brokerA, brokerB)
		r := w.now(topic.UID).Owners()[0]
		if n := flap(w, c, r, 20*time.Second); n != 0 {
			t.Errorf("rolled %d times for a broker that comes for 20 s at a time", n)
		}
		if n := flap(w, c, r, 90*time.Second); n != 1 {
			t.Errorf("rolled %d times in ten minutes for a broker that comes for 90 s at a time", n)
		}
		w.do(func() { w.absent[brokerC] = 0 })
		rolled := time.Now()
		for c.due(r, c.known()) == "" {
			after(time.Second)
			c.history.note(c.deps.Brokers(), c.deps.Now())
			if time.Since(rolled) > 20*time.Minute {
				t.Fatal("the set stays too small although the broker is back for good")
			}
		}
	})
}

// TestActivatedBrokerIsUsedAtOnce: that is an operator's order, too. Sets that a drain has left too small are rolled when it ends, each time.
func TestActivatedBrokerIsUsedAtOnce(t *testing.T) {
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.coordinator()
		topic := w.topic("t")
		w.open(topic, 2, brokerA, brokerB)
		r := w.now(topic.UID).Owners()[0]
		state := func(s root.BrokerState) {
			w.set(brokerC, func(b *root.Broker) { b.State = s })
			after(time.Second)
			c.history.note(c.deps.Brokers(), c.deps.Now())
		}
		for range 3 {
			state(root.BrokerDraining)
			if why := c.due(r, c.known()); why != "" {
				t.Fatalf("there is no third broker to take it, and the range is rolled: %s", why)
			}
			state(root.BrokerActive)
			if why := c.due(r, c.known()); why != replication.ReasonUnderReplicated {
				t.Fatalf("the broker is back by order, and the set stays too small: %q", why)
			}
		}
		if why := c.due(r, c.known()); why != "" {
			t.Errorf("rolled again: %s", why)
		}
	})
}

// TestPolicyChangeRollsAtOnce: that is an order, not a broker that comes and goes.
func TestPolicyChangeRollsAtOnce(t *testing.T) {
	inv.Covers(t, "INV-D11")
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		w.state.Policy.ReplicationFactor = 1
		c := w.coordinator()
		topic := w.topic("t")
		seg := w.open(topic, 1, brokerA)
		w.replicationFactor(3)
		after(time.Second)
		c.history.note(c.deps.Brokers(), c.deps.Now())
		r := w.now(topic.UID).Owners()[0]
		if why := c.due(r, c.known()); why != replication.ReasonUnderReplicated {
			t.Fatalf("wanting %q", why)
		}
		// The pass counts by what is recorded with the segment, not by the policy of now: one vote of one is enough.
		if err := c.pass(t.Context(), seg.ID, replication.ReasonUnderReplicated); err != nil {
			t.Fatal(err)
		}
		if next := w.now(topic.UID).Owners()[0].Open; next == nil || next.N() != 3 || next.Quorum != 2 {
			t.Fatalf("the next segment is %+v", next)
		}
	})
}

// TestRun: the loops find by themselves that a primary has restarted, that its range is blocked, and that it is not any more; they end when told.
func TestRun(t *testing.T) {
	inv.Covers(t, "INV-S16", "INV-S11")
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := New(Config{Self: brokerA, Boot: 1}, w.deps())
		seg := w.open(w.topic("t"), 2, brokerB, brokerA, brokerC)
		w.do(func() { w.brokers[brokerB].serves = true })
		ctx, cancel := context.WithCancel(context.WithoutCancel(t.Context()))
		defer cancel()
		done := make(chan error, 1)
		go func() { done <- c.Run(ctx) }()
		after(10 * time.Second)
		if w.segment(seg.ID).State != metadata.SegmentOpen || w.fences() > 0 || !c.Settled() {
			t.Fatal("all is well, and the segment is not left alone")
		}
		w.do(func() { w.brokers[brokerB].away, w.brokers[brokerC].away = true, true })
		w.set(brokerB, func(b *root.Broker) { b.Boot = 2 })
		after(3 * time.Minute)
		if len(c.AllBlocked()) != 1 {
			t.Errorf("blocked: %v", c.AllBlocked())
		}
		w.do(func() { w.brokers[brokerB].away, w.brokers[brokerC].away = false, false })
		after(3 * time.Second)
		if w.segment(seg.ID).State != metadata.SegmentSealed || len(c.AllBlocked()) > 0 {
			t.Errorf("the segment is %v; blocked: %v", w.segment(seg.ID).State, c.AllBlocked())
		}
		cancel()
		synctest.Wait()
		select {
		case err := <-done:
			if err != nil {
				t.Error(err)
			}
		default:
			t.Error("Run goes on")
		}
	})
}

// TestOldRecordCondemnsNothing: a broker that has applied less than it once acted on (it restarted, and the metadata's leader is far) deletes no copy by what it
// sees: only the record as it is now condemns.
func TestOldRecordCondemnsNothing(t *testing.T) {
	inv.Covers(t, "INV-R1", "INV-R5")
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC, brokerD)
		w.self = brokerD
		c := w.coordinator()
		topic := w.topic("t")
		seg := w.sealedOn(topic, brokerA, brokerB, brokerC)
		old := w.view()
		step := func(version uint64, change metadata.ReplicaChange, b storage.BrokerID) {
			w.must(&metadata.UpdateReplicas{TopicName: "t", Topic: topic.UID, Segment: seg.ID, ExpectVersion: version, Change: change, Broker: b, Boot: 1})
		}
		step(0, metadata.ReplicaIncoming, brokerD)
		step(1, metadata.ReplicaConfirm, brokerD)
		w.listed = []storage.SegmentID{seg.ID}
		dropped := func() int {
			w.mu.Lock()
			defer w.mu.Unlock()
			return len(w.brokers[brokerD].dropped)
		}
		w.do(func() { w.old = old })
		c.upkeep.Heal(t.Context())
		w.do(func() { w.noRead = storage.ErrUnavailable })
		c.upkeep.Heal(t.Context())
		if dropped() != 0 {
			t.Fatal("a copy that counts was deleted by an old record")
		}
		step(2, metadata.ReplicaDrop, brokerD)
		w.do(func() { w.old = nil })
		c.upkeep.Heal(t.Context())
		if dropped() != 0 {
			t.Fatal("a copy was deleted although the record could not be read")
		}
		w.do(func() { w.noRead = nil })
		c.upkeep.Heal(t.Context())
		if dropped() != 1 {
			t.Error("a copy that is recorded elsewhere stays")
		}
	})
}

// TestShortageIsTold: what has too few copies is counted, with its bytes, and what of it is being made; a copy on a broker that is away is none.
func TestShortageIsTold(t *testing.T) {
	w := newWorld(t, brokerA, brokerB, brokerC, brokerD)
	c := w.coordinator()
	topic := w.topic("t")
	first := w.sealedOn(topic, brokerA, brokerB, brokerC)
	second := w.sealedOn(topic, brokerA, brokerB)
	w.open(topic, 2, brokerB, brokerD)
	if s, want := c.Shortage(false), (Shortage{Segments: 1, Missing: 1000, Open: 1}); s != want {
		t.Errorf("%+v, want %+v", s, want)
	}
	w.step(c, second.ID)
	w.do(func() { w.absent[brokerC], w.absent[brokerA] = time.Second, time.Second })
	if s, want := c.Shortage(true), (Shortage{Segments: 2, Missing: 4000, Coming: 1, ComingBytes: 1000, Open: 1}); s != want {
		t.Errorf("%+v, want %+v", s, want)
	}
	w.do(func() { clear(w.absent) })
	w.steps(first.ID)
	w.steps(second.ID)
	if s, want := c.Shortage(false), (Shortage{Open: 1}); s != want {
		t.Errorf("%+v, want %+v", s, want)
	}
}

func TestThinSegmentIsRepairedBeforeTheBacklog(t *testing.T) {
	inv.Covers(t, "INV-R17")
	w := newWorld(t, brokerA, brokerB, brokerC)
	topic := w.topic("t")
	seg := *w.sealedOn(topic, brokerA, brokerB)
	c := w.coordinator()
	for _, seg.Thin = range []bool{false, true} {
		if cmd := c.copyStep(topic, &seg, w.candidates(), incomingMost); (cmd != nil) != seg.Thin {
			t.Errorf("thin %v: %+v", seg.Thin, cmd)
		}
	}
}
