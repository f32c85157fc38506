package admin

import (
	"context"
	"errors"
	"slices"
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/page"
)

func TestPagingContinuesAfterDeletedEntry(t *testing.T) {
	const timeline = "0000000000000000-"
	all := []string{
		timeline + "2/0", timeline + "2/9", timeline + "2/10", timeline + "10/0", timeline + "10/1",
		"00000000000000a0-1/0",
	}
	self := func(s string) string { return s }
	for _, gone := range append([]string{""}, all...) {
		var got []string
		left, p := slices.Clone(all), &v1.PageRequest{PageSize: 2}
		for {
			page, next, err := selectPage(p, "s:", left, self, compareNumericIDs)
			if err != nil {
				t.Fatal(err)
			}
			got = append(got, page...)
			if next == "" {
				break
			}
			p.PageToken = next
			if slices.Contains(got, gone) {
				left = slices.DeleteFunc(left, func(s string) bool { return s == gone })
			}
		}
		if !slices.Equal(got, all) {
			t.Errorf("with %q deleted on the way: %q", gone, got)
		}
	}
	if page, next, err := selectPage(nil, "s:", all, self, compareNumericIDs); err != nil || next != "" ||
		len(page) != len(all) {
		t.Errorf("without a request: %q, %q, %v", page, next, err)
	}
	if _, _, err := selectPage(&v1.PageRequest{PageToken: rpc.PageToken("t:", all[0])}, "s:", all, self,
		compareNumericIDs); err == nil {
		t.Error("the token of another list is taken")
	}
}

// listed is a bucket with topics of the uids 1 to 5.
type listed struct{ plans }

func (*listed) Plans(
	_ context.Context, _ string, _ storage.ClusterID, want restore.Options,
) (out []restore.Restorable, err error) {
	for i := want.After[0] + 1; i <= 5 && (want.Limit == 0 || len(out) < want.Limit); i++ {
		out = append(out, restore.Restorable{UID: storage.TopicUID{i}})
	}
	return out, nil
}

func (*listed) Summarize(context.Context, string, storage.ClusterID, restore.Options, bool) (restore.Summary, error) {
	return restore.Summary{}, nil
}

func TestPlanRestoreIsPaginated(t *testing.T) {
	s := New(Deps{Restore: &listed{plans: plans{open: map[string]int{}}}})
	for _, size := range []int32{0, 2, 5} {
		req := &v1.PlanRestoreRequest{From: "dir:/srv"}
		if size > 0 {
			req.Page = &v1.PageRequest{PageSize: size}
		}
		var got []string
		pages := 0
		for more := true; more; pages++ {
			res, err := s.PlanRestore(t.Context(), req)
			if err != nil {
				t.Fatal(err)
			}
			for _, topic := range res.GetTopics() {
				got = append(got, topic.GetUid()[:2])
			}
			if more = res.GetNextPageToken() != ""; more {
				req.Page.PageToken = res.GetNextPageToken()
			}
		}
		if want := map[int32]int{0: 1, 2: 3, 5: 1}[size]; pages != want ||
			!slices.Equal(got, []string{"01", "02", "03", "04", "05"}) {
			t.Errorf("in pages of %d: %d pages with %q", size, pages, got)
		}
	}
}

// A range may have forgotten billions of segments, which paging must not count through.
func TestSegmentPagesBeginAtTheToken(t *testing.T) {
	topic := &metadata.Topic{UID: storage.TopicUID{1}}
	var ranges []*metadata.Range
	var all []*metadata.Segment
	for seq := range uint32(3) {
		r := &metadata.Range{ID: storage.RangeID{Topic: topic.UID, Seq: 9 + seq}, State: metadata.RangeSealed}
		for r.NextSegment = 999_999_997; r.NextSegment < 1_000_000_002; r.NextSegment++ {
			all = append(all, &metadata.Segment{ID: storage.SegmentID{Range: r.ID, Seq: r.NextSegment}})
		}
		r.Sealed, r.Open = all[len(all)-5:len(all)-1], all[len(all)-1]
		ranges = append(ranges, r)
	}
	topic = topic.WithRecoveredRanges(ranges, 1)
	for size := 1; size <= len(all)+1; size++ {
		var got []*metadata.Segment
		for p, more := (&v1.PageRequest{PageSize: int32(size)}), true; more; more = p.GetPageToken() != "" {
			page, next, err := selectSegments(t.Context(), p, "", topic, nil)
			if err != nil || len(page) != min(size, len(all)-len(got)) || len(page) == 0 {
				t.Fatalf("pages of %d: %d segments after %d: %v", size, len(page), len(got), err)
			}
			got, p.PageToken = append(got, page...), next
		}
		if !slices.Equal(got, all) {
			t.Errorf("pages of %d have %d of %d segments", size, len(got), len(all))
		}
	}
}

