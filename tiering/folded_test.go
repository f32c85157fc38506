package tiering

import (
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

// randomHistory returns ranges whose seal times overlap, tie, and sometimes fall.
func randomHistory(rng *rand.Rand) Input {
	in := Input{Now: storage.Time(2 * RestoreGrace), ClockTrusted: true, Policy: Policy{Resolved: true}}
	total := 0
	for r := range 1 + rng.IntN(3) {
		at, base := in.Now-200, storage.Offset(0)
		restored := []storage.Time{0, 0, 0, 1, in.Now - 100}[rng.IntN(5)]
		in.Ranges = append(in.Ranges, Range{ID: storage.RangeID{Seq: uint32(r)}})
		for seq := range rng.IntN(30) {
			at += storage.Time(rng.IntN(12) - 2)
			size := uint64(1 + rng.IntN(9))
			in.Ranges[r].Segments = append(in.Ranges[r].Segments, Segment{
				Seq: uint32(seq), Base: base, End: storage.EndAfter(base, size), Bytes: size + 1, DataBytes: size,
				SealTime: at, Restored: restored, Tiered: true,
			})
			base += storage.Offset(size)
			total += int(size + 1)
		}
	}
	in.Policy.RetentionAge = Limit[time.Duration]{rng.IntN(2) == 0, time.Duration(rng.IntN(220))}
	in.Policy.RetentionBytes = Limit[uint64]{rng.IntN(3) > 0, uint64(rng.IntN(total + 2))}
	return in
}

// foldRandomly returns in with random runs folded, and their pages.
func foldRandomly(rng *rand.Rand, in Input) (Input, map[storage.SegmentID][]Segment) {
	pages := map[storage.SegmentID][]Segment{}
	in.Ranges = slices.Clone(in.Ranges)
	for i, r := range in.Ranges {
		in.Ranges[i].Segments = nil
		for run := range slices.Chunk(r.Segments, 1+rng.IntN(8)) {
			if rng.IntN(5) == 0 {
				in.Ranges[i].Segments = append(in.Ranges[i].Segments, run...)
				continue
			}
			entry := run[0]
			entry.Bytes, entry.DataBytes = 0, 0
			for _, s := range run {
				entry.End, entry.Bytes, entry.DataBytes = s.End, entry.Bytes+s.Bytes, entry.DataBytes+s.DataBytes
				entry.Folded = Folded{entry.Folded.Segments + 1, max(entry.Folded.NewestSeal, s.SealTime)}
			}
			pages[storage.SegmentID{Range: r.ID, Seq: entry.Seq}] = run
			in.Ranges[i].Segments = append(in.Ranges[i].Segments, entry)
		}
	}
	return in, pages
}

// With unreadable pages, less may expire, but never more.
func TestFoldingDoesNotChangeExpiry(t *testing.T) {
	inv.Covers(t, "INV-T19")
	for seed := range uint64(5000) {
		rng := rand.New(rand.NewPCG(seed, 0))
		plain := randomHistory(rng)
		want := NewPlan(plain)
		in, pages := foldRandomly(rng, plain)
		in.ReadPage = func(id storage.SegmentID) []Segment { return pages[id] }
		if got := NewPlan(
			in,
		); !reflect.DeepEqual(got.Actions, want.Actions) ||
			!reflect.DeepEqual(got.Expired, want.Expired) {
			t.Fatalf("seed %d: got %v %v, want %v %v", seed, got.Actions, got.Expired, want.Actions, want.Expired)
		}
		in.ReadPage = func(id storage.SegmentID) []Segment { return [][]Segment{nil, pages[id]}[rng.IntN(2)] }
		for r, got := range NewPlan(in).Expired {
			if got.Segments > want.Expired[r].Segments {
				t.Fatalf("seed %d: %v expire without some pages, and %v with them", seed, got, want.Expired[r])
			}
		}
	}
}

func TestExpiryReadsOnlyThePagesAtItsEdge(t *testing.T) {
	in := Input{Now: 1 << 20, ClockTrusted: true, Policy: Policy{Resolved: true, RetentionBytes: Max[uint64](10_005)}}
	for r := range uint32(2) {
		in.Ranges = append(in.Ranges, Range{ID: storage.RangeID{Seq: r}})
		for i := range uint32(1000) {
			in.Ranges[r].Segments = append(in.Ranges[r].Segments, Segment{
				Seq: 10 * i, Base: storage.Offset(10 * i), End: storage.End(10*i + 10), Bytes: 10, Tiered: true,
				SealTime: storage.Time(10*i + 5*r), Folded: Folded{10, storage.Time(10*i + 5*r + 9)},
			})
		}
	}
	reads := 0
	in.ReadPage = func(storage.SegmentID) []Segment { reads++; return nil }
	if got := NewPlan(in).Actions; reads != 1 || len(got) != 2 || got[0].Start < 4980 {
		t.Errorf("%d pages read for %v", reads, got)
	}
}

func TestEvictionsForFolding(t *testing.T) {
	evictions := func(n int, bytes uint64, keep int, localAge Limit[time.Duration]) int {
		r := Range{}
		for i := range n {
			r.Segments = append(r.Segments, Segment{
				Seq: uint32(i), Base: storage.Offset(i), End: storage.End(i + 1), Bytes: bytes, Tiered: true, Local: 3,
			})
		}
		actions := NewPlan(Input{
			Now: 1, ClockTrusted: true, Policy: Policy{Resolved: true, LocalAge: localAge}, Ranges: []Range{r},
			KeepSmall: keep, OmitReasons: true,
		}).Actions
		for i, a := range actions {
			if a.Kind != Evict || a.Segment.Seq != uint32(i) {
				t.Fatalf("action %d: %+v", i, a)
			}
		}
		return len(actions)
	}
	off, year := Limit[time.Duration]{}, Max(365*24*time.Hour)
	for name, c := range map[string][2]int{
		"small":                {evictions(100, SmallSegment-1, 64, off), 36},
		"large":                {evictions(100, SmallSegment, 64, off), 0},
		"with local retention": {evictions(100, 1, 64, year), 0},
		"without folding":      {evictions(EvictAbove+7, 1, 0, off), 0},
		"near the limit":       {evictions(EvictAbove+7, SmallSegment, 64, year), 7},
	} {
		if c[0] != c[1] {
			t.Errorf("%s: %d evictions, want %d", name, c[0], c[1])
		}
	}
}

// Ranges that seal together also expire together. An unreadable page does not use up the limit.
func TestExpiryByAgeReadsALimitedNumberOfPages(t *testing.T) {
	in := Input{
		Now: 10, ClockTrusted: true, Policy: Policy{Resolved: true, RetentionAge: Max[time.Duration](5)}, MaxPages: 2,
	}
	for r := range uint32(10) {
		in.Ranges = append(in.Ranges, Range{
			ID: storage.RangeID{Seq: r}, Segments: []Segment{{End: 2, SealTime: 1, Tiered: true, Folded: Folded{2, 9}}},
		})
	}
	reads := 0
	in.ReadPage = func(storage.SegmentID) []Segment {
		if reads++; reads == 1 {
			return nil
		}
		return []Segment{{End: 1, SealTime: 1, Tiered: true}, {Seq: 1, Base: 1, End: 2, SealTime: 9, Tiered: true}}
	}
	if got := NewPlan(in).Actions; reads != 3 || len(got) != 2 {
		t.Errorf("%d pages read for %v", reads, got)
	}
}

func TestBackupIntervalDoesNotShortenLocalRetention(t *testing.T) {
	countEvictedHours := func(perHour int, bytesPerHour uint64) int {
		in := Input{
			Now: storage.Time(100 * time.Hour), ClockTrusted: true, Policy: Policy{Resolved: true, Tiering: true},
			KeepSmall: 64, SegmentMaxAge: time.Hour, Ranges: []Range{{}},
		}
		for i := range 100 * perHour {
			in.Ranges[0].Segments = append(in.Ranges[0].Segments, Segment{
				Seq: uint32(i), Base: storage.Offset(i), End: storage.End(i + 1), Bytes: bytesPerHour / uint64(perHour),
				SealTime: storage.Time(i) * storage.Time(time.Hour) / storage.Time(perHour),
				Tiered:   true, Local: 3, SealedByAge: true,
			})
		}
		return len(NewPlan(in).Actions) / perHour
	}
	for bytes, want := range map[uint64]int{SmallSegment / 2: 100 - 64, SmallSegment * 2: 0} {
		for _, perHour := range []int{1, 12} {
			if got := countEvictedHours(perHour, bytes); got != want {
				t.Errorf("%d bytes in %d segments an hour: %d hours are evicted, want %d", bytes, perHour, got, want)
			}
		}
	}
}

func TestEarlySealsRaiseTheEntriesThatStayLocal(t *testing.T) {
	const perRange = 64 * 12
	for _, c := range []struct {
		ranges, kept int
		isEarly      bool
	}{
		{100, 100 * perRange, true},
		{100, EvictAbove, false},
		{110, MaxKeptEntries, true},
		{200, EntryLimit - 200*7*24, true},
		{300, EvictAbove, true},
	} {
		in := Input{
			Now: storage.Time(64 * time.Hour), ClockTrusted: true, Policy: Policy{Resolved: true, Tiering: true},
			KeepSmall: 64, SegmentMaxAge: time.Hour, Ranges: make([]Range, c.ranges), OmitReasons: true,
		}
		for r := range in.Ranges {
			in.Ranges[r].ID.Seq = uint32(r)
			for i := range perRange {
				in.Ranges[r].Segments = append(in.Ranges[r].Segments, Segment{
					Seq: uint32(i), Base: storage.Offset(i), End: storage.End(i + 1), Bytes: SmallSegment, Local: 3,
					SealTime: storage.Time(i) * storage.Time(5*time.Minute), Tiered: true, SealedByAge: c.isEarly,
				})
			}
		}
		if kept := c.ranges*perRange - len(NewPlan(in).Actions); kept != c.kept {
			t.Errorf("%+v: %d segments stay local", c, kept)
		}
	}
}
