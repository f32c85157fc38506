package repair

import (
	"context"
	"errors"
	"iter"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/controlplane/workqueue"
	"github.com/malachilog/malachi/services/segments/repair/upkeep"
	"github.com/malachilog/malachi/storage"
)

// step applies the segment's next replica change, if any.
func (w *world) step(c *Service, id storage.SegmentID) *metadata.UpdateReplicas {
	w.T.Helper()
	t := w.Topic(id.Range.Topic)
	cmd := c.planReplicaChange(t, t.Segment(id), c.brokersByID(), 0)
	if cmd == nil || (dropsReplica(t.Segment(id), cmd) && !c.verifyOtherReplicas(w.T.Context(), t.Segment(id), cmd)) {
		return nil
	}
	if _, err := w.UpdateReplicas(w.T.Context(), *cmd); err != nil {
		w.T.Fatal(err)
	}
	return cmd
}

func TestNewReplicaIsConfirmedBeforeOldIsDropped(t *testing.T) {
	inv.Covers(t, "INV-R1")
	leaves := map[string]func(w *world){
		"decommissioned": func(w *world) {
			w.UpdateBroker(brokerC, func(b *root.Broker) { b.State = root.BrokerDecommissioning })
		},
		"gone for long": func(w *world) { w.Absent[brokerC] = replaceAfter + time.Second },
		"removed": func(w *world) {
			w.State.Brokers = slices.DeleteFunc(w.State.Brokers, func(b root.Broker) bool { return b.ID == brokerC })
			w.State.Removed = []storage.BrokerID{brokerC}
		},
	}
	for name, leave := range leaves {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t, brokerA, brokerB, brokerC, brokerD)
			c := w.service()
			seg := w.AddSealed(w.AddTopic("t"), brokerA, brokerB, brokerC)
			w.SetIntact(true)
			if cmd := w.step(c, seg.ID); cmd != nil {
				t.Fatalf("nothing is wanting, and it does %+v", cmd)
			}
			leave(w)
			if got := c.CountBytesToCopy(); got != seg.DataBytes {
				t.Errorf("%d bytes are left to copy, want %d", got, seg.DataBytes)
			}
			w.step(c, seg.ID)
			if s := w.Segment(seg.ID); len(s.Replicas) != 3 ||
				!slices.Equal(s.Incoming(), []storage.BrokerID{brokerD}) {
				t.Fatalf("replicas %v, incoming %v", s.Replicas, s.Incoming())
			}
			if cmd := w.step(c, seg.ID); cmd != nil {
				t.Fatalf("the copy is not made yet, and it does %+v", cmd)
			}
			// The target confirms only a verified replica.
			w.Self = brokerD
			target := w.service()
			w.Do(func() { w.HealErr = storage.ErrCorrupt })
			target.Upkeep.Heal(t.Context(), watch.Changes{All: true})
			if s := w.Segment(seg.ID); slices.Contains(s.Replicas, brokerD) {
				t.Fatal("a copy that was not proved was confirmed")
			}
			if cmd := w.step(c, seg.ID); cmd != nil {
				t.Fatalf("the copy is not proved, and it does %+v", cmd)
			}
			w.Do(func() { w.HealErr = nil })
			target.Upkeep.Heal(t.Context(), watch.Changes{All: true})
			w.step(c, seg.ID)
			if s := w.Segment(seg.ID); !slices.Equal(s.Replicas, []storage.BrokerID{brokerA, brokerB, brokerD}) ||
				len(s.Incoming()) > 0 {
				t.Fatalf("replicas %v, incoming %v", s.Replicas, s.Incoming())
			}
			if cmd := w.step(c, seg.ID); cmd != nil {
				t.Fatalf("all is as wanted, and it does %+v", cmd)
			}
			if got := c.CountBytesToCopy(); got != 0 {
				t.Errorf("%d bytes are left to copy at the end", got)
			}
			want := []string{"incoming d4", "heal", "heal", "confirm d4", "drop c3"}
			if !slices.Equal(w.Commands, want) {
				t.Errorf("it was done %v, want %v", w.Commands, want)
			}
		})
	}
}

