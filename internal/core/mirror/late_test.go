package mirror

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/testutil/testseed"
	"github.com/malachilog/malachi/storage"
)

// lateCall is a call of AppendLateBatch that has taken some of its steps.
type lateCall struct {
	step     int
	replaced int64
	claim    Late
}

// Three calls race, and can fail after any step, while the source grows and returns batches of any
// length.
func TestLateRecordsAreAppendedOnceThroughCrashes(t *testing.T) {
	inv.Covers(t, "INV-B32")
	rng, total := rand.New(rand.NewPCG(testseed.For(t), 0)), int64(0)
	for range 500 {
		var calls [3]lateCall
		high, appended := int64(1), int64(0)
		g := &group.Group{Copied: true, Offsets: group.Offsets{{Partition: 1}}}
		store := func(replaced int64, l Late) bool {
			next, err := group.Apply(g, &group.Change{
				Kind: group.Store, Copies: true, Offsets: group.Offsets{l.ToOffset(0, storage.CurrentLevel)},
				Replaced: group.Offsets{{Next: replaced}},
			}, nil)
			g = cmp.Or(next, g)
			return err == nil
		}
		for range 200 {
			high++
			c, continues := &calls[rng.IntN(len(calls))], true
			switch c.step {
			case 0:
				l := FindLate(g, 0, 0)
				c.replaced = g.Offsets.Find(0).Next
				var err error
				c.claim, err = l.Claim(l.End, l.End+1+rng.Int64N(high-l.End))
				continues = err == nil
			case 1:
				continues = store(c.replaced, c.claim)
			case 2: // the batch's end is its sequence, so the primary stores only a higher one
				if c.claim.Claimed > appended && c.claim.End != appended {
					t.Fatalf("the span %+v follows offset %d", c.claim, appended)
				}
				appended = max(appended, c.claim.Claimed)
			case 3:
				store(c.claim.ToOffset(0, storage.CurrentLevel).Next, c.claim.Confirm())
				continues = false
			}
			c.step++
			if !continues || rng.IntN(6) == 0 {
				c.step = 0
			}
			if end := FindLate(g, 0, 0).End; end > appended {
				t.Fatalf("offset %d is confirmed, but the topic ends at %d", end, appended)
			}
		}
		total += FindLate(g, 0, 0).End
	}
	if total == 0 {
		t.Error("nothing was appended")
	}
}

func TestCommitsStopAtTheCopiedEndOfEachPartition(t *testing.T) {
	commits := group.Offsets{{Partition: 0, Next: 9}, {Partition: 1, Next: 3}, {Partition: 2, Next: 9}}
	want := group.Offsets{{Partition: 0, Next: 5}, {Partition: 1, Next: 3}, {Partition: 2, Next: 0}}
	if got := LimitToCopy(commits, []int64{5, 7, 0}); !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
