package fetch

import (
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog/reader"

	"github.com/malachilog/malachi/e2e/inv"
)

var only = storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{1}}}

// With fail_on_gap, the consumer gets an error instead and its cursor does not move.
func TestLossIsReportedOnce(t *testing.T) {
	inv.Covers(t, "INV-C4")
	f := newFakes(t)
	f.add(t, 4)
	f.written = 4
	f.apply(t, &metadata.SealSegment{
		TopicName: "t", Topic: only.Range.Topic, Segment: only, Nonce: metadata.Nonce{3}, End: 10, DataBytes: 500,
		Digest: 1, Holders: []storage.BrokerID{1}, Time: 2, Reason: metadata.SealSize,
	})
	f.apply(t, &metadata.ResolveSegment{
		TopicName: "t", Topic: only.Range.Topic, Segment: only, Nonce: metadata.Nonce{4}, LostFrom: 4, DataBytes: 200,
		Digest: 2, Time: 3,
	})
	s := f.service()
	page, err := s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t"})
	if err != nil || len(page.GetRecords()) != 4 || len(page.GetGaps()) != 1 {
		t.Fatalf("got %v, %v; want 4 records and 1 gap", page, err)
	}
	if g := page.GetGaps()[0]; g.GetKind() != v1.Gap_LOST || g.Offsets == nil || g.GetOffsets() != 6 {
		t.Errorf("gap %v", g)
	}
	again, err := s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", Cursor: page.GetCursor()})
	if err != nil || len(again.GetGaps()) != 0 || len(again.GetRecords()) != 0 {
		t.Errorf("behind the gap: %v, %v", again, err)
	}
	first, err := s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", MaxRecords: 4, FailOnGap: true})
	if err != nil || len(first.GetRecords()) != 4 {
		t.Fatalf("got %v, %v; want 4 records", first, err)
	}
	for range 2 {
		if _, err := s.Fetch(t.Context(), &v1.FetchRequest{
			Topic: "t", Cursor: first.GetCursor(), FailOnGap: true,
		}); reasonOf(err) != v1.Reason_DATA_LOST {
			t.Errorf("fail_on_gap: %v", err)
		}
	}
}

// The gap covers exactly the lost offsets from any start position, and later records are read.
func TestLostBatchesAreOneGap(t *testing.T) {
	inv.Covers(t, "INV-C4")
	f := newFakes(t)
	f.add(t, 4)
	for _, n := range []uint32{3, 2} {
		data := batch.Lost(f.batches[len(f.batches)-1].Header.End().Next(), n, 1, 200)
		h, err := batch.ParseHeader(data)
		if err != nil {
			t.Fatal(err)
		}
		f.batches = append(f.batches, reader.Batch{Header: h, Data: data})
	}
	f.add(t, 1)
	f.committed, f.written = 10, 10
	s := f.service()
	for _, e := range []v1.Encoding{v1.Encoding_DATA, v1.Encoding_RAW} {
		page, err := s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", Encoding: e})
		if err != nil || len(page.GetRecords())+len(page.GetBatches()) == 0 || len(page.GetGaps()) != 1 {
			t.Fatalf("got %v, %v; want records and one gap", page, err)
		}
		if (e == v1.Encoding_DATA && len(page.GetRecords()) != 5) ||
			(e == v1.Encoding_RAW && len(page.GetBatches()) != len(f.batches)-2) {
			t.Errorf("%d records, %d batches", len(page.GetRecords()), len(page.GetBatches()))
		}
		if g := page.GetGaps()[0]; g.GetKind() != v1.Gap_LOST || g.GetOffsets() != 5 {
			t.Errorf("gap %v", g)
		}
		again, err := s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", Cursor: page.GetCursor()})
		if err != nil || len(again.GetGaps())+len(again.GetRecords()) != 0 {
			t.Errorf("reported again: %v, %v", again, err)
		}
	}
	first, err := s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", FailOnGap: true})
	if err != nil || len(first.GetRecords()) != 4 || len(first.GetGaps()) != 0 {
		t.Fatalf("got %v, %v; want 4 records and no gaps", first, err)
	}
	if _, err := s.Fetch(t.Context(), &v1.FetchRequest{
		Topic: "t", Cursor: first.GetCursor(), FailOnGap: true,
	}); reasonOf(err) != v1.Reason_DATA_LOST {
		t.Errorf("fail_on_gap: %v", err)
	}
}

