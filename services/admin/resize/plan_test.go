package resize

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/malachilog/malachi/internal/testutil/testseed"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// The range count never exceeds the larger of the initial and target counts.
func TestResizeConvergesFromAnyLayout(t *testing.T) {
	seed := testseed.For(t)
	random := rand.New(rand.NewPCG(seed, 0))
	for range 300 {
		next := uint32(0)
		fresh := func(s storage.Slice) *metadata.Range {
			next++
			return &metadata.Range{ID: storage.RangeID{Seq: next}, Slice: s}
		}
		owners := []*metadata.Range{fresh(storage.Slice{})}
		split := func(i int) {
			low, high := owners[i].Slice.Halves()
			owners = slices.Replace(owners, i, i+1, fresh(low), fresh(high))
		}
		for range random.IntN(40) {
			split(random.IntN(len(owners)))
		}
		depth := uint8(random.IntN(7))
		most := max(len(owners), 1<<depth)
		for rounds := 0; ; rounds++ {
			steps := planResizeStep(owners, depth)
			if len(steps) == 0 {
				break
			}
			if rounds > 100 {
				t.Fatalf("seed %d: no end at %d ranges", seed, len(owners))
			}
			random.Shuffle(len(steps), func(i, j int) { steps[i], steps[j] = steps[j], steps[i] })
			for _, ids := range steps {
				i := slices.IndexFunc(owners, func(r *metadata.Range) bool { return r.ID == ids[0] })
				if len(ids) == 1 {
					split(i)
					continue
				}
				whole, halves := owners[i].Slice.MergeWith(owners[i+1].Slice)
				if !halves || owners[i+1].ID != ids[1] {
					t.Fatalf("seed %d: %v are no halves", seed, ids)
				}
				owners = slices.Replace(owners, i, i+2, fresh(whole))
			}
			if len(owners) > most {
				t.Fatalf("seed %d: %d ranges on the way to %d", seed, len(owners), 1<<depth)
			}
		}
		if len(owners) != 1<<depth || slices.ContainsFunc(owners, func(r *metadata.Range) bool {
			return r.Slice.Depth != depth
		}) {
			t.Fatalf("seed %d: %d ranges, not %d equal ones", seed, len(owners), 1<<depth)
		}
	}
}
