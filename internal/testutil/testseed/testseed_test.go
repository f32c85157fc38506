package testseed

import (
	"flag"
	"testing"

	"pgregory.net/rapid"
)

func TestRoundsDifferAndRepeat(t *testing.T) {
	flag.Set("rapid.seed", "1")
	sums := map[uint64]bool{}
	for _, round := range []int{0, 1, 2, 1} {
		StartRound(t, round)
		var sum uint64
		rapid.Check(t, func(t *rapid.T) { sum += rapid.Uint64().Draw(t, "n") })
		sums[sum] = true
	}
	if len(sums) != 3 {
		t.Errorf("three rounds drew %d sets of cases", len(sums))
	}
}