// steps runs a segment's repair to completion and returns its replicas.
func (w *world) steps(id storage.SegmentID) []storage.BrokerID {
	w.T.Helper()
	c := w.service()
	for range 50 {
		for _, b := range w.Segment(id).Incoming() {
			w.Self = b
			w.service().Upkeep.Heal(w.T.Context(), watch.Changes{All: true})
		}
		w.Self = brokerA
		if w.step(c, id) == nil {
			return w.Segment(id).Replicas
		}
	}
	w.T.Fatal("the replica set never settles")
	return nil
}

// A replica is dropped only after enough others were read and verified.
func TestSealedReplicasFollowPolicy(t *testing.T) {
	inv.Covers(t, "INV-R1", "INV-R5")
	w := newWorld(t, brokerA, brokerB, brokerC, brokerD)
	w.SetReplicationFactor(1)
	topic := w.AddTopic("t")
	w.SetIntact(true)
	one := w.AddOpen(topic, 1, brokerA)
	nonce, _ := w.NewNonce()
	seg := w.MustApply(&metadata.SealSegment{
		TopicName: "t", Topic: topic.UID, Segment: one.ID, Nonce: nonce, End: 10, DataBytes: 1000, Digest: 77,
		Holders: one.Replicas, Time: 3, Reason: metadata.SealSize,
	}).Segment
	if on := w.steps(seg.ID); len(on) != 1 {
		t.Fatalf("one copy is wanted, and there are %v", on)
	}
	w.SetReplicationFactor(3)
	all := w.steps(seg.ID)
	if len(all) != 3 {
		t.Fatalf("three copies are wanted, and there are %v", all)
	}
	w.SetReplicationFactor(2)
	w.SetIntact(false, all[1:]...)
	if on := w.steps(seg.ID); len(on) != 3 {
		t.Fatalf("only one copy is whole, and there are %v left", on)
	}
	w.Do(func() { w.Brokers[all[0]].Unreachable = true })
	w.SetIntact(true)
	w.SetReplicationFactor(1)
	for _, b := range all[1:] {
		w.SetIntact(false, b)
	}
	if on := w.steps(seg.ID); len(on) != 3 {
		t.Fatalf("the only whole copy is away, and there are %v left", on)
	}
	w.Do(func() { w.Brokers[all[0]].Unreachable = false })
	w.SetIntact(true)
	if on := w.steps(seg.ID); len(on) != 1 {
		t.Fatalf("one copy is wanted, and there are %v", on)
	}
}

// An offline broker's replica is dropped only by a broker that can see the object.
func TestEvictedSegmentIsNotReplicatedAgain(t *testing.T) {
	inv.Covers(t, "INV-T2")
	w := newWorld(t, brokerA, brokerB, brokerC, brokerD)
	topic := w.AddTopic("t")
	seg := w.AddSealed(topic, brokerA, brokerB, brokerC)
	w.Evict(topic, seg)
	w.SetIntact(false, brokerA, brokerB, brokerC)
	w.UpdateBroker(brokerC, func(b *root.Broker) { b.State = root.BrokerDecommissioning })
	if on := w.steps(seg.ID); len(on) != 3 {
		t.Fatalf("copies of holders that are there went: %v are left", on)
	}
	w.ObjectErr = storage.ErrCorrupt
	w.Absent[brokerC] = time.Hour
	if cmd := w.step(w.service(), seg.ID); len(w.Segment(seg.ID).Replicas) != 3 {
		t.Fatalf("the object is unverified, but got %+v", cmd)
	}
	w.ObjectErr = nil
	if on := w.steps(seg.ID); len(on) != 2 {
		t.Fatalf("the copy of a broker that is gone is still on record: %v", on)
	}
	w.SetReplicationFactor(4)
	if cmd := w.step(w.service(), seg.ID); cmd != nil {
		t.Fatalf("it is healed back: %+v", cmd)
	}
}

