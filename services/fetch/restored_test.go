package fetch

import (
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// A consumer past the restored data gets one gap and continues on the new timeline. One exactly at
// the end gets none.
func TestConsumerResumesAfterRestore(t *testing.T) {
	inv.Covers(t, "INV-C4", "INV-C11", "INV-C12")
	uid := storage.TopicUID{9}
	old := storage.RangeID{Topic: uid}
	halves := []storage.Slice{{Prefix: 0, Depth: 1}, {Prefix: 1, Depth: 1}}
	f := newFakes(t)
	var ranges []*metadata.Range
	for i, s := range halves {
		r := &metadata.Range{
			ID: storage.RangeID{Topic: uid, Seq: uint32(i)}, Slice: s, State: metadata.RangeSealed, Start: 10,
			SealedEnd: 10, Restored: true,
		}
		ranges = append(ranges, r)
	}
	for i, s := range halves {
		ranges = append(ranges, &metadata.Range{
			ID: storage.RangeID{Topic: uid, Timeline: 77, Seq: uint32(i)}, Slice: s, State: metadata.RangeActive,
			Parents: []metadata.Parent{{Range: ranges[i].ID, Slice: s, End: 10}},
		})
	}
	f.apply(t, &metadata.ImportTopic{
		Topic: &metadata.Topic{UID: uid, Name: "r", Nonce: metadata.Nonce{1}, InitialRanges: 2}, Ranges: ranges,
	})
	f.apply(t, &metadata.FinishImport{TopicName: "r", Topic: uid, Nonce: metadata.Nonce{1}})
	f.topic, _ = f.machine.View().Topic("r")
	read := func(cursor string, fail bool) (*v1.FetchResponse, error) {
		return f.service().Fetch(t.Context(), &v1.FetchRequest{Topic: "r", Cursor: cursor, FailOnGap: fail})
	}
	for name, c := range map[string]struct {
		at   []frontier.Position
		gaps int
	}{
		"at the end": {
			[]frontier.Position{
				{Range: old, Slice: halves[0], Offset: 10},
				{Range: storage.RangeID{Topic: uid, Seq: 1}, Slice: halves[1], Offset: 10},
			},
			0,
		},
		"beyond one end": {
			[]frontier.Position{
				{Range: old, Slice: halves[0], Offset: 500},
				{Range: storage.RangeID{Topic: uid, Seq: 1}, Slice: halves[1], Offset: 10},
			},
			1,
		},
		"in a range gone": {[]frontier.Position{{Range: storage.RangeID{Topic: uid, Seq: 7}, Offset: 3}}, 1},
		"in a quarter of one": {
			[]frontier.Position{
				{Range: storage.RangeID{Topic: uid, Seq: 7}, Slice: storage.Slice{Prefix: 0, Depth: 2}, Offset: 3},
				{Range: storage.RangeID{Topic: uid, Seq: 8}, Slice: storage.Slice{Prefix: 1, Depth: 2}},
				{Range: storage.RangeID{Topic: uid, Seq: 1}, Slice: halves[1], Offset: 10},
			},
			2,
		},
	} {
		fr := frontier.Frontier{Topic: uid, Positions: c.at}
		cursor, err := fr.Token()
		if err != nil {
			t.Fatal(name, err)
		}
		if _, err := read(cursor, true); (reasonOf(err) == v1.Reason_DATA_LOST) != (c.gaps > 0) {
			t.Errorf("%s: fail_on_gap: %v", name, err)
		}
		page, err := read(cursor, false)
		if err != nil || len(page.GetGaps()) != c.gaps {
			t.Errorf("%s: got %v, %v; want %d gaps", name, page.GetGaps(), err, c.gaps)
			continue
		}
		for _, g := range page.GetGaps() {
			if g.GetKind() != v1.Gap_LOST || g.Offsets != nil {
				t.Errorf("%s: got %v, want a LOST gap of unknown size", name, g)
			}
		}
		next, err := frontier.Parse(page.GetCursor(), uid)
		if err != nil {
			t.Fatal(name, err)
		}
		for _, p := range next.Positions {
			if p.Range.Timeline != 77 || p.Offset != 0 {
				t.Errorf("%s: resumed at %+v", name, p)
			}
		}
		if again, err := read(page.GetCursor(), true); err != nil || len(again.GetGaps()) != 0 {
			t.Errorf("%s: reported twice: %v, %v", name, again, err)
		}
	}
	never := frontier.Frontier{
		Topic: uid, Positions: []frontier.Position{{Range: storage.RangeID{Topic: uid, Timeline: 77, Seq: 9}}},
	}
	cursor, err := never.Token()
	if err != nil {
		t.Fatal(err)
	}
	if _, err := read(cursor, false); reasonOf(err) != v1.Reason_UNKNOWN_RANGE {
		t.Errorf("a range that the new timeline never had: %v", err)
	}
}

func TestConsumerResumesAfterSecondRestore(t *testing.T) {
	inv.Covers(t, "INV-C11", "INV-C12")
	uid := storage.TopicUID{9}
	id := func(line storage.Timeline, seq uint32) storage.RangeID {
		return storage.RangeID{Topic: uid, Timeline: line, Seq: seq}
	}
	f := newFakes(t)
	f.apply(t, &metadata.ImportTopic{
		Topic: &metadata.Topic{UID: uid, Name: "r", Nonce: metadata.Nonce{1}, InitialRanges: 1},
		Ranges: []*metadata.Range{
			{ID: id(0, 0), State: metadata.RangeSealed, Start: 10, SealedEnd: 10, Restored: true},
			{
				ID: id(77, 0), State: metadata.RangeSealed, Start: 5, SealedEnd: 5, Restored: true,
				Parents: []metadata.Parent{{Range: id(0, 0), End: 10}},
			},
			{ID: id(99, 0), State: metadata.RangeActive, Parents: []metadata.Parent{{Range: id(77, 0), End: 5}}},
		},
	})
	f.apply(t, &metadata.FinishImport{TopicName: "r", Topic: uid, Nonce: metadata.Nonce{1}})
	f.topic, _ = f.machine.View().Topic("r")
	low, high := storage.Slice{}.Halves()
	for line, want := range map[storage.Timeline]storage.RangeID{0: id(77, 0), 77: id(99, 0), 5: id(77, 0)} {
		cursor, err := (&frontier.Frontier{
			Topic: uid, Positions: []frontier.Position{
				{Range: id(line, 7), Slice: low, Offset: 3}, {Range: id(line, 8), Slice: high, Offset: 4},
			},
		}).Token()
		if err != nil {
			t.Fatal(err)
		}
		page, err := f.service().Fetch(t.Context(), &v1.FetchRequest{Topic: "r", Cursor: cursor})
		if err != nil {
			t.Errorf("timeline %d: %v", line, err)
			continue
		}
		next, err := frontier.Parse(page.GetCursor(), uid)
		if err != nil || len(next.Positions) != 1 || next.Positions[0].Range != want || next.Positions[0].Offset != 0 ||
			len(page.GetGaps()) != 2 {
			t.Errorf("timeline %d: resumed at %+v, reported %v, %v", line, next.Positions, page.GetGaps(), err)
		}
	}
}

func TestTimeSeekAfterRestore(t *testing.T) {
	uid := storage.TopicUID{9}
	old, next := storage.RangeID{Topic: uid}, storage.RangeID{Topic: uid, Timeline: 77}
	f := newFakes(t)
	f.apply(t, &metadata.ImportTopic{
		Topic: &metadata.Topic{UID: uid, Name: "r", Nonce: metadata.Nonce{1}, InitialRanges: 1},
		Ranges: []*metadata.Range{
			{ID: old, State: metadata.RangeSealed, Start: 10, SealedEnd: 10, Restored: true},
			{ID: next, State: metadata.RangeActive, Parents: []metadata.Parent{{Range: old, End: 10}}},
		},
	})
	f.apply(t, &metadata.FinishImport{TopicName: "r", Topic: uid, Nonce: metadata.Nonce{1}})
	f.apply(t, &metadata.OpenSegment{
		TopicName: "r", Topic: uid, Range: next, Nonce: metadata.Nonce{2}, Replicas: []storage.BrokerID{1}, Quorum: 1,
		ReplicationFactor: 1, PrimaryBoot: 1, Header: []byte("h"), Time: 1,
	})
	f.topic, _ = f.machine.View().Topic("r")
	f.committed, f.timeAt = 9, 6
	at := &v1.StartPosition{At: &v1.StartPosition_Time{Time: rpc.Timestamp(5)}}
	place, err := f.service().GetCursor(t.Context(), &v1.GetCursorRequest{Topic: "r", Start: at})
	if err != nil {
		t.Fatal(err)
	}
	got, err := frontier.Parse(place.GetCursor(), uid)
	if err != nil || len(got.Positions) != 1 || got.Positions[0].Range != next || got.Positions[0].Offset != 6 {
		t.Errorf("it begins at %+v, %v", got.Positions, err)
	}
}

// Positions in halves that a restore rejoined yield each record once. A cursor with two offsets in
// one range is rejected.
func TestRangeHasOneReadPosition(t *testing.T) {
	inv.Covers(t, "INV-C9")
	f := newFakes(t)
	f.add(t, 3)
	f.committed, f.written = 3, 3
	low, high := storage.Slice{}.Halves()
	for _, second := range []storage.Offset{0, 1} {
		fr := frontier.Frontier{
			Topic: only.Range.Topic, Positions: []frontier.Position{
				{Range: only.Range, Slice: low}, {Range: only.Range, Slice: high, Offset: second},
			},
		}
		cursor, err := fr.Token()
		if err != nil {
			t.Fatal(err)
		}
		page, err := f.service().Fetch(t.Context(), &v1.FetchRequest{Topic: "t", Cursor: cursor})
		if (second == 0 && (err != nil || len(page.GetRecords()) != 3)) ||
			(second > 0 && reasonOf(err) != v1.Reason_INVALID_CURSOR) {
			t.Errorf("at 0 and %d: %d records, %v", second, len(page.GetRecords()), err)
		}
	}
}

// Each range is visited once, even after a hundred splits and merges.
func TestSuccessorsOfManySplits(t *testing.T) {
	uid := storage.TopicUID{9}
	f := newFakes(t)
	whole := storage.Slice{}
	low, high := whole.Halves()
	id := func(s int) storage.RangeID { return storage.RangeID{Topic: uid, Seq: uint32(s)} }
	ranges := []*metadata.Range{{ID: id(0), State: metadata.RangeSealed}}
	for seq := 0; seq < 300; seq += 3 {
		from := []metadata.Parent{{Range: id(seq), Slice: whole}}
		ranges = append(ranges, &metadata.Range{
			ID: id(seq + 1), Slice: low, State: metadata.RangeSealed, Parents: from,
		}, &metadata.Range{ID: id(seq + 2), Slice: high, State: metadata.RangeSealed, Parents: from},
			&metadata.Range{
				ID: id(seq + 3), State: metadata.RangeSealed,
				Parents: []metadata.Parent{{Range: id(seq + 1), Slice: low}, {Range: id(seq + 2), Slice: high}},
			})
	}
	last := ranges[len(ranges)-1]
	last.Restored = true
	next := storage.RangeID{Topic: uid, Timeline: 77}
	ranges = append(ranges, &metadata.Range{
		ID: next, State: metadata.RangeActive, Parents: []metadata.Parent{{Range: last.ID}},
	})
	f.apply(t, &metadata.ImportTopic{
		Topic: &metadata.Topic{UID: uid, Name: "r", Nonce: metadata.Nonce{1}, InitialRanges: 1}, Ranges: ranges,
	})
	f.apply(t, &metadata.FinishImport{TopicName: "r", Topic: uid, Nonce: metadata.Nonce{1}})
	topic, _ := f.machine.View().Topic("r")
	if got := (metadata.Lineage{Topic: topic}).Successors(); len(got) != 1 || got[0].ID != next {
		t.Errorf("%d ranges continue", len(got))
	}
}