func TestLossIsSkippedBeforeRepair(t *testing.T) {
	inv.Covers(t, "INV-C4")
	f := newFakes(t)
	f.add(t, 4)
	f.add(t, 3)
	f.add(t, 3)
	f.batches = slices.Delete(f.batches, 1, 2)
	f.written = 10
	f.apply(t, &metadata.SealSegment{
		TopicName: "t", Topic: only.Range.Topic, Segment: only, Nonce: metadata.Nonce{3}, End: 10, DataBytes: 5000,
		Digest: 1, Holders: []storage.BrokerID{1}, Time: 2, Reason: metadata.SealSize,
	})
	f.apply(t, &metadata.ResolveSegment{
		TopicName: "t", Topic: only.Range.Topic, Segment: only, Nonce: metadata.Nonce{4}, LostFrom: 10, DataBytes: 5000,
		Digest: 2, Time: 3,
		Regions: []metadata.LostRegion{
			{Pos: 400, Bytes: 200, Base: 4, Records: 1}, {Pos: 600, Bytes: 200, Base: 5, Records: 2},
		},
	})
	page, err := f.service().Fetch(t.Context(), &v1.FetchRequest{Topic: "t"})
	if err != nil || len(page.GetRecords()) != 7 || len(page.GetGaps()) != 1 || page.GetGaps()[0].GetOffsets() != 3 {
		t.Errorf("got %v, %v; want 7 records, 1 gap and Offsets 3", page, err)
	}
}

// The size of a loss in an open segment is unknown.
func TestUnknownLossHasNoCount(t *testing.T) {
	inv.Covers(t, "INV-C4")
	f := newFakes(t)
	f.apply(t, &metadata.SealSegment{
		TopicName: "t", Topic: only.Range.Topic, Segment: only, Nonce: metadata.Nonce{3},
		DeclaredLost: []storage.BrokerID{1},
		Time:         2, Reason: metadata.SealOperator,
	})
	page, err := f.service().Fetch(t.Context(), &v1.FetchRequest{Topic: "t"})
	if err != nil || len(page.GetGaps()) != 1 || page.GetGaps()[0].Offsets != nil {
		t.Fatalf("got %v, %v; want 1 gap and no Offsets", page, err)
	}
}

// Times too early to represent resolve to the oldest record.
func TestTimeBeforeAllRecords(t *testing.T) {
	f := newFakes(t)
	f.add(t, 3)
	f.written, f.committed, f.timeAt = 3, 3, 3
	start := &v1.StartPosition{
		At: &v1.StartPosition_Time{Time: timestamppb.New(time.Date(1601, 1, 1, 0, 0, 0, 0, time.UTC))},
	}
	page, err := f.service().Fetch(t.Context(), &v1.FetchRequest{Topic: "t", Start: start})
	if err != nil || len(page.GetRecords()) != 3 {
		t.Errorf("got %v, %v; want 3 records", page, err)
	}
}