func TestReplicaIsKeptWithoutReplacementTarget(t *testing.T) {
	inv.Covers(t, "INV-R1", "INV-R5")
	w := newWorld(t, brokerA, brokerB, brokerC)
	c := w.service()
	seg := w.AddSealed(w.AddTopic("t"), brokerA, brokerB, brokerC)
	w.UpdateBroker(brokerC, func(b *root.Broker) { b.State = root.BrokerDecommissioning })
	if cmd := w.step(c, seg.ID); cmd != nil {
		t.Fatalf("it does %+v", cmd)
	}
	w = newWorld(t, brokerA, brokerB, brokerC, brokerD)
	c = w.service()
	seg = w.AddSealed(w.AddTopic("t"), brokerA, brokerB, brokerC)
	w.Absent[brokerC] = replaceAfter - time.Second
	if cmd := w.step(c, seg.ID); cmd != nil {
		t.Fatalf("a broker was away for less than %v, and it does %+v", replaceAfter, cmd)
	}
}

func TestDecommissioningTargetIsReplaced(t *testing.T) {
	w := newWorld(t, brokerA, brokerB, brokerC, brokerD, 0xe5)
	c := w.service()
	seg := w.AddSealed(w.AddTopic("t"), brokerA, brokerB, brokerC)
	w.Absent[brokerC] = replaceAfter + time.Second
	target := w.step(c, seg.ID).Broker
	w.Absent[target] = replaceAfter + time.Second
	if cmd := w.step(c, seg.ID); cmd.Change != metadata.ReplicaDrop || cmd.Broker != target {
		t.Fatalf("got %+v, want to drop the replica of %v", cmd, target)
	}
	if cmd := w.step(c, seg.ID); cmd.Change != metadata.ReplicaIncoming || cmd.Broker == target {
		t.Fatalf("got %+v, want a new replica on another broker than %v", cmd, target)
	}
}

// A replica of an unknown segment is kept.
func TestReplicaIsDeletedOnlyIfMetadataExcludesIt(t *testing.T) {
	inv.Covers(t, "INV-R8")
	w := newWorld(t, brokerA, brokerB, brokerC, brokerD)
	c := w.service()
	topic := w.AddTopic("t")
	elsewhere := w.AddSealed(topic, brokerB, brokerC, brokerD)
	here := w.AddSealed(topic, brokerA, brokerB, brokerC)
	open := w.AddOpen(topic, 2, brokerB, brokerC, brokerD)
	later, stranger := elsewhere.ID, elsewhere.ID
	later.Seq = 9                // not in this broker's metadata yet
	stranger.Range.Topic[15] = 1 // an unknown topic
	w.Listed = []storage.SegmentID{elsewhere.ID, here.ID, open.ID, later, stranger}
	w.LiveSegments = []storage.SegmentID{stranger, later, open.ID}
	c.Upkeep.Heal(t.Context(), watch.Changes{All: true})
	c.Upkeep.Finish(t.Context())
	a := w.Brokers[brokerA]
	if !slices.Equal(a.Dropped, []storage.SegmentID{elsewhere.ID}) || len(a.Sealed) > 0 || a.Fenced > 0 {
		t.Errorf("dropped %v, sealed %v, fenced %d; want only %v dropped", a.Dropped, a.Sealed, a.Fenced, elsewhere.ID)
	}
	if len(w.Healed) > 0 {
		t.Errorf("healed %v, all of which was there", w.Healed)
	}
	c.Upkeep.Damaged(here.ID)
	c.Upkeep.Heal(t.Context(), watch.Changes{All: true})
	if !slices.Equal(w.Healed, []storage.SegmentID{here.ID}) {
		t.Errorf("healed %v; one copy was damaged", w.Healed)
	}
}

func TestFailedHealIsRetriedUnlessExpired(t *testing.T) {
	inv.Covers(t, "INV-R14")
	w := newWorld(t, brokerA, brokerB, brokerC)
	c := w.service()
	topic := w.AddTopic("t")
	old, seg := w.AddSealed(topic, brokerA, brokerB, brokerC), w.AddSealed(topic, brokerA, brokerB, brokerC)
	w.MustApply(&metadata.AdvanceStart{
		TopicName: "t", Topic: topic.UID, Range: old.ID.Range, Start: old.End.Next(), Time: 9,
	})
	w.Listed = []storage.SegmentID{seg.ID}
	c.Upkeep.Damaged(seg.ID)
	w.HealErr = errors.New("no copy is intact")
	c.Upkeep.Heal(t.Context(), watch.Changes{All: true})
	w.HealErr = nil
	c.Upkeep.Heal(t.Context(), watch.Changes{All: true})
	c.Upkeep.Heal(t.Context(), watch.Changes{All: true}) // finds nothing more to do
	if !slices.Equal(w.Healed, []storage.SegmentID{seg.ID}) {
		t.Errorf("healed %v, want %v once", w.Healed, seg.ID)
	}
}

