package copier

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/testutil/testseed"
)

// A pipeline writes one output for each input, and then commits. Two copiers take turns, and their
// calls arrive in any order. The source can be lost after any step.
func TestRewoundPipelineSkipsNoInput(t *testing.T) {
	inv.Covers(t, "INV-B33")
	rng, checkpoints := rand.New(rand.NewPCG(testseed.For(t), 0)), 0
	for range 500 {
		var written, committed, copied int64
		var pending [2]struct{ commit, high int64 }
		var calls []group.Change
		send := func(kind group.Kind, offset int64) {
			calls = append(calls, group.Change{Kind: kind, Copies: true, Offsets: group.Offsets{{Next: offset}}})
		}
		output := &v1.Mirror{
			Origin:     &v1.TopicMirror{State: v1.TopicMirror_COPYING},
			Partitions: []*v1.MirrorPartition{{EndOffset: &copied}},
		}
		g := &group.Group{Copied: true, Offsets: group.Offsets{{}}}
		for range 200 {
			p := &pending[rng.IntN(2)]
			switch n := rng.IntN(7); {
			case n == 0:
				written += rng.Int64N(5)
			case n == 1:
				committed = written
			case n == 2:
				copied += rng.Int64N(written - copied + 1)
			case n == 3:
				send(group.Store, committed)
			case n == 4 && HasReached(output, []int64{p.high}):
				send(group.Checkpoint, p.commit)
				p.commit, p.high = committed, written
			case len(calls) > 0:
				i := rng.IntN(len(calls))
				next, err := group.Apply(g, &calls[i], nil)
				if err != nil {
					t.Fatal(err)
				}
				g, calls = next, slices.Delete(calls, i, i+1)
			}
			resumed := g.Offsets.With(g.PlanRewind([]int64{0}, false).To).Find(0).Next
			if resumed > copied {
				t.Fatalf("the group resumes at %d, but the output ends at %d", resumed, copied)
			}
			if resumed > 0 {
				checkpoints++
			}
		}
	}
	if checkpoints == 0 {
		t.Error("every rewind went to the log start")
	}
}

func TestMirrorWithOtherOffsetsReachesNothing(t *testing.T) {
	copying, end := &v1.TopicMirror{State: v1.TopicMirror_COPYING}, new(int64(9))
	interrupted := &v1.TopicMirror{State: v1.TopicMirror_INTERRUPTED}
	diverged := &v1.MirrorReport{Stop: v1.MirrorReport_DIVERGED}
	for _, m := range []*v1.Mirror{
		nil,
		{Origin: copying},
		{Origin: copying, Partitions: []*v1.MirrorPartition{{EndOffset: end, Report: diverged}}},
		{Origin: interrupted, Partitions: []*v1.MirrorPartition{{EndOffset: end}}},
	} {
		if HasReached(m, []int64{5}) {
			t.Errorf("%v has reached offset 5", m)
		}
	}
}
