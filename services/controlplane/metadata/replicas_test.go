package metadata

import (
	"bytes"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

const brokerD storage.BrokerID = 0xdd

// sealedOnThree has one sealed segment of ten records on brokers A, B, C (rf 3), and returns its
// id.
func sealedOnThree(t *testing.T) (*Machine, storage.SegmentID) {
	t.Helper()
	m := newMachine(t)
	must(t, m, create("orders", 1))
	o := open("orders", 1, 0, 0, 10)
	o.Replicas, o.Quorum, o.ReplicationFactor = []storage.BrokerID{brokerA, brokerB, brokerC}, 2, 3
	must(t, m, o)
	s := seal("orders", 1, 0, 10, 11)
	s.Holders = []storage.BrokerID{brokerA, brokerC}
	must(t, m, s)
	return m, s.Segment
}

func change(id storage.SegmentID, version uint64, kind ReplicaChange, b storage.BrokerID) *UpdateReplicas {
	return &UpdateReplicas{
		TopicName: "orders", Topic: uid(1), Segment: id, ExpectVersion: version, Change: kind, Broker: b, Boot: 3,
	}
}

func TestReplicasMoveBetweenBrokers(t *testing.T) {
	inv.Covers(t, "INV-R1", "INV-R8")
	m, id := sealedOnThree(t)
	seg := func() *Segment { return topicOf(t, m, 1).Segment(id) }
	refused(t, m, change(id, 0, ReplicaDrop, brokerA), OutcomeConflict)    // two copies would stay
	refused(t, m, change(id, 0, ReplicaConfirm, brokerD), OutcomeConflict) // never incoming
	refused(t, m, change(id, 0, ReplicaIncoming, brokerA), OutcomeConflict)
	must(t, m, change(id, 0, ReplicaIncoming, brokerD))
	if s := seg(); len(s.Replicas) != 3 || !slices.Equal(s.Incoming(), []storage.BrokerID{brokerD}) ||
		s.ReplicaVersion != 1 {
		t.Fatalf("got %+v, want 3 replicas at version 1, with broker D incoming", s)
	}
	if r := must(t, m, change(id, 0, ReplicaIncoming, brokerD)); !r.Already {
		t.Fatal("the retry was taken for a new step")
	}
	refused(t, m, change(id, 1, ReplicaDrop, brokerA), OutcomeConflict) // incoming replicas do not count
	noBoot := change(id, 1, ReplicaConfirm, brokerD)
	noBoot.Boot = 0
	refused(t, m, noBoot, OutcomeInvalid)
	must(t, m, change(id, 1, ReplicaConfirm, brokerD))
	must(t, m, change(id, 2, ReplicaDrop, brokerA))
	s := seg()
	if !slices.Equal(s.Replicas, []storage.BrokerID{brokerB, brokerC, brokerD}) || s.Incoming() != nil ||
		s.ReplicaVersion != 3 || s.Digest != 30 {
		t.Fatalf("got %+v, want brokers B, C and D at version 3, with digest 30", s)
	}
	// Delayed duplicates.
	for _, late := range []*UpdateReplicas{
		change(id, 0, ReplicaIncoming, brokerD), change(id, 1, ReplicaConfirm, brokerD),
	} {
		refused(t, m, late, OutcomeConflict)
	}
	if r := must(t, m, change(id, 2, ReplicaDrop, brokerA)); !r.Already {
		t.Fatal("dropped twice")
	}
	// A delayed duplicate must not revive a dropped target, whose files may be deleted.
	must(t, m, change(id, 3, ReplicaIncoming, brokerA))
	must(t, m, change(id, 4, ReplicaDrop, brokerA))
	refused(t, m, change(id, 3, ReplicaIncoming, brokerA), OutcomeConflict)
	// Two brokers are removed. The last replica can never be dropped.
	for i, b := range []storage.BrokerID{brokerB, brokerC, brokerD} {
		c := change(id, uint64(5+i), ReplicaDrop, b)
		refused(t, m, c, OutcomeConflict)
		c.Gone = true
		if b == brokerD {
			refused(t, m, c, OutcomeConflict)
			continue
		}
		must(t, m, c)
	}
	must(t, m, open("orders", 1, 1, 10, 12))
	// It is open.
	refused(t, m, change(storage.SegmentID{Range: id.Range, Seq: 1}, 0, ReplicaIncoming, brokerD), OutcomeConflict)
	refused(t, m, change(storage.SegmentID{Range: id.Range, Seq: 7}, 0, ReplicaIncoming, brokerD), OutcomeNotFound)
	other := change(storage.SegmentID{Range: rangeID(2, 0)}, 0, ReplicaIncoming, brokerD)
	refused(t, m, other, OutcomeTopicMismatch)
}

// An evicted segment keeps its lower target until its object is discarded.
func TestWantedReplicasFollowCurrentPolicy(t *testing.T) {
	inv.Covers(t, "INV-R1", "INV-T2")
	m, id := sealedOnThree(t)
	seg := func() *Segment { return topicOf(t, m, 1).Segment(id) }
	drop := func(b storage.BrokerID, wanted int) *UpdateReplicas {
		c := change(id, uint64(seg().ReplicaVersion), ReplicaDrop, b)
		c.Wanted = wanted
		return c
	}
	refused(t, m, drop(brokerC, 17), OutcomeInvalid)
	refused(t, m, drop(brokerC, 3), OutcomeConflict)
	must(t, m, drop(brokerC, 2)) // lowered
	refused(t, m, drop(brokerB, 2), OutcomeConflict)
	if n := seg().WantedReplicas(5); n != 5 { // raised
		t.Errorf("the policy wants 5 copies, the segment %d", n)
	}
	must(t, m, &RaiseAttempt{TopicName: "orders", Topic: uid(1), Segment: id})
	must(t, m, mark(seg(), 1))
	must(t, m, &DropLocal{
		TopicName: "orders", Topic: uid(1), Segment: id, ExpectVersion: uint64(seg().ReplicaVersion), Wanted: 1,
	})
	if n := seg().WantedReplicas(3); n != 1 {
		t.Errorf("evicted to one copy, it wants %d", n)
	}
	must(t, m, drop(brokerB, 3))
	refused(t, m, drop(brokerA, 3), OutcomeConflict)
	must(t, m, &ForgetObject{TopicName: "orders", Topic: uid(1), Segment: id, Attempt: 1})
	if n := seg().WantedReplicas(3); n != 3 {
		t.Errorf("its object is given up, and it wants %d copies", n)
	}
}

func TestIncomingIsBounded(t *testing.T) {
	m, id := sealedOnThree(t)
	for i := range MaxReplicas - 3 {
		must(t, m, change(id, uint64(i), ReplicaIncoming, storage.BrokerID(1000+i)))
	}
	refused(t, m, change(id, MaxReplicas-3, ReplicaIncoming, 2000), OutcomeLimit)
}

func TestResolveRecordsALoss(t *testing.T) {
	inv.Covers(t, "INV-S4")
	m, id := sealedOnThree(t)
	resolve := func(version uint64, n byte, from storage.Offset) *ResolveSegment {
		return &ResolveSegment{
			TopicName: "orders", Topic: uid(1), Segment: id, ExpectVersion: version, Nonce: nonce(n), LostFrom: from,
			DataBytes: 700, Digest: 77, Time: 400,
		}
	}
	refused(t, m, resolve(0, 20, 10), OutcomeInvalid) // nothing of the segment
	refused(t, m, resolve(1, 20, 6), OutcomeConflict)
	must(t, m, resolve(0, 20, 6))
	if r := must(t, m, resolve(0, 20, 6)); !r.Already {
		t.Fatal("resolved twice")
	}
	s := topicOf(t, m, 1).Segment(id)
	if end, bytes, digest := s.Remaining(); end != 6 || bytes != 700 || digest != 77 || s.End != 10 || s.Digest != 30 {
		t.Fatalf("got %+v, want end 6, bytes 700, digest 77, End 10 and Digest 30", s)
	}
	refused(t, m, resolve(1, 21, 6), OutcomeInvalid) // a loss only grows
	must(t, m, resolve(1, 21, 0))                    // all of it
	refused(t, m, resolve(0, 20, 6), OutcomeConflict)
}

func TestLostRegionsAreValidatedAndOnlyGrow(t *testing.T) {
	inv.Covers(t, "INV-S4")
	m, id := sealedOnThree(t)
	place := func(pos int64, base storage.Offset) LostRegion {
		return LostRegion{Pos: pos, Bytes: 120, Base: base, Records: 2, Appended: 9}
	}
	resolve := func(version uint64, n byte, from storage.Offset, places ...LostRegion) *ResolveSegment {
		return &ResolveSegment{
			TopicName: "orders", Topic: uid(1), Segment: id, ExpectVersion: version, Nonce: nonce(n), LostFrom: from,
			DataBytes: 900, Digest: 77, Time: 400, Regions: places,
		}
	}
	a, b, c := place(100, 1), place(300, 4), place(500, 8)
	long, outside := place(850, 8), place(500, 9)
	for _, bad := range []*ResolveSegment{
		resolve(0, 20, 10), resolve(0, 20, 10, b, a), resolve(0, 20, 10, long), resolve(0, 20, 10, outside),
		resolve(0, 20, 10, a, a), resolve(0, 20, 10, LostRegion{}),
		resolve(0, 20, 11, a),
	} {
		refused(t, m, bad, OutcomeInvalid)
	}
	must(t, m, resolve(0, 20, 10, b))
	if s := topicOf(t, m, 1).Segment(id); s.Loss().From != 10 || len(s.Loss().Regions) != 1 || !s.HasData() ||
		s.LocalWanted != MaxReplicas {
		t.Fatalf("got %+v, %+v; want a segment with data, one lost region and a loss from offset 10", s, s.Loss())
	}
	refused(t, m, resolve(1, 21, 10, b), OutcomeInvalid)    // nothing new
	refused(t, m, resolve(1, 21, 10, a, c), OutcomeInvalid) // what is lost stays lost
	must(t, m, resolve(1, 21, 10, a, b))
	must(t, m, resolve(2, 22, 6, a, b))
	again := New(storage.CurrentLevel)
	if err := again.Restore(bytes.NewReader(snapshot(t, m))); err != nil ||
		len(topicOf(t, again, 1).Segment(id).Loss().Regions) != 2 {
		t.Errorf("a snapshot does not bring them back: %v", err)
	}
}

func TestOnlyOperatorCanSealWithoutLostReplicas(t *testing.T) {
	inv.Covers(t, "INV-S1", "INV-C5")
	m := newMachine(t)
	must(t, m, create("orders", 1))
	o := open("orders", 1, 0, 0, 10)
	o.Replicas, o.Quorum, o.ReplicationFactor = []storage.BrokerID{brokerA, brokerB, brokerC}, 2, 3
	must(t, m, o)
	s := seal("orders", 1, 0, 10, 11)
	s.DeclaredLost = []storage.BrokerID{brokerB, brokerC}
	refused(t, m, s, OutcomeInvalid) // its reason is the size
	s.Reason = SealOperator
	s.Holders, s.DeclaredLost = nil, []storage.BrokerID{brokerA, brokerB, brokerC}
	refused(t, m, s, OutcomeInvalid) // no replica has this end
	s.Holders, s.DeclaredLost = []storage.BrokerID{brokerA}, []storage.BrokerID{brokerA, brokerA}
	refused(t, m, s, OutcomeInvalid) // one broker is one vote
	s.DeclaredLost = []storage.BrokerID{brokerC}
	r := must(t, m, s)
	// Lost records may have been read, so their offsets are not reused.
	if end, _, _ := r.Segment.Remaining(); end != 10 || r.Segment.End != 10+1<<40 || r.Segment.LossKnown() {
		t.Fatalf("got %+v, want 10 records, followed by a jump for an unknown loss", r.Segment)
	}
	o = open("orders", 1, 1, 10, 12)
	refused(t, m, o, OutcomeConflict) // the next segment starts after the gap
	o.Base = 10 + 1<<40
	must(t, m, o)
}