func TestIncomingReplicaOfAnExpiredSegmentIsCanceled(t *testing.T) {
	w := newWorld(t, brokerA, brokerB, brokerC, brokerD)
	c, topic := w.service(), w.AddTopic("t")
	seg := w.AddSealed(topic, brokerB, brokerC, brokerD)
	w.Absent[brokerD] = replaceAfter + time.Second
	w.step(c, seg.ID) // to A
	delete(w.Absent, brokerD)
	w.MustApply(&metadata.AdvanceStart{
		TopicName: "t", Topic: topic.UID, Range: seg.ID.Range, Start: seg.End.Next(), Time: 9,
	})
	if cmd := w.step(c, seg.ID); cmd == nil || len(w.Segment(seg.ID).Incoming()) > 0 {
		t.Errorf("after %+v, a replica that no broker builds is still incoming", cmd)
	}
}

func TestIncomingReplicaIsNotDeleted(t *testing.T) {
	inv.Covers(t, "INV-R14")
	w := newWorld(t, brokerA, brokerB, brokerC, brokerD)
	c := w.service()
	seg := w.AddSealed(w.AddTopic("t"), brokerB, brokerC, brokerD)
	w.UpdateBroker(brokerD, func(b *root.Broker) { b.State = root.BrokerDecommissioning })
	w.step(c, seg.ID) // to A
	w.Listed = []storage.SegmentID{seg.ID}
	w.HealErr = errors.New("interrupted")
	c.Upkeep.Heal(t.Context(), watch.Changes{All: true})
	if len(w.Brokers[brokerA].Dropped) > 0 {
		t.Error("it was removed")
	}
}

func TestExistingIncomingReplicaIsVerifiedAndConfirmed(t *testing.T) {
	inv.Covers(t, "INV-R14")
	w := newWorld(t, brokerA, brokerB, brokerC, brokerD)
	c := w.service()
	seg := w.AddSealed(w.AddTopic("t"), brokerB, brokerC, brokerD)
	w.UpdateBroker(brokerD, func(b *root.Broker) { b.State = root.BrokerDecommissioning })
	w.step(c, seg.ID) // to A
	w.Listed = []storage.SegmentID{seg.ID}
	c.Upkeep.Heal(t.Context(), watch.Changes{All: true})
	if s := w.Segment(seg.ID); !slices.Contains(s.Replicas, brokerA) || len(w.Healed) != 1 {
		t.Errorf("replicas %v, proved %v", s.Replicas, w.Healed)
	}
}

func TestStaleMetadataDeletesNoReplica(t *testing.T) {
	inv.Covers(t, "INV-R1", "INV-R5")
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC, brokerD)
		w.Self = brokerD
		c := w.service()
		topic := w.AddTopic("t")
		seg := w.AddSealed(topic, brokerA, brokerB, brokerC)
		old := w.View()
		step := func(version uint64, change metadata.ReplicaChange, b storage.BrokerID) {
			w.MustApply(&metadata.UpdateReplicas{
				TopicName: "t", Topic: topic.UID, Segment: seg.ID, ExpectVersion: version, Change: change, Broker: b,
				Boot: 1,
			})
		}
		step(0, metadata.ReplicaIncoming, brokerD)
		step(1, metadata.ReplicaConfirm, brokerD)
		w.Listed = []storage.SegmentID{seg.ID}
		dropped := func() int {
			w.Mu.Lock()
			defer w.Mu.Unlock()
			return len(w.Brokers[brokerD].Dropped)
		}
		w.Do(func() { w.StaleView = old })
		c.Upkeep.Heal(t.Context(), watch.Changes{All: true})
		w.Do(func() { w.ReadErr = storage.ErrUnavailable })
		c.Upkeep.Heal(t.Context(), watch.Changes{All: true})
		if dropped() != 0 {
			t.Fatal("a copy that counts was deleted by an old record")
		}
		step(2, metadata.ReplicaDrop, brokerD)
		w.Do(func() { w.StaleView = nil })
		c.Upkeep.Heal(t.Context(), watch.Changes{All: true})
		if dropped() != 0 {
			t.Fatal("a copy was deleted although the record could not be read")
		}
		w.Do(func() { w.ReadErr = nil })
		c.Upkeep.Heal(t.Context(), watch.Changes{All: true})
		if dropped() != 1 {
			t.Error("a copy that is recorded elsewhere stays")
		}
	})
}

