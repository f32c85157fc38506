package fetch

import (
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// A consumer that stops within a page resumes exactly there, and sees only the remaining gaps.
func TestResumeWithinPage(t *testing.T) {
	inv.Covers(t, "INV-C4")
	f := newFakes(t)
	for range 5 {
		f.add(t, 2)
	}
	f.committed, f.written = 10, 10
	s := f.service()
	start, err := s.GetCursor(t.Context(), &v1.GetCursorRequest{Topic: "t"})
	if err != nil {
		t.Fatal(err)
	}
	within := func(offset uint64, slice *v1.KeySlice) (string, error) {
		c, err := s.GetCursor(t.Context(), &v1.GetCursorRequest{
			Topic: "t", Cursor: start.GetCursor(), Delivered: []*v1.Delivered{{Slice: slice, Offset: offset}},
		})
		return c.GetCursor(), err
	}
	if _, err := within(11, nil); reasonOf(err) != v1.Reason_BEYOND_END {
		t.Errorf("past the end: %v", err)
	}
	f.apply(t, &metadata.SealSegment{
		TopicName: "t", Topic: only.Range.Topic, Segment: only, Nonce: metadata.Nonce{3}, End: 10, DataBytes: 5000,
		Digest: 1, Holders: []storage.BrokerID{1}, Time: 2, Reason: metadata.SealSize,
	})
	f.apply(t, &metadata.ResolveSegment{
		TopicName: "t", Topic: only.Range.Topic, Segment: only, Nonce: metadata.Nonce{4}, LostFrom: 10, DataBytes: 5000,
		Digest: 2, Time: 3, Regions: []metadata.LostRegion{{Pos: 400, Bytes: 200, Base: 2, Records: 4}},
	})
	f.batches = slices.Delete(f.batches, 1, 3)
	for offset, lost := range map[uint64]uint64{0: 4, 2: 4, 3: 3, 5: 1, 6: 0, 7: 0} {
		at, err := within(offset, nil)
		if err != nil {
			t.Fatal(err)
		}
		page, err := s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", Cursor: at})
		if err != nil {
			t.Fatal(err)
		}
		reported := uint64(0)
		for _, g := range page.GetGaps() {
			reported += g.GetOffsets()
		}
		if reported != lost || reported+uint64(len(page.GetRecords())) != 10-offset {
			t.Errorf("from %d: reported %d, %d records", offset, reported, len(page.GetRecords()))
		}
		if _, err := s.Fetch(t.Context(), &v1.FetchRequest{
			Topic: "t", Cursor: at, FailOnGap: true, MaxRecords: 1,
		}); (reasonOf(err) == v1.Reason_DATA_LOST) != (lost > 0 && offset >= 2) {
			t.Errorf("from %d: %v", offset, err)
		}
	}
	whole, err := within(7, nil)
	if err != nil {
		t.Fatal(err)
	}
	if narrow, err := within(7, &v1.KeySlice{Prefix: 1, Depth: 1}); err != nil || narrow != whole {
		// A batch that was cut for another range keeps its slice.
		t.Errorf("by a batch of half of the range: %q, %v, want %q", narrow, err, whole)
	}
	if _, err := within(1, &v1.KeySlice{Depth: 256}); reasonOf(err) != v1.Reason_INVALID_CURSOR {
		t.Errorf("of no slice: %v", err)
	}
}

// A page has only ranges of the preceding cursor, so its offsets are unambiguous.
func TestPagesKeepToTheirCursor(t *testing.T) {
	inv.Covers(t, "INV-C11")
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
	f.add(t, 4)
	f.committed, f.written = 4, 4
	for _, stands := range []storage.Offset{8, 10, 14} { // 8: 2 are trimmed; 14: some were not brought back
		fr := frontier.Frontier{Topic: uid, Positions: []frontier.Position{{Range: old, Offset: stands}}}
		cursor, err := fr.Token()
		if err != nil {
			t.Fatal(err)
		}
		records := 0
		for records == 0 {
			page, err := f.service().Fetch(t.Context(), &v1.FetchRequest{Topic: "r", Cursor: cursor})
			if err != nil {
				t.Fatal(err)
			}
			at, err := frontier.Parse(cursor, uid)
			if err != nil {
				t.Fatal(err)
			}
			if records = len(page.GetRecords()); records > 0 && at.Positions[0].Range != next {
				t.Errorf("from %d: a page behind a cursor in %s has records of %s", stands, at.Positions[0].Range, next)
			}
			cursor = page.GetCursor()
		}
		if records != 4 {
			t.Errorf("from %d: %d records", stands, records)
		}
	}
}
