package stats

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/page"
)

const minute = storage.Time(time.Minute)

func rangeID(seq uint32) storage.RangeID {
	return storage.RangeID{Topic: storage.TopicUID{1}, Seq: seq}
}

// addSegment appends a sealed segment of 10 offsets and 100 bytes.
func addSegment(r *metadata.Range, from, to storage.Time, uploaded, local bool) {
	seg := &metadata.Segment{
		ID: storage.SegmentID{Range: r.ID, Seq: r.NextSegment}, State: metadata.SegmentSealed, DataBytes: 100,
		Base: storage.Offset(r.SealedEnd), End: r.SealedEnd + 10, CreateTime: from, SealTime: to,
	}
	if uploaded {
		seg.Object = &metadata.Object{}
	}
	if local {
		seg.Replicas = []storage.BrokerID{1}
	}
	r.Sealed, r.SealedEnd, r.NextSegment = append(r.Sealed, seg), seg.End, r.NextSegment+1
}

func mapOf(t *testing.T, ranges []*metadata.Range, req *v1.GetStorageMapRequest) *v1.GetStorageMapResponse {
	t.Helper()
	topic := metadata.Topic{UID: rangeID(0).Topic, CreateTime: minute}.WithRecoveredRanges(ranges, 1)
	req.Topic = "t"
	out, err := New(Deps{ReadTopic: func(context.Context, string) (*metadata.Topic, error) { return topic, nil }}).
		GetStorageMap(t.Context(), req)
	if err != nil {
		t.Fatal(err)
	}
	return out
}

func TestStorageMapShowsTiersAndSplits(t *testing.T) {
	parent := &metadata.Range{ID: rangeID(0), State: metadata.RangeSealed, Children: []storage.RangeID{rangeID(1)}}
	var folded []page.Entry
	for i := range uint32(3) {
		seg := &metadata.Range{ID: parent.ID, NextSegment: i, SealedEnd: storage.End(10 * i)}
		addSegment(seg, 0, storage.Time(2+i)*minute, true, false)
		folded = append(folded, seg.Sealed[0].PageEntry())
	}
	parent.Sealed = []*metadata.Segment{
		metadata.NewFolded(parent.ID, page.Ref{Last: 2}, 0, &metadata.Location{}, folded),
	}
	parent.NextSegment, parent.SealedEnd = 3, 30
	addSegment(parent, 0, 10*minute, true, true) // restored: it has no creation time
	child := &metadata.Range{
		ID: rangeID(1), State: metadata.RangeActive, Slice: storage.Slice{Depth: 1},
		Parents: []metadata.Parent{{Range: parent.ID}},
	}
	addSegment(child, 9*minute, 20*minute, false, true) // its primary's clock is behind
	child.Open = &metadata.Segment{ID: storage.SegmentID{Range: child.ID, Seq: 1}, Base: 10, CreateTime: 25 * minute}

	describe := func(from storage.Time, intervals int32) (out []string) {
		for _, r := range mapOf(t, []*metadata.Range{parent, child}, &v1.GetStorageMapRequest{
			From: rpc.Timestamp(from), To: rpc.Timestamp(30 * minute), Intervals: intervals,
		}).GetRanges() {
			text := fmt.Sprintf("%d from %v, %d-%d:", r.GetSeq(), r.GetParents(),
				r.GetStartTime().GetSeconds()/60, r.GetEndTime().GetSeconds()/60)
			for _, s := range r.GetSpans() {
				text += fmt.Sprintf(" %d-%d %d/%d/%d", s.GetStartTime().GetSeconds()/60, s.GetEndTime().GetSeconds()/60,
					s.GetLocal(), s.GetUploaded(), s.GetEvicted())
			}
			out = append(out, text)
		}
		return out
	}
	const children = "1 from [0], 10-0: 10-20 1/0/0 25-0 0/0/0"
	for _, c := range []struct{ got, want []string }{
		{describe(minute, 0), []string{"0 from [], 1-10: 2-4 0/0/3 4-10 0/1/0", children}},
		{describe(minute, 1), []string{"0 from [], 1-10: 2-10 0/1/3", children}},
		{describe(21*minute, 0), []string{"1 from [0], 10-0: 25-0 0/0/0"}},
	} {
		if !slices.Equal(c.got, c.want) {
			t.Errorf("got %q, want %q", c.got, c.want)
		}
	}
}

func TestStorageMapDatesTheSplitOfAnIdleRange(t *testing.T) {
	parent := &metadata.Range{
		ID: rangeID(0), State: metadata.RangeSealed, Children: []storage.RangeID{rangeID(1), rangeID(2)},
	}
	addSegment(parent, minute, 5*minute, false, true)
	ranges := []*metadata.Range{parent}
	// The first child has stayed empty, and the second could not open a segment until later.
	for i, opened := range []storage.Time{20 * minute, 28 * minute} {
		child := &metadata.Range{
			ID: parent.Children[i], State: metadata.RangeActive, Slice: storage.Slice{Prefix: uint32(i), Depth: 1},
			Parents: []metadata.Parent{{Range: parent.ID}},
		}
		child.Sealed = []*metadata.Segment{{
			ID: storage.SegmentID{Range: child.ID}, State: metadata.SegmentAbandoned,
			CreateTime: opened, SealTime: opened + minute,
		}}
		ranges = append(ranges, child)
	}
	r := mapOf(t, ranges, &v1.GetStorageMapRequest{}).GetRanges()
	got := []int64{r[0].GetEndTime().GetSeconds(), r[1].GetStartTime().GetSeconds(), r[2].GetStartTime().GetSeconds()}
	if want := []int64{1200, 1200, 1200}; !slices.Equal(got, want) {
		t.Errorf("got the split at the seconds %v, want %v", got, want)
	}
}

func TestStorageMapOfALongHistoryIsBoundedAndComplete(t *testing.T) {
	for _, count := range []int{1, 2048} {
		var ranges []*metadata.Range
		for seq := range uint32(count) {
			r := &metadata.Range{ID: rangeID(seq), State: metadata.RangeActive}
			if count > 1 {
				r.Slice = storage.Slice{Prefix: seq, Depth: 11}
			}
			for i := range storage.Time(metadata.MaxSegments / count) {
				addSegment(r, (i+1)*minute, (i+2)*minute, i%2 == 0, true)
			}
			ranges = append(ranges, r)
		}
		spans, segments, bytes := 0, uint64(0), uint64(0)
		last := ranges[0].Last().SealTime
		for _, r := range mapOf(t, ranges, &v1.GetStorageMapRequest{To: rpc.Timestamp(last)}).GetRanges() {
			for _, s := range r.GetSpans() {
				spans, segments, bytes = spans+1, segments+s.GetLocal()+s.GetUploaded(), bytes+s.GetBytes()
			}
		}
		if want := uint64(metadata.MaxSegments / count * count); segments != want || bytes != 100*want ||
			spans < defaultIntervals || spans > min(count*defaultIntervals, spanBudget)+count {
			t.Errorf("%d ranges: %d spans hold %d segments and %d bytes", count, spans, segments, bytes)
		}
	}
}
