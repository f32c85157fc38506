package metadata

import (
	"bytes"
	"reflect"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

func replace(seals []*SealSegment, ranges ...storage.RangeID) *ReplaceRanges {
	return &ReplaceRanges{TopicName: "orders", Topic: uid(1), Ranges: ranges, Seals: seals}
}

// TestSplitAndMerge follows a range through a split of it and the merge of its halves.
func TestSplitAndMerge(t *testing.T) {
	inv.Covers(t, "INV-C6", "INV-S18")
	m := newMachine(t)
	must(t, m, create("orders", 1))
	must(t, m, open("orders", 1, 0, 0, 10))
	whole, low, high, again := rangeID(1, 0), rangeID(1, 1), rangeID(1, 2), rangeID(1, 3)
	refused(t, m, replace(nil, whole), OutcomeConflict) // its open segment is sealed by the same command or not at all
	split := replace([]*SealSegment{seal("orders", 1, 0, 42, 11)}, whole)
	bounded := *split
	bounded.AtMost = 1
	refused(t, m, &bounded, OutcomeLimit)
	bounded.AtMost = 2
	must(t, m, &bounded)
	topic := topicOf(t, m, 1)
	if old := topic.Range(whole); old.State != RangeSealed || old.SealedEnd != 42 || old.Open != nil ||
		!reflect.DeepEqual(old.Children, []storage.RangeID{low, high}) {
		t.Fatalf("the old range: %+v", old)
	}
	if owners := topic.Owners(); len(owners) != 2 || owners[0].ID != low || owners[1].ID != high ||
		!reflect.DeepEqual(owners[0].Parents, []Parent{{Range: whole, End: 42}}) ||
		topic.RangeAt(0) != owners[0] || topic.RangeAt(^storage.Position(0)) != owners[1] {
		t.Fatalf("its halves: %+v", owners)
	}
	if r := must(t, m, split); !r.Already {
		t.Error("the same again is another split")
	}
	refused(t, m, open("orders", 1, 1, 42, 12), OutcomeConflict) // the old one takes no segment any more
	must(t, m, open("orders", 1, 0, 0, 13).in(low))
	must(t, m, open("orders", 1, 0, 0, 14).in(high))

	refused(t, m, replace(nil, high, low), OutcomeInvalid)
	refused(t, m, replace(nil, low, whole), OutcomeInvalid)
	sealed := func(r storage.RangeID, end storage.End, n byte) *SealSegment {
		s := seal("orders", 1, 0, end, n)
		s.Segment.Range, s.Reason = r, SealMerge
		return s
	}
	refused(t, m, replace([]*SealSegment{sealed(low, 5, 15)}, low, high), OutcomeConflict)
	if topicOf(t, m, 1).Range(low).Open == nil {
		t.Fatal("half of a merge was done")
	}
	must(t, m, replace([]*SealSegment{sealed(high, 7, 16), sealed(low, 5, 15)}, low, high))
	topic = topicOf(t, m, 1)
	if owners := topic.Owners(); len(owners) != 1 || owners[0].ID != again || len(owners[0].Parents) != 2 ||
		owners[0].Parents[1].End != 7 {
		t.Fatalf("after the merge: %+v", owners)
	}
	refused(t, m, replace(nil, low), OutcomeConflict) // it was merged, not split
	if r := must(t, m, split); !r.Already {
		t.Error("a late copy of the split is another one")
	}
	back := New(storage.CurrentLevel)
	if err := back.Restore(bytes.NewReader(snapshot(t, m))); err != nil ||
		!reflect.DeepEqual(topicOf(t, back, 1).Ranges(), topic.Ranges()) {
		t.Errorf("the snapshot holds other ranges (%v)", err)
	}
}

func TestSealedRangesDoNotCountAsActive(t *testing.T) {
	m := newMachine(t)
	must(t, m, create("orders", 1))
	id := rangeID(1, 0)
	for range 2000 {
		must(t, m, replace(nil, id))
		owners := topicOf(t, m, 1).Owners()
		must(t, m, replace(nil, owners[0].ID, owners[1].ID))
		id = topicOf(t, m, 1).Owners()[0].ID
	}
	if err := New(storage.CurrentLevel).Restore(bytes.NewReader(snapshot(t, m))); err != nil {
		t.Error(err)
	}
}

func TestOnlyAnUpdateFencesASplit(t *testing.T) {
	m := newMachine(t)
	must(t, m, create("orders", 1))
	split := replace(nil, rangeID(1, 0))
	split.UnlessUpdatedAfter = 1
	updated := must(t, m, &UpdateTopic{Name: "orders", UID: uid(1), Nonce: nonce(20), ExpectVersion: 1})
	refused(t, m, split, OutcomeConflict)

	split.UnlessUpdatedAfter = updated.MetaVersion
	must(t, m, open("orders", 1, 0, 0, 10))
	must(t, m, seal("orders", 1, 0, 42, 11))
	must(t, m, split)
}
