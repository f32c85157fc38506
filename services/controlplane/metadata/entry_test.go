package metadata

import (
	"bytes"
	"math"
	"testing"

	"github.com/malachilog/malachi/storage"
)

// Retries for recent segments succeed. Older ones get a conflict and the stored segment.
func TestDelayedDuplicatesHaveNoEffect(t *testing.T) {
	rememberedSeals := uint32(rulesOf(storage.FirstLevel).rememberedSeals)
	n := 5 * rememberedSeals
	m := newMachine(t)
	must(t, m, create("orders", 1))
	next := func(seq uint32) *OpenSegment {
		o := open("orders", 1, seq, storage.Offset(seq), 0)
		o.Nonce = Nonce{1, byte(seq)}
		return o
	}
	sealing := func(seq uint32) *SealSegment {
		c := seal("orders", 1, seq, storage.End(seq+1), 0)
		c.Nonce, c.Next = Nonce{2, byte(seq)}, next(seq+1)
		return c
	}
	must(t, m, next(0))
	for seq := range n {
		must(t, m, sealing(seq))
		for late := range seq + 1 {
			want, age := OutcomeOK, seq-late
			if age >= rememberedSeals && segmentOf(m, late).Details().SealNonce.IsZero() {
				want = OutcomeConflict
			} else if age >= 2*rememberedSeals {
				t.Fatalf("after %d more the nonce of segment %d is still there", age, late)
			}
			r := refused(t, m, sealing(late), want)
			if r.Already != (want == OutcomeOK) || r.Segment == nil || r.Segment.End != storage.End(late+1) ||
				(r.Next != nil) != r.Already {
				t.Fatalf("after %d more, the seal of %d again: %+v", age, late, r)
			}
			if r := refused(t, m, next(late), want); r.Already != (want == OutcomeOK) {
				t.Fatalf("after %d more, the opening of %d again: %+v", age, late, r)
			}
		}
	}
	none := sealing(0)
	none.Nonce = Nonce{}
	refused(t, m, none, OutcomeConflict) // a cleared nonce matches nothing
	first := next(0)
	first.Nonce = Nonce{}
	refused(t, m, first, OutcomeInvalid)
}

func TestSegmentUpdatesDoNotModifyOldViews(t *testing.T) {
	m := sealedTopic(t, 2)
	id := segmentOf(m, 0).ID
	for _, cmd := range []Command{
		change(id, 0, ReplicaIncoming, brokerB), change(id, 1, ReplicaIncoming, brokerC),
		change(id, 2, ReplicaConfirm, brokerB),
		&ResolveSegment{
			TopicName: "orders", Topic: uid(1), Segment: id, ExpectVersion: 3, Nonce: nonce(90), LostFrom: 5,
			DataBytes: 5, Digest: 6, Time: 7,
		},
		raise(0, 0), raise(1, 0), mark(segmentOf(m, 1), 1),
		&AdvanceStart{TopicName: "orders", Topic: uid(1), Range: id.Range, Start: 10, Time: 9},
	} {
		view, was := m.View(), snapshot(t, m)
		must(t, m, cmd)
		var is bytes.Buffer
		if err := view.WriteSnapshot(&is); err != nil || !bytes.Equal(is.Bytes(), was) {
			t.Fatalf("%T changed an older view (%v)", cmd, err)
		}
		if bytes.Equal(snapshot(t, m), was) {
			t.Fatalf("%T changed nothing", cmd)
		}
	}
}

func TestReplicaVersionNeverWraps(t *testing.T) {
	m := sealedTopic(t, 1)
	s := segmentOf(m, 0)
	s.ReplicaVersion = math.MaxUint32
	refused(t, m, change(s.ID, math.MaxUint32, ReplicaIncoming, brokerB), OutcomeLimit)
}

func TestInternerIsBounded(t *testing.T) {
	c := newInterner()
	for i := range uint64(3 * maxInterned) {
		set := internReplicas(c, []uint64{i + 1, 7})
		if len(set) != 2 || set[0] != storage.BrokerID(i+1) || set[1] != 7 || len(c.sets) > maxInterned {
			t.Fatalf("set %d: %v of %d", i, set, len(c.sets))
		}
	}
	if a, b := internReplicas(c, []uint64{1, 2}),
		internReplicas(c, []uint64{2, 1}); a[0] != 1 || b[0] != 2 || &internReplicas(c, []uint64{1, 2})[0] != &a[0] {
		t.Error("a set was taken for another, or is not shared")
	}
}

func TestAbandonedSegmentsDoNotAccumulate(t *testing.T) {
	m := newMachine(t)
	must(t, m, create("orders", 1))
	forget := func(before uint32) *ForgetSegments {
		return &ForgetSegments{TopicName: "orders", Topic: uid(1), Range: rangeID(1, 0), BeforeSeq: before}
	}
	for seq := range uint32(3) {
		must(t, m, open("orders", 1, seq, 0, byte(10+2*seq)))
		must(t, m, seal("orders", 1, seq, 0, byte(11+2*seq)))
	}
	must(t, m, forget(3))
	if n := topicOf(t, m, 1).Segments(); n != 0 {
		t.Fatalf("%d entries stay", n)
	}
	refused(t, m, open("orders", 1, 1, 0, 12), OutcomeConflict) // its number is not used again
	if why, _ := m.View().ObsoleteReason(Name{Segment: storage.SegmentID{Range: rangeID(1, 0), Seq: 1}}); why == "" {
		t.Error("a replica would never be deleted")
	}
	must(t, m, open("orders", 1, 3, 0, 20))
	must(t, m, seal("orders", 1, 3, 10, 21))
	must(t, m, open("orders", 1, 4, 10, 22))
	must(t, m, seal("orders", 1, 4, 10, 23))
	refused(t, m, forget(5), OutcomeConflict) // one with records lies before it
	must(t, m, &AdvanceStart{TopicName: "orders", Topic: uid(1), Range: rangeID(1, 0), Start: 10, Time: 9})
	must(t, m, forget(5))
}
