package metadata

import (
	"testing"

	"pgregory.net/rapid"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

// sealedTopic is a machine with one topic of n sealed segments of ten records each.
func sealedTopic(t *testing.T, n int) *Machine {
	t.Helper()
	m := newMachine(t)
	must(t, m, create("orders", 1))
	for i := range n {
		must(t, m, open("orders", 1, uint32(i), storage.Offset(10*i), byte(10+2*i)))
		must(t, m, seal("orders", 1, uint32(i), storage.End(10*(i+1)), byte(11+2*i)))
	}
	return m
}

func segmentOf(m *Machine, seq uint32) *Segment {
	t, _ := m.View().Topic("orders")
	return t.ranges[0].Segment(seq)
}

func raise(seq, expect uint32) *RaiseAttempt {
	return &RaiseAttempt{
		TopicName: "orders", Topic: uid(1), Segment: storage.SegmentID{Range: rangeID(1, 0), Seq: seq}, Expect: expect,
	}
}

func mark(s *Segment, attempt uint32) *MarkTiered {
	_, bytes, digest := s.Remaining()
	return &MarkTiered{
		TopicName: "orders", Topic: uid(1), Segment: s.ID, Attempt: attempt, DataBytes: bytes, Digest: digest,
		ObjectBytes: bytes + 99, Bucket: "dir:/b", Time: 500,
	}
}

// Only the latest attempt can be marked, and only with matching data.
func TestOneObjectPerSegment(t *testing.T) {
	inv.Covers(t, "INV-T1", "INV-T4", "INV-T13", "INV-T3")
	m := sealedTopic(t, 1)
	refused(t, m, mark(segmentOf(m, 0), 1), OutcomeConflict) // no upload was begun
	must(t, m, raise(0, 0))
	refused(t, m, raise(0, 0), OutcomeConflict) // the name is taken
	must(t, m, raise(0, 1))
	s := segmentOf(m, 0)
	refused(t, m, mark(s, 1), OutcomeConflict) // a deposed uploader
	other := mark(s, 2)
	other.Digest++
	refused(t, m, other, OutcomeConflict)
	other = mark(s, 2)
	other.DataBytes--
	refused(t, m, other, OutcomeConflict)
	must(t, m, mark(s, 2))
	if r := must(t, m, mark(s, 2)); !r.Already {
		t.Error("the same mark again made something new")
	}
	refused(t, m, mark(s, 3), OutcomeConflict)
	refused(t, m, raise(0, 2), OutcomeConflict)
	if o := segmentOf(m, 0).Object; o == nil || o.Attempt != 2 || o.Bytes != s.DataBytes+99 {
		t.Errorf("object %+v", o)
	}
}

// Conversely, discarding an object requires a local replica.
func TestEvictionRequiresObject(t *testing.T) {
	inv.Covers(t, "INV-T2")
	m := sealedTopic(t, 1)
	drop := func(wanted int) *DropLocal {
		return &DropLocal{
			TopicName: "orders", Topic: uid(1), Segment: segmentOf(m, 0).ID,
			ExpectVersion: uint64(segmentOf(m, 0).ReplicaVersion), Wanted: wanted,
		}
	}
	gone := func(b storage.BrokerID) *UpdateReplicas {
		s := segmentOf(m, 0)
		return &UpdateReplicas{
			TopicName: "orders", Topic: uid(1), Segment: s.ID, ExpectVersion: uint64(s.ReplicaVersion),
			Change: ReplicaDrop, Broker: b,
		}
	}
	forget := &ForgetObject{TopicName: "orders", Topic: uid(1), Segment: segmentOf(m, 0).ID, Attempt: 1}
	refused(t, m, drop(0), OutcomeConflict)
	must(t, m, raise(0, 0))
	refused(t, m, drop(0), OutcomeConflict)
	refused(t, m, forget, OutcomeConflict)
	must(t, m, mark(segmentOf(m, 0), 1))
	first := segmentOf(m, 0).Replicas[0]
	refused(t, m, gone(first), OutcomeConflict) // still wanted
	must(t, m, drop(0))
	for _, b := range segmentOf(m, 0).Replicas {
		must(t, m, gone(b))
	}
	refused(t, m, forget, OutcomeConflict) // the object is the only copy
	if s := segmentOf(m, 0); len(s.Replicas) != 0 || s.Object == nil {
		t.Errorf("got %+v, want no replicas and Object set", s)
	}
}

// The old name becomes obsolete, and the next upload uses a new one.
func TestBadObjectIsReplaced(t *testing.T) {
	inv.Covers(t, "INV-T3", "INV-T10")
	m := sealedTopic(t, 1)
	must(t, m, raise(0, 0))
	must(t, m, mark(segmentOf(m, 0), 1))
	must(t, m, &ForgetObject{TopicName: "orders", Topic: uid(1), Segment: segmentOf(m, 0).ID, Attempt: 1})
	refused(t, m, mark(segmentOf(m, 0), 1), OutcomeConflict)
	if why, _ := m.View().ObsoleteReason(Name{Segment: segmentOf(m, 0).ID, Attempt: 1}); why == "" {
		t.Error("the bad object's name is not marked for deletion")
	}
	next := segmentOf(m, 0).Attempt
	must(t, m, raise(0, next))
	must(t, m, mark(segmentOf(m, 0), next+1))
}

func TestRenewedObjectStaysValidUntilReplaced(t *testing.T) {
	inv.Covers(t, "INV-T3", "INV-T4")
	m := sealedTopic(t, 1)
	must(t, m, raise(0, 0))
	must(t, m, mark(segmentOf(m, 0), 1))
	must(t, m, &DropLocal{
		TopicName: "orders", Topic: uid(1), Segment: segmentOf(m, 0).ID,
		ExpectVersion: uint64(segmentOf(m, 0).ReplicaVersion), Wanted: 0,
	})
	for _, b := range segmentOf(m, 0).Replicas {
		s := segmentOf(m, 0)
		must(t, m, &UpdateReplicas{
			TopicName: "orders", Topic: uid(1), Segment: s.ID, ExpectVersion: uint64(s.ReplicaVersion),
			Change: ReplicaDrop, Broker: b,
		})
	}
	renew := func(expect uint32) *RaiseAttempt {
		c := raise(0, expect)
		c.Renew = true
		return c
	}
	refused(t, m, raise(0, 1), OutcomeConflict) // it has an object
	refused(t, m, renew(0), OutcomeConflict)
	must(t, m, renew(1))
	must(t, m, renew(2)) // the first one was overtaken
	alive := func(attempt uint32) bool {
		why, _ := m.View().ObsoleteReason(Name{Segment: segmentOf(m, 0).ID, Attempt: attempt})
		return why == ""
	}
	if s := segmentOf(m, 0); s.Object.Attempt != 1 || !alive(1) || alive(2) || !alive(3) {
		t.Errorf("got %+v, want attempt 1, with only attempt 2 dead", s.Object)
	}
	refused(t, m, mark(segmentOf(m, 0), 2), OutcomeConflict)
	if r := must(t, m, mark(segmentOf(m, 0), 1)); !r.Already { // a late copy of the first mark
		t.Error("the old object was recorded again")
	}
	must(t, m, mark(segmentOf(m, 0), 3))
	if s := segmentOf(m, 0); s.Object.Attempt != 3 || alive(1) || !alive(3) {
		t.Errorf("got %+v, want attempt 3 alive, and attempt 1 dead", s.Object)
	}
	refused(t, m, mark(segmentOf(m, 0), 4), OutcomeConflict)
}

func TestStartAdvancesOnlyToSealedSegmentEnds(t *testing.T) {
	inv.Covers(t, "INV-T5")
	m := sealedTopic(t, 3)
	must(t, m, open("orders", 1, 3, 30, 40))
	start := func(o storage.Offset) *AdvanceStart {
		return &AdvanceStart{TopicName: "orders", Topic: uid(1), Range: rangeID(1, 0), Start: o, Time: 700}
	}
	forget := func(seq uint32) *ForgetSegments {
		return &ForgetSegments{TopicName: "orders", Topic: uid(1), Range: rangeID(1, 0), BeforeSeq: seq}
	}
	for _, at := range []storage.Offset{5, 15, 31, 40} {
		refused(t, m, start(at), OutcomeConflict)
	}
	refused(t, m, forget(1), OutcomeConflict)
	must(t, m, start(20))
	if r := must(t, m, start(10)); !r.Already {
		t.Error("the start went back")
	}
	refused(t, m, forget(3), OutcomeConflict) // the third one lives
	refused(t, m, raise(1, 0), OutcomeConflict)
	must(t, m, forget(2))
	topic, _ := m.View().Topic("orders")
	r := topic.ranges[0]
	if r.Start != 20 || len(r.Sealed) != 1 || r.Sealed[0].ID.Seq != 2 || r.NextSegment != 4 || topic.segments != 2 {
		t.Errorf("got %+v, want Start 20, 1 in Sealed, Seq 2, NextSegment 4 and segments 2", r)
	}
	if why, _ := m.View().ObsoleteReason(Name{
		Segment: storage.SegmentID{Range: rangeID(1, 0), Seq: 0}, Attempt: 1,
	}); why == "" {
		t.Error("the object of a removed segment is not marked for deletion")
	}
	for _, alive := range []Name{
		{Segment: storage.SegmentID{Range: rangeID(1, 0), Seq: 2}},
		{Segment: storage.SegmentID{Range: rangeID(1, 0), Seq: 9}, Attempt: 1},
		{Segment: storage.SegmentID{Range: rangeID(7, 0), Seq: 0}, Attempt: 1},
	} {
		if why, _ := m.View().ObsoleteReason(alive); why != "" {
			t.Errorf("%v is marked for deletion: %s", alive, why)
		}
	}
}

func TestCorrectTimesChangesOnlySkewedTimestamps(t *testing.T) {
	inv.Covers(t, "INV-T12")
	m := newMachine(t)
	must(t, m, create("orders", 1))
	for i := range uint32(3) {
		must(t, m, open("orders", 1, i, storage.Offset(10*i), byte(10+2*i)))
		sealed := seal("orders", 1, i, storage.End(10*(i+1)), byte(11+2*i))
		sealed.Time = storage.Time(1000 * (i + 1))
		must(t, m, sealed)
	}
	times := func(want ...storage.Time) {
		t.Helper()
		for i, at := range want {
			if got := segmentOf(m, uint32(i)).SealTime; got != at {
				t.Errorf("segment %d was sealed at %d, want %d", i, got, at)
			}
		}
	}
	back := func(beyond, now storage.Time) *CorrectTimes {
		return &CorrectTimes{
			TopicName: "orders", Topic: uid(1), Beyond: beyond, Now: now, ExpectVersion: topicOf(t, m, 1).MetaVersion,
		}
	}
	refused(t, m, back(1000, 2000), OutcomeInvalid)
	late := back(2500, 2400)
	must(t, m, late)
	times(1000, 2000, 2400)
	if r := must(t, m, late); !r.Already {
		t.Error("nothing was wrong any more")
	}
	late.Beyond, late.Now = 1500, 1400
	refused(t, m, late, OutcomeConflict)

	ahead := &CorrectTimes{
		TopicName: "orders", Topic: uid(1), Until: 2000, By: 5000, ExpectVersion: topicOf(t, m, 1).MetaVersion,
	}
	must(t, m, ahead)
	times(6000, 7000, 2400)
	ahead.Until, ahead.By = 1900, 7000 // an earlier jump, reported late
	if r := must(t, m, ahead); !r.Already {
		t.Error("it was corrected twice")
	}
	times(6000, 7000, 2400)
	ahead.Until, ahead.By = 7000, 1
	refused(t, m, ahead, OutcomeConflict)
	ahead.By = -1
	refused(t, m, ahead, OutcomeInvalid)
}

// In random histories, an obsolete name is never marked, no two uploads share a name, and no live
// object is obsolete (INV-T7).
func TestObsoleteNameStaysObsolete(t *testing.T) {
	inv.Covers(t, "INV-T3", "INV-T7")
	marks, condemnedOnes := 0, 0
	rapid.Check(t, func(rt *rapid.T) {
		m := New(storage.CurrentLevel)
		applyTo(rt, m, initCommand(everything))
		w := &world{t: rt, m: m}
		granted, condemned := map[Name]bool{}, map[Name]bool{}
		for range rapid.IntRange(1, 120).Draw(rt, "commands") {
			cmd := w.command()
			r := applyTo(rt, m, cmd)
			done := r.Outcome == OutcomeOK && !r.Already
			switch c := cmd.(type) {
			case *RaiseAttempt:
				n := Name{Segment: c.Segment, Attempt: c.Expect + 1}
				if done && granted[n] {
					rt.Fatalf("name %v was given to two uploads", n)
				}
				granted[n] = granted[n] || done
			case *MarkTiered:
				n := Name{Segment: c.Segment, Attempt: c.Attempt}
				if done && (condemned[n] || !granted[n]) {
					rt.Fatalf("%v was marked: condemned %v, granted %v", n, condemned[n], granted[n])
				}
				if done {
					marks++
				}
			}
			v := m.View()
			for n := range granted {
				why, _ := v.ObsoleteReason(n)
				if condemned[n] && why == "" {
					rt.Fatalf("%v is condemned no more after %T", n, cmd)
				}
				if topic := v.st.topic(n.Segment.Range.Topic); topic != nil && !topic.IsDiscarded() {
					if s := topic.Segment(n.Segment); s != nil && s.Object != nil && s.Object.Attempt == n.Attempt &&
						s.DeleteTime() == 0 && why != "" {
						rt.Fatalf("the living object %v is condemned: %s", n, why)
					}
				}
				if why != "" && !condemned[n] {
					condemned[n] = true
					condemnedOnes++
				}
			}
		}
	})
	if !testing.Short() && (marks == 0 || condemnedOnes == 0) { // a short run has a fifth of the histories
		t.Errorf("insufficient coverage: %d marks and %d names marked for deletion", marks, condemnedOnes)
	}
}

// Until a new object is recorded, the old one is kept but does not count as a replica.
func TestLossOutdatesTheObject(t *testing.T) {
	inv.Covers(t, "INV-T2", "INV-R13")
	m := sealedTopic(t, 1)
	must(t, m, raise(0, 0))
	must(t, m, mark(segmentOf(m, 0), 1))
	s := segmentOf(m, 0)
	drop := func() *DropLocal {
		return &DropLocal{
			TopicName: "orders", Topic: uid(1), Segment: s.ID, ExpectVersion: uint64(segmentOf(m, 0).ReplicaVersion),
		}
	}
	must(t, m, drop())
	lose := &ResolveSegment{
		TopicName: "orders", Topic: uid(1), Segment: s.ID, ExpectVersion: uint64(segmentOf(m, 0).ReplicaVersion),
		Nonce: nonce(90), LostFrom: s.Base + 1, DataBytes: 50, Digest: 5, Time: 3,
	} // by a clock that is behind
	must(t, m, lose)
	old := Name{Segment: s.ID, Attempt: 1}
	if now := segmentOf(m, 0); !now.Outdated() || now.WantedReplicas(3) != 3 {
		t.Fatalf("got %+v, want an outdated object, and 3 replicas wanted", now)
	}
	refused(t, m, drop(), OutcomeConflict)
	must(t, m, raise(0, 1))
	if why, _ := m.View().ObsoleteReason(old); why != "" {
		t.Errorf("the only object is marked for deletion: %s", why)
	}
	anew := mark(segmentOf(m, 0), 2)
	anew.Time = 1
	must(t, m, anew)
	if now := segmentOf(m, 0); now.Outdated() || now.Object.Attempt != 2 {
		t.Errorf("got %+v, want not Outdated and Attempt 2", now.Object)
	}
	if why, _ := m.View().ObsoleteReason(old); why == "" {
		t.Error("the outdated object is never deleted")
	}
	must(t, m, drop())
	lose.ExpectVersion, lose.Nonce, lose.LostFrom, lose.DataBytes = uint64(segmentOf(m, 0).ReplicaVersion), nonce(91),
		s.Base, 0
	must(t, m, lose)
	if now := segmentOf(m, 0); now.Object != nil {
		t.Errorf("nothing is left, and there is an object: %+v", now.Object)
	}
}
