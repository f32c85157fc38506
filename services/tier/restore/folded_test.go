package restore

import (
	"context"
	"sort"
	"strings"
	"testing"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/manifests"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
	"github.com/malachilog/malachi/tiering/page"
)

// longHistory is a bucket with the pages of one range. It computes the listing of their objects
// instead of storing them.
type longHistory struct {
	*memstore.Store
	manifest *manifest.Topic
	segments int
	lists    int
}

func newLongHistory(t testing.TB, segments int) *longHistory {
	t.Helper()
	r := manifest.Range{
		ID: rangeID(0, 0), State: manifest.RangeActive, SealedEnd: storage.End(segments), NextSegment: uint32(segments),
	}
	h := &longHistory{Store: memstore.New(memstore.Config{}), manifest: topic(r), segments: segments}
	for first := 0; first < segments; first += page.MaxEntries {
		p := page.Page{Range: r.ID}
		for i := first; i < min(first+page.MaxEntries, segments); i++ {
			p.Entries = append(p.Entries, page.Entry{
				Seq: uint32(i), Attempt: 1, Base: storage.Offset(i), End: storage.End(i + 1), DataBytes: 9,
				ObjectBytes: 10, SealTime: 5,
			})
		}
		file, ref, err := p.Encode()
		if err == nil {
			_, err = h.Put(t.Context(), ref.Key(h.manifest.Cluster, r.ID), objectstore.ContentOf(file),
				objectstore.PutOptions{})
		}
		if err != nil {
			t.Fatal(err)
		}
		folded := metadata.NewFolded(r.ID, ref, 0, &metadata.Location{Bucket: "here"}, p.Entries)
		h.manifest.Ranges[0].Segments = append(h.manifest.Ranges[0].Segments, manifests.FromSegment(folded))
	}
	return h
}

func (h *longHistory) List(_ context.Context, prefix, after string, _ int) (p objectstore.Page, _ error) {
	h.lists++
	key := func(i int) string {
		id := storage.SegmentID{Range: h.manifest.Ranges[0].ID, Seq: uint32(i)}
		return tiering.Name{Segment: id, Base: storage.Offset(i), Attempt: 1}.Key(h.manifest.Cluster)
	}
	i := sort.Search(h.segments, func(i int) bool { return key(i) > after })
	for ; i < h.segments && len(p.Objects) < objectstore.MaxList && strings.HasPrefix(key(i), prefix); i++ {
		p.Objects = append(p.Objects, objectstore.Info{Key: key(i), Size: 10})
	}
	p.More = i < h.segments
	return p, nil
}

// plan plans the restore, and returns the number of requests.
func (h *longHistory) plan(t testing.TB) int {
	t.Helper()
	requests := func() int { return h.lists + h.Calls(memstore.Get) + h.Calls(memstore.Head) }
	before := requests()
	in, err := Gather(t.Context(), Source{Bucket: h, URL: "here"}, h.manifest)
	if err != nil {
		t.Fatal(err)
	}
	in.Timeline = 1
	p, err := Plan(in)
	if err != nil || p.Segments != h.segments || len(p.Holes) > 0 ||
		len(p.State.Ranges[0].Segments) != len(h.manifest.Ranges[0].Segments) {
		t.Fatalf("%+v, %v", p, err)
	}
	return requests() - before
}

func TestPlanReadsEachPageAndListsOnce(t *testing.T) {
	const pages, lists, ends = 10, 20, 2 // the ends are where unfolded objects would be
	if got := newLongHistory(t, 20_000).plan(t); got != pages+lists+ends {
		t.Errorf("%d requests", got)
	}
}

func BenchmarkPlanOfAMillionSegments(b *testing.B) {
	h := newLongHistory(b, 1_000_000)
	for b.Loop() {
		b.ReportMetric(float64(h.plan(b)), "requests")
	}
}

// A lifecycle rule can delete more folded segments than a topic can have entries.
func TestHolesAreJoinedToFitTheEntryLimit(t *testing.T) {
	const holes = metadata.MaxSegments + 1
	all := make([]manifest.Segment, holes+1)
	for i := range all {
		all[i] = sealed(uint32(i), storage.Offset(10*i), 1)
	}
	p, err := Plan(Input{
		Manifest: topic(
			active(rangeID(0, 0), storage.Slice{}, all...),
		),
		UID:      rangeID(0, 0).Topic,
		Name:     "t",
		Timeline: 1,
		Locate: func(_ storage.RangeID, s *manifest.Segment) string {
			return map[bool]string{true: "here"}[s.Seq == holes]
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	if got := p.State.Ranges[0].Segments; len(got) != 2 || got[0].HasData() || p.Segments != 1 || len(p.Holes) != 1 ||
		p.Holes[0].From != 0 || p.Holes[0].To != 10*holes {
		t.Errorf("%d entries, %d holes", len(got), len(p.Holes))
	}
}
