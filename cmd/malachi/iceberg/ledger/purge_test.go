package ledger

import (
	"slices"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
)

func TestPurgeFollowsBranches(t *testing.T) {
	inv.Covers(t, "INV-I2")
	examined := []Lineage{
		{ID: 1, Sequence: 1, IsOnMain: true, Refs: []string{"early"}},
		{ID: 2, Sequence: 2, Parent: 1, IsOnMain: true},
		{ID: 3, Sequence: 3, Parent: 2, IsOnMain: true},
		{ID: 4, Sequence: 4, Parent: 3, IsOnMain: true, Refs: []string{"main"}},
	}
	purge := NewPurge(examined, map[int64]bool{3: true})
	ids, blocking := purge.Plan(append(examined,
		Lineage{ID: 5, Sequence: 5, Parent: 3},
		Lineage{ID: 6, Sequence: 6, Parent: 5, Refs: []string{"from the rows"}},
		Lineage{ID: 7, Sequence: 7, Parent: 1, Refs: []string{"from before them"}},
		Lineage{ID: 8, Sequence: 8, Parent: 4, Refs: []string{"from after them"}},
		Lineage{ID: 9, Sequence: 9, Parent: 99, Refs: []string{"from an expired snapshot"}},
	))
	want := []string{"from an expired snapshot", "from the rows"}
	if !slices.Equal(ids, []int64{2, 3, 5}) || !slices.Equal(blocking, want) {
		t.Errorf("got %v and %q, want [2 3 5] and %q", ids, blocking, want)
	}
	if ids, blocking := NewPurge(examined, nil).Plan(examined); len(ids)+len(blocking) > 0 {
		t.Errorf("without rows: got %v and %q, want nothing", ids, blocking)
	}
}

func TestSteadyErasuresCompleteSoonAfterTheirSnapshots(t *testing.T) {
	const passesPerDay = int64(24 * time.Hour / GatherTime)
	s := New("orders")
	for pass := int64(1); pass <= 30*passesPerDay; pass++ {
		now := time.Unix(0, 0).Add(time.Duration(pass) * GatherTime)
		s.Erasures.Request([]Erasure{{Requested: now}}, Position{})
		s.Erasures.BeginPurge(Purge{Count: 1, Through: pass, AwaitsCatalog: true}, nil, Position{})
		oldest := []Lineage{{ID: 1, Sequence: pass - 5*passesPerDay, IsOnMain: true}}
		s.Erasures.Complete(s.Erasures.CountPurged(oldest))
		// This leaves the catalog a day for its expiry.
		isLate := s.FindOldestErasure().Sub(now) < 24*time.Hour
		if isLate || len(s.Erasures.Purges) > maxPurges || s.Erasures.Total() != pass {
			t.Fatalf("at %v, the table has %+v", now, s.Erasures)
		}
	}
}

func TestPurgeLeavesTheOriginOfLaterMarkers(t *testing.T) {
	var p Pending
	first, second := []Erasure{{Marker: "a"}}, []Erasure{{Marker: "b"}}
	p.Request(first, Position{Cursor: "before a"})
	p.Request(second, Position{Cursor: "before b"})
	if p.Origin.Cursor != "before a" {
		t.Errorf("with both markers, the origin is %v", p.Origin)
	}
	p.BeginPurge(Purge{Count: 1}, second, Position{Cursor: "after a"})
	if p.Origin.Cursor != "after a" || p.CountListed() != 1 {
		t.Errorf("after the first pass: %+v", p)
	}
	p.BeginPurge(Purge{Count: 1}, nil, Position{Cursor: "after b"})
	if p.Origin != nil || p.CountListed() != 0 {
		t.Errorf("after the second pass: %+v", p)
	}
}

func TestEachSnapshotHasAWitnessUntilItExpires(t *testing.T) {
	var p Pending
	chosen := ChooseWitnesses(map[int64][]int64{1: {5}, 2: {9, 5}, 3: {5, 9}, 4: {9}})
	if want := []Witness{{5, 1, 3}, {9, 4, 4}}; !slices.Equal(chosen, want) {
		t.Fatalf("got %v, want %v", chosen, want)
	}
	p.UpdateWitnesses(chosen, []Lineage{{Sequence: 2}, {Sequence: 5}})
	if !slices.Equal(p.Witnesses, chosen[:1]) {
		t.Errorf("after an expiry: got %v, want %v", p.Witnesses, chosen[:1])
	}
}

func TestReplayedMarkerPrecedesTheNextRecordOfItsPartition(t *testing.T) {
	var r Replay
	key := []byte("anna")
	r.AddRecord("earlier", key, new(int64(1)))
	r.AddMarker(Erasure{Digest: DigestOf(key), Partition: new(int64(1))})
	r.AddRecord("elsewhere", key, new(int64(2)))
	r.AddRecord("deleted", key, new(int64(1)))
	r.AddRecord("next", key, new(int64(1)))
	markers := r.PlaceMarkers(map[string]int64{"elsewhere": 3, "earlier": 4, "next": 7}, 10)
	if len(markers) != 1 || markers[0].Before != 7 {
		t.Errorf("got %+v, want one marker before the row 7", markers)
	}
}
