package metadata

import (
	"bytes"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

// importRanges returns a two-segment range sealed by a restore, and its successor.
func importRanges() []*Range {
	old := &Range{ID: rangeID(1, 0), State: RangeSealed, SealedEnd: 30, NextSegment: 5, Restored: true}
	next := &Range{ID: rangeID(1, 0), State: RangeActive, Parents: []Parent{{Range: old.ID, End: 30}}}
	next.ID.Timeline = 77
	return []*Range{old, next}
}

func importTopic(n byte) *ImportTopic {
	return &ImportTopic{
		Topic: &Topic{
			UID: uid(1), Name: "orders", Nonce: nonce(n), CreateTime: 5, Labels: map[string]string{"team": "a"},
			InitialRanges: 1, Policy: "week",
		},
		Ranges: importRanges(),
	}
}

func importedSegment(seq uint32, base, end storage.End) *Segment {
	return &Segment{
		ID: storage.SegmentID{Range: rangeID(1, 0), Seq: seq}, State: SegmentSealed, Base: base.Next(), End: end,
		DataBytes: 900, Digest: 7, SealTime: 8, SealReason: SealSize, Quorum: 1, ReplicationFactor: 1,
		Object: &Object{
			Attempt: 3, Bytes: 999, Time: 9,
			Location: &Location{Bucket: "dir:/old", Origin: &Origin{Cluster: storage.ClusterID{4}, Topic: uid(2)}},
		},
	}
}

// lostSegment is a hole: it was sealed and is in no bucket.
func lostSegment(seq uint32, base, end storage.End) *Segment {
	s := importedSegment(seq, base, end)
	s.Object = nil
	return s.With(Details{Loss: &Loss{From: base.Next()}})
}

func importSegments(have int, segs ...*Segment) *ImportSegments {
	return &ImportSegments{TopicName: "orders", Topic: uid(1), Range: rangeID(1, 0), Have: have, Segments: segs}
}

func finishImport(n byte, abort bool) *FinishImport {
	return &FinishImport{TopicName: "orders", Topic: uid(1), Nonce: nonce(n), Abort: abort}
}

func goldenImportCommands() []Command {
	return []Command{
		initCommand(everything), importTopic(10), importTopic(10), importSegments(0, importedSegment(1, 0, 10)),
		importSegments(0, importedSegment(1, 0, 10)),
		importSegments(1, importedSegment(2, 11, 20)), finishImport(10, false),
		importSegments(1, lostSegment(2, 10, 20), importedSegment(4, 20, 30)), finishImport(11, false),
		finishImport(10, false), finishImport(10, false), finishImport(10, true),
		&RaiseAttempt{TopicName: "orders", Topic: uid(1), Segment: storage.SegmentID{Range: rangeID(1, 0), Seq: 1}},
	}
}

func TestImportIsAtomic(t *testing.T) {
	inv.Covers(t, "INV-T14", "INV-C12")
	m := newMachine(t)
	first := importTopic(10)
	first.Topic.RestoreTime = 960
	must(t, m, first)
	must(t, m, importSegments(0, importedSegment(1, 0, 10)))
	if r := must(t, m, importSegments(0, importedSegment(1, 0, 10))); !r.Already {
		t.Error("imported twice")
	}
	refused(t, m, importSegments(1, importedSegment(2, 11, 20)), OutcomeInvalid) // an unreported gap
	refused(t, m, importSegments(1, importedSegment(1, 10, 20)), OutcomeInvalid)
	refused(t, m, importSegments(1, importedSegment(5, 10, 20)), OutcomeInvalid)
	bare := importedSegment(2, 10, 20)
	bare.Object = nil
	refused(t, m, importSegments(1, bare), OutcomeInvalid)
	refused(t, m, finishImport(10, false), OutcomeConflict) // it lacks segments
	if _, o := m.View().Topic("orders"); o != OutcomeNotFound {
		t.Error("it is found before it is whole")
	}
	again := New(storage.CurrentLevel) // a snapshot in the middle
	var b bytes.Buffer
	if err := m.View().WriteSnapshot(&b); err != nil {
		t.Fatal(err)
	}
	if err := again.Restore(&b); err != nil {
		t.Fatal(err)
	}
	m = again
	must(t, m, importSegments(1, lostSegment(2, 10, 20), importedSegment(4, 20, 30)))
	refused(t, m, finishImport(11, false), OutcomeConflict)
	must(t, m, finishImport(10, false))
	top, o := m.View().Topic("orders")
	if o != OutcomeOK || top.Policy != "week" || top.RestoreTime != 960 || len(top.Owners()) != 1 ||
		top.Owners()[0].ID.Timeline != 77 || top.Segments() != 3 {
		t.Fatalf("got %+v, want OutcomeOK, Policy week, RestoreTime 960, 1 owner, Timeline 77 and Segments 3", top)
	}
	refused(t, m, finishImport(10, true), OutcomeConflict)
	refused(t, m, importTopic(12), OutcomeExists)
	seg := top.Ranges()[0].Sealed[0]
	if !seg.HasData() || seg.Object.Origin == nil || seg.Object.Origin.Topic != uid(2) ||
		top.Ranges()[0].Sealed[1].HasData() {
		t.Errorf("got %+v, want data from topic 2, followed by a segment without data", seg)
	}
	// A foreign object is replaced by an own copy, once.
	must(t, m, raise(1, 0))
	must(t, m, mark(top.Ranges()[0].Sealed[0], 1))
	refused(t, m, raise(1, 1), OutcomeConflict)
	if o := segmentOf(m, 1).Object; o.Origin != nil || o.Attempt != 1 {
		t.Errorf("got %+v, want no Origin and Attempt 1", o)
	}
}

func TestRestoreTimeIsCorrectedAfterClockJump(t *testing.T) {
	inv.Covers(t, "INV-T12")
	m := newMachine(t)
	c := importTopic(10)
	c.Topic.RestoreTime = 5000
	must(t, m, c)
	must(t, m, importSegments(0, importedSegment(1, 0, 10), lostSegment(2, 10, 30)))
	must(t, m, finishImport(10, false))
	correct := &CorrectTimes{
		TopicName: "orders", Topic: uid(1), Until: 6000, By: 2000, ExpectVersion: topicOf(t, m, 1).MetaVersion,
	}
	must(t, m, correct)
	if r := must(t, m, correct); !r.Already {
		t.Error("corrected twice")
	}
	if top := topicOf(t, m, 1); top.RestoreTime != 7000 || top.Ranges()[0].Sealed[0].SealTime != 2008 ||
		top.Ranges()[0].Sealed[0].CreateTime != 0 {
		t.Errorf("got %+v, want RestoreTime 7000, SealTime 2008 and CreateTime 0", top)
	}
}

func TestInterruptedImportCanRestartOrAbort(t *testing.T) {
	m := newMachine(t)
	must(t, m, importTopic(10))
	must(t, m, importSegments(0, importedSegment(1, 0, 10)))
	must(t, m, importTopic(11))
	refused(t, m, finishImport(10, true), OutcomeConflict)
	must(t, m, importSegments(0, importedSegment(1, 0, 10), lostSegment(2, 10, 30)))
	must(t, m, create("orders", 5))
	refused(t, m, finishImport(11, false), OutcomeExists)
	must(t, m, finishImport(11, true))
	must(t, m, finishImport(11, true))
	refused(t, m, importTopic(12), OutcomeExists)
	broken := importTopic(13)
	broken.Ranges = broken.Ranges[:1]
	refused(t, m, broken, OutcomeInvalid) // the keyspace is not covered
	broken = importTopic(13)
	broken.Ranges[1].Parents[0].End++
	refused(t, m, broken, OutcomeInvalid)
}