// This holds before and after the replicas are repaired.
func TestTimeSeekReportsLoss(t *testing.T) {
	inv.Covers(t, "INV-C4")
	f := newFakes(t)
	f.apply(t, &metadata.SealSegment{
		TopicName: "t", Topic: only.Range.Topic, Segment: only, Nonce: metadata.Nonce{3}, End: 20, DataBytes: 5000,
		Digest: 1, Holders: []storage.BrokerID{1}, Time: 100, Reason: metadata.SealSize,
	})
	begins := func(at int64) storage.Offset {
		c, err := f.service().GetCursor(t.Context(), &v1.GetCursorRequest{
			Topic: "t",
			Start: &v1.StartPosition{At: &v1.StartPosition_Time{Time: &timestamppb.Timestamp{Nanos: int32(at)}}},
		})
		if err != nil {
			t.Fatal(err)
		}
		fr, err := frontier.Parse(c.GetCursor(), only.Range.Topic)
		if err != nil {
			t.Fatal(err)
		}
		return fr.Positions[0].Offset
	}
	resolve := func(nonce byte, from storage.Offset, places ...metadata.LostRegion) {
		f.apply(t, &metadata.ResolveSegment{
			TopicName: "t", Topic: only.Range.Topic, Segment: only, Nonce: metadata.Nonce{nonce},
			ExpectVersion: uint64(nonce - 4), LostFrom: from, DataBytes: 4000 - uint64(nonce), Digest: 2, Time: 200,
			Regions: places,
		})
	}
	resolve(4, 15, metadata.LostRegion{Pos: 400, Bytes: 200, Base: 4, Records: 2, Appended: 50})
	for _, c := range []struct {
		at         int64
		says, want storage.Offset
	}{{40, 2, 2}, {45, 6, 4}, {50, 6, 4}, {45, 5, 4}, {51, 8, 8}, {70, 17, 15}, {90, 20, 15}} {
		f.timeAt = c.says
		if begins(c.at) != c.want {
			t.Errorf("at %d, where a copy says %d, a reader begins at %d, want %d", c.at, c.says, begins(c.at), c.want)
		}
	}
	resolve(5, 0)
	f.readErr = storage.ErrUnavailable
	if begins(60) != 0 {
		t.Errorf("where nothing is left a reader begins at %d", begins(60))
	}
}

// Retention causes a gap only for a consumer that fell behind.
func TestEarliestStartReportsNoGap(t *testing.T) {
	f := newFakes(t)
	f.add(t, 4)
	f.apply(t, &metadata.SealSegment{
		TopicName: "t", Topic: only.Range.Topic, Segment: only, Nonce: metadata.Nonce{3}, End: 4, DataBytes: 500,
		Digest: 1, Holders: []storage.BrokerID{1}, Time: 2, Reason: metadata.SealSize,
	})
	f.apply(t, &metadata.OpenSegment{
		TopicName: "t", Topic: only.Range.Topic, Range: only.Range, Seq: 1, Base: 4, Nonce: metadata.Nonce{4},
		Replicas: []storage.BrokerID{1}, Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1, Header: []byte("h"), Time: 2,
	})
	f.add(t, 2)
	f.written, f.committed = 6, 6
	s := f.service()
	before, err := s.GetCursor(t.Context(), &v1.GetCursorRequest{Topic: "t"})
	if err != nil {
		t.Fatal(err)
	}
	f.apply(t, &metadata.AdvanceStart{TopicName: "t", Topic: only.Range.Topic, Range: only.Range, Start: 4, Time: 9})
	for name, from := range map[string]*v1.StartPosition{
		"nothing asked": nil,
		"earliest":      {At: &v1.StartPosition_Earliest{Earliest: true}},
		"a time":        {At: &v1.StartPosition_Time{Time: timestamppb.New(time.Unix(0, 1))}},
	} {
		f.timeAt = 4
		page, err := s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", Start: from, FailOnGap: true})
		if err != nil || len(page.GetRecords()) != 2 || len(page.GetGaps()) != 0 {
			t.Errorf("%s: got %v, %v; want 2 records and no gaps", name, page, err)
		}
	}
	if _, err := s.Fetch(t.Context(), &v1.FetchRequest{
		Topic: "t", Cursor: before.GetCursor(), FailOnGap: true,
	}); reasonOf(err) != v1.Reason_DATA_TRIMMED {
		t.Errorf("from a cursor of before: %v", err)
	}
}
