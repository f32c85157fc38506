package restore

import (
	"context"
	"slices"
	"sort"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/manifests"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
	"github.com/malachilog/malachi/tiering/page"
)

// longHistory is a bucket with the pages of a topic. It computes the listing of their objects
// instead of storing them.
type longHistory struct {
	*memstore.Store
	manifest *manifest.Topic
	segments int // of each range
	latency  time.Duration
	lists    atomic.Int64
	listings listingCache
}

// newLongHistory returns a topic with 2^depth ranges.
func newLongHistory(t testing.TB, depth uint8, segments int) *longHistory {
	h := &longHistory{Store: memstore.New(memstore.Config{}), manifest: topic(), segments: segments}
	h.manifest.InitialRanges = 1 << depth
	for seq := range uint32(1) << depth {
		h.addRange(t, active(rangeID(0, seq), storage.Slice{Prefix: seq, Depth: depth}), segments)
	}
	return h
}

func (h *longHistory) addRange(t testing.TB, r manifest.Range, segments int) {
	r.SealedEnd, r.NextSegment = storage.End(segments), uint32(segments)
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
		r.Segments = append(r.Segments, manifests.FromSegment(folded))
	}
	h.manifest.Ranges = append(h.manifest.Ranges, r)
}

func (h *longHistory) List(_ context.Context, prefix, after string, _ int) (p objectstore.Page, _ error) {
	h.lists.Add(1)
	<-time.After(h.latency)
	ranges := slices.SortedFunc(slices.Values(h.manifest.Ranges), func(a, b manifest.Range) int {
		return strings.Compare(a.ID.String(), b.ID.String())
	})
	key := func(i int) string {
		id := storage.SegmentID{Range: ranges[i/h.segments].ID, Seq: uint32(i % h.segments)}
		return tiering.Name{Segment: id, Base: storage.Offset(id.Seq), Attempt: 1}.Key(h.manifest.Cluster)
	}
	total := len(ranges) * h.segments
	i := sort.Search(total, func(i int) bool { return key(i) > after })
	for ; i < total && len(p.Objects) < objectstore.MaxList && strings.HasPrefix(key(i), prefix); i++ {
		p.Objects = append(p.Objects, objectstore.Info{Key: key(i), Size: 10})
	}
	p.More = i < total
	return p, nil
}

// plan plans the restore, and returns the number of requests.
func (h *longHistory) plan(t testing.TB, restoreID string) int {
	t.Helper()
	requests := func() int { return int(h.lists.Load()) + h.Calls(memstore.Get) + h.Calls(memstore.Head) }
	before := requests()
	src := Source{Bucket: h, URL: "here", restoreID: restoreID, listings: &h.listings}
	in, err := Gather(t.Context(), src, h.manifest)
	if err != nil {
		t.Fatal(err)
	}
	in.Timeline = 1
	p, err := Plan(in)
	if err != nil || p.Segments != h.segments*len(h.manifest.Ranges) || len(p.Holes) > 0 ||
		len(p.State.Ranges[0].Segments) != len(h.manifest.Ranges[0].Segments) {
		t.Fatalf("got %+v, %v; want all segments of the manifest, without holes", p, err)
	}
	return requests() - before
}

func TestRestoreListsConcurrentlyAndOnce(t *testing.T) {
	const objects, fewest = 32_768, 33
	for _, depth := range []uint8{0, 4, 8} {
		synctest.Test(t, func(t *testing.T) {
			h, began := newLongHistory(t, depth, objects>>depth), time.Now()
			h.latency = time.Second
			h.plan(t, "restore")
			if again := h.plan(t, "restore"); again > 0 {
				t.Errorf("the second plan takes %d requests", again)
			}
			trips, pages := int(time.Since(began)/h.latency), max(objects/page.MaxEntries, 1<<depth)
			t.Logf("%d ranges: %d listings in %d round trips", 1<<depth, h.lists.Load(), trips)
			if h.lists.Load() > fewest*12/10 || trips > 9 || h.Calls(memstore.Get) != pages {
				t.Errorf("too many requests, with %d for %d pages", h.Calls(memstore.Get), pages)
			}
		})
	}
}

func TestListingServesOneRestoreOfOneManifest(t *testing.T) {
	inv.Covers(t, "INV-B22")
	synctest.Test(t, func(t *testing.T) {
		h := newLongHistory(t, 0, 10)
		requireListing := func(id, when string) {
			if h.plan(t, id) == 0 {
				t.Errorf("a listing is reused %s", when)
			}
		}
		for _, id := range []string{"", "", "first", "second"} {
			requireListing(id, "by another restore")
		}
		h.manifest.MetaVersion++
		requireListing("second", "for another manifest")
		<-time.After(listingLifetime + time.Second)
		requireListing("second", "after its lifetime")
	})
}

func BenchmarkPlanOfAMillionSegments(b *testing.B) {
	h := newLongHistory(b, 0, 1_000_000)
	for b.Loop() {
		b.ReportMetric(float64(h.plan(b, "")), "requests")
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
