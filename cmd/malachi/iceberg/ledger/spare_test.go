package ledger

import (
	"slices"
	"testing"
)

func TestCleanTagStaysCleanWhenItsNeighborsExpire(t *testing.T) {
	holder := Lineage{ID: 1, Sequence: 1, Refs: []string{"monday"}}
	later := Lineage{ID: 3, Sequence: 3, Parent: 2, IsOnMain: true, Refs: []string{"tuesday"}}
	pending := Pending{Purges: []Purge{{Count: 1, Through: 1}}}.SpareCleanRefs([]Lineage{holder, later})
	later.IsOnMain = false
	if _, blocking := pending.Purges[0].Plan([]Lineage{holder, later}); !slices.Equal(blocking, holder.Refs) {
		t.Errorf("the erasure waits for %v, want only monday", blocking)
	}
}

func TestLaterPurgeCompletesTheEarlierOnes(t *testing.T) {
	pending := Pending{Purges: []Purge{{Count: 1, Through: 1}, {Count: 1, Through: 4, Spared: []int64{3}}}}
	if n := pending.CountPurged([]Lineage{{ID: 3, Sequence: 3}}); n != 2 {
		t.Errorf("%d purges are complete, want 2", n)
	}
}