// laggingCache has missed a change of the replication factor from 1 to 3. It catches up with the
// linearizable read that missed names.
type laggingCache struct {
	ControlPlane
	missed                 string
	stateErr               error
	stateReads, topicReads int
}

func (c *laggingCache) ReadState(ctx context.Context) (*root.State, error) {
	c.stateReads++
	if c.stateErr != nil {
		return nil, c.stateErr
	}
	return c.ControlPlane.ReadState(ctx)
}

func (c *laggingCache) ReadTopic(ctx context.Context, name string) (*metadata.Topic, error) {
	c.topicReads++
	return c.ControlPlane.ReadTopic(ctx, name)
}

func (c *laggingCache) CachedPolicyOf(t *metadata.Topic) (root.Policy, bool) {
	policy, resolved := c.ControlPlane.CachedPolicyOf(t)
	if (c.missed == "state" && c.stateReads == 0) || (c.missed == "topic" && c.topicReads == 0) {
		policy.ReplicationFactor = 1
	}
	return policy, resolved
}

func TestStalePolicyDropsNoReplica(t *testing.T) {
	inv.Covers(t, "INV-C15")
	for name, c := range map[string]struct {
		factor                           int
		missed                           string
		stateErr, topicErr               error
		replicas, stateReads, topicReads int
	}{
		"nothing to drop":  {factor: 3, replicas: 3},
		"lowered factor":   {factor: 2, replicas: 2, stateReads: 1, topicReads: 1},
		"missed raise":     {factor: 3, missed: "state", replicas: 3, stateReads: 1, topicReads: 1},
		"missed binding":   {factor: 3, missed: "topic", replicas: 3, stateReads: 1, topicReads: 1},
		"unreadable state": {factor: 1, stateErr: storage.ErrUnavailable, replicas: 3, stateReads: 1},
		"unreadable topic": {factor: 1, topicErr: storage.ErrUnavailable, replicas: 3, stateReads: 1, topicReads: 1},
	} {
		w := newWorld(t, brokerA, brokerB, brokerC)
		topic := w.AddTopic("t")
		first, second := w.AddSealed(topic, brokerA, brokerB, brokerC), w.AddSealed(topic, brokerA, brokerB, brokerC)
		w.SetIntact(true)
		w.SetReplicationFactor(c.factor)
		w.ReadErr = c.topicErr
		s, cache := w.service(), &laggingCache{ControlPlane: w, missed: c.missed, stateErr: c.stateErr}
		s.deps.ControlPlane = cache
		s.dropReplicas(t.Context(), s.listTopics(true))
		if a, b := w.Segment(first.ID).N(), w.Segment(second.ID).N(); a != c.replicas || b != c.replicas {
			t.Errorf("%s: the segments have %d and %d replicas, want %d", name, a, b, c.replicas)
		}
		if cache.stateReads != c.stateReads || cache.topicReads != c.topicReads {
			t.Errorf("%s: %d reads of the state and %d of the topic, want %d and %d",
				name, cache.stateReads, cache.topicReads, c.stateReads, c.topicReads)
		}
	}
}