// A listing stops before an unreadable page, so that only the request that needs it fails.
func TestSegmentPagesIncludeFoldedSegments(t *testing.T) {
	r := &metadata.Range{ID: storage.RangeID{Topic: storage.TopicUID{1}}, State: metadata.RangeActive}
	stored := &page.Page{}
	for seq := range uint32(9) {
		stored.Entries = append(stored.Entries, page.Entry{Seq: seq})
	}
	for part := range slices.Chunk(stored.Entries, 3) {
		r.Sealed = append(r.Sealed, metadata.NewFolded(r.ID, page.Ref{Last: 8}, 0, &metadata.Location{}, part))
	}
	topic := metadata.Topic{UID: r.ID.Topic}.WithRecoveredRanges([]*metadata.Range{r}, 1)
	read := func(_ context.Context, folded *metadata.Segment) (metadata.Page, error) {
		if p, _ := folded.WithPage(stored); folded.ID.Seq < 6 {
			return p, nil
		}
		return metadata.Page{}, storage.ErrCorrupt
	}
	for size := range int32(10) {
		var got []uint32
		var err error
		for p := (&v1.PageRequest{PageSize: size + 1}); err == nil && len(got) < 9; {
			var part []*metadata.Segment
			part, p.PageToken, err = selectSegments(t.Context(), p, "", topic, read)
			for _, seg := range part {
				got = append(got, seg.ID.Seq)
			}
		}
		if !slices.Equal(got, []uint32{0, 1, 2, 3, 4, 5}) || !errors.Is(err, storage.ErrCorrupt) {
			t.Errorf("pages of %d: %v, then %v", size+1, got, err)
		}
	}
	for seq := range uint32(6) {
		first := storage.SegmentID{Range: r.ID, Seq: seq}
		if got, _, err := selectSegments(
			t.Context(),
			nil,
			first.String(),
			topic,
			read,
		); err != nil ||
			got[0].ID != first {
			t.Errorf("from segment %d: %v, %v", seq, got, err)
		}
	}
}

// The page of an expired entry is not rebuilt, so it must not fail listings until the entry is
// removed.
func TestSegmentPagesSkipExpiredEntryWithBadPage(t *testing.T) {
	r := &metadata.Range{ID: storage.RangeID{Topic: storage.TopicUID{1}}, State: metadata.RangeActive}
	folded := metadata.NewFolded(r.ID, page.Ref{Last: 1}, 0, &metadata.Location{}, []page.Entry{{}, {Seq: 1}})
	kept := &metadata.Segment{ID: storage.SegmentID{Range: r.ID, Seq: 2}}
	r.Sealed = []*metadata.Segment{folded.With(metadata.Details{Folded: folded.Folded(), DeleteTime: 1}), kept}
	topic := metadata.Topic{UID: r.ID.Topic}.WithRecoveredRanges([]*metadata.Range{r}, 1)
	missing := func(context.Context, *metadata.Segment) (metadata.Page, error) { return metadata.Page{}, &page.Error{} }
	got, next, err := selectSegments(t.Context(), &v1.PageRequest{}, "", topic, missing)
	if err != nil || next != "" || !slices.Equal(got, []*metadata.Segment{kept}) {
		t.Errorf("listed %v, next page %q: %v", got, next, err)
	}
}