func TestUnderReplicationIsReported(t *testing.T) {
	w := newWorld(t, brokerA, brokerB, brokerC, brokerD)
	c := w.service()
	topic := w.AddTopic("t")
	first := w.AddSealed(topic, brokerA, brokerB, brokerC)
	second := w.AddSealed(topic, brokerA, brokerB)
	w.AddOpen(topic, 2, brokerB, brokerD)
	if s, want := c.CountUnderReplicated(false), (UnderReplication{Segments: 1, Missing: 1000, Open: 1}); s != want {
		t.Errorf("%+v, want %+v", s, want)
	}
	w.step(c, second.ID)
	w.Do(func() { w.Absent[brokerC], w.Absent[brokerA] = time.Second, time.Second })
	if s, want := c.CountUnderReplicated(true),
		(UnderReplication{Segments: 2, Missing: 4000, Incoming: 1, IncomingBytes: 1000, Open: 1}); s != want {
		t.Errorf("%+v, want %+v", s, want)
	}
	w.Do(func() { clear(w.Absent) })
	w.steps(first.ID)
	w.steps(second.ID)
	if s, want := c.CountUnderReplicated(false), (UnderReplication{Open: 1}); s != want {
		t.Errorf("%+v, want %+v", s, want)
	}
}

func TestThinSegmentIsRepairedBeforeTheBacklog(t *testing.T) {
	inv.Covers(t, "INV-R17")
	w := newWorld(t, brokerA, brokerB, brokerC)
	topic := w.AddTopic("t")
	seg := *w.AddSealed(topic, brokerA, brokerB)
	c := w.service()
	for _, age := range []time.Duration{0, 2 * retryWindow} {
		seg.SealTime = storage.Time(time.Now().Add(-age).UnixNano())
		for _, seg.BelowQuorum = range []bool{false, true} {
			cmd := c.planReplicaChange(topic, &seg, c.brokersByID(), maxIncoming)
			if (cmd != nil) != (seg.BelowQuorum && age == 0) {
				t.Errorf("thin %v, sealed %v ago: %+v", seg.BelowQuorum, age, cmd)
			}
		}
	}
}

// The replica set is complete, but too few of its brokers work to confirm a producer's retry.
func TestThinSegmentGetsReplicaInPlaceOfUnhealthyOne(t *testing.T) {
	inv.Covers(t, "INV-R17")
	for _, offline := range []bool{false, true} {
		w := newWorld(t, brokerA, brokerB, brokerC)
		w.SetReplicationFactor(2)
		c := w.service()
		topic := w.AddTopic("t")
		seg := w.AddOpen(topic, 2, brokerA, brokerB)
		nonce, _ := w.NewNonce()
		w.MustApply(&metadata.SealSegment{
			TopicName: topic.Name, Topic: topic.UID, Segment: seg.ID, Nonce: nonce, End: storage.EndAfter(seg.Base, 10),
			DataBytes: 1000, Digest: 77, Holders: []storage.BrokerID{brokerA}, Reason: metadata.SealNoQuorum,
			Time: storage.Time(time.Now().UnixNano()),
		})
		if offline {
			w.Absent[brokerB] = time.Minute
		} else {
			w.Brokers[brokerB].Degraded = true
		}
		if got := w.steps(seg.ID); len(got) != 3 {
			t.Errorf("offline %v: replicas %v, want one on the spare broker too", offline, got)
		}
		w.Absent[brokerB], w.Brokers[brokerB].Degraded = 0, false
		w.SetIntact(true)
		if cmd := w.step(c, seg.ID); cmd == nil || cmd.Change != metadata.ReplicaDrop {
			t.Errorf("offline %v: planned %+v after the recovery, want a drop", offline, cmd)
		}
	}
}

func TestRepairDoesNotWaitForADegradedBroker(t *testing.T) {
	inv.Covers(t, "INV-R17")
	w := newWorld(t, brokerA, brokerB, brokerC, brokerD, brokerE)
	c := w.service()
	seg := w.AddSealed(w.AddTopic("t"), brokerA, brokerB, brokerC)
	w.SetIntact(true)
	w.Absent[brokerC] = replaceAfter + time.Second
	w.Brokers[w.step(c, seg.ID).Broker].Degraded = true
	w.step(c, seg.ID)
	incoming := w.Segment(seg.ID).Incoming()
	if len(incoming) != 2 {
		t.Fatalf("the incoming replicas are %v, want a second one", incoming)
	}
	if cmd := w.step(c, seg.ID); cmd != nil {
		t.Fatalf("planned %+v while both replicas are being built", cmd)
	}
	w.Self = incoming[1]
	w.service().Upkeep.Heal(t.Context(), watch.Changes{All: true})
	w.step(c, seg.ID)
	w.step(c, seg.ID)
	if s := w.Segment(seg.ID); len(s.Incoming()) > 0 ||
		!slices.Equal(s.Replicas, []storage.BrokerID{brokerA, brokerB, incoming[1]}) {
		t.Errorf("replicas %v, incoming %v", s.Replicas, s.Incoming())
	}
}

// heldCommands holds replica changes until release is closed.
type heldCommands struct {
	ControlPlane
	arrived atomic.Int64
	release chan struct{}
}

func (h *heldCommands) UpdateReplicas(ctx context.Context, c metadata.UpdateReplicas) (*metadata.Segment, error) {
	h.arrived.Add(1)
	<-h.release
	return h.ControlPlane.UpdateReplicas(ctx, c)
}

func TestOneScanChangesManySmallSegmentsConcurrently(t *testing.T) {
	const segments = 5 * maxLargeIncoming
	for factor, scan := range map[int]func(*Service, context.Context, iter.Seq[*metadata.Topic]) bool{
		3: (*Service).addReplicas, 1: (*Service).dropReplicas,
	} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t, brokerA, brokerB, brokerC)
			topic := w.AddTopic("t")
			for range segments {
				w.AddSealed(w.Topic(topic.UID), brokerA, brokerB)
			}
			w.SetIntact(true)
			w.SetReplicationFactor(factor)
			s := w.service()
			held := &heldCommands{ControlPlane: w, release: make(chan struct{})}
			s.deps.ControlPlane = held
			go scan(s, t.Context(), s.listTopics(true))
			synctest.Wait()
			concurrent := held.arrived.Load()
			close(held.release)
			synctest.Wait()
			if all := held.arrived.Load(); concurrent != upkeep.PoolSize || all != segments {
				t.Errorf("replication factor %d: %d commands, %d of them at once", factor, all, concurrent)
			}
		})
	}
}

func TestSettledTopicIsPlannedOnlyAfterAChange(t *testing.T) {
	for name, change := range map[string]func(*world){
		"overdue broker": func(w *world) { w.Absent[brokerC] = replaceAfter + time.Second },
		"decommission": func(w *world) {
			w.UpdateBroker(brokerC, func(b *root.Broker) { b.State = root.BrokerDecommissioning })
		},
		"policy": func(w *world) { w.SetReplicationFactor(4); w.State.PolicyVersion++ },
	} {
		w := newWorld(t, brokerA, brokerB, brokerC, brokerD)
		w.AddSealed(w.AddTopic("t"), brokerA, brokerB, brokerC)
		s, counter := w.service(), &policyCounter{ControlPlane: w}
		s.deps.ControlPlane = counter
		queue := workqueue.NewQueue(w.Watch(), 0)
		for range 3 {
			if got := s.takeUnsettled(t.Context(), queue); len(got) > 0 || counter.reads != 1 {
				t.Fatalf("%v are unsettled, after %d visits", got, counter.reads)
			}
		}
		change(w)
		for range 3 { // as if each command was lost
			if got := s.takeUnsettled(t.Context(), queue); len(got) != 1 {
				t.Errorf("%s: %v are unsettled", name, got)
			}
		}
	}
}

func TestFailedReleaseIsForgottenOnceAllTopicsAreSettled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newWorld(t, brokerA).service()
		s.unreleased.Load().add(storage.SegmentID{Seq: 1})
		go s.repeatScan(t.Context(), planInterval, s.dropReplicas)
		<-time.After(planInterval)
		synctest.Wait()
		if s.unreleased.Load().count() > 0 {
			t.Error("the next repair would copy the segments that it could evict")
		}
	})
}

// policyCounter counts the segments that are planned.
type policyCounter struct {
	ControlPlane
	reads int
}

func (c *policyCounter) CachedPolicyOf(t *metadata.Topic) (root.Policy, bool) {
	c.reads++
	return c.ControlPlane.CachedPolicyOf(t)
}

func TestIncomingReplicasAreLimitedBySize(t *testing.T) {
	for size, want := range map[uint64]uint64{100: 1024, 1 << 20: 256, 1 << 30: 16} {
		if got := maxIncoming / weighIncoming(&metadata.Segment{DataBytes: size}); got != want {
			t.Errorf("%d incoming replicas of %d bytes, want %d", got, size, want)
		}
	}
}
