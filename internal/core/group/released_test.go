package group

import (
	"crypto/sha256"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/storage"
)

// releasedDigest is what this file computes in version 0.2.0. Brokers of
// different versions apply the same log, so it must never be updated.
const releasedDigest = "205e43fa4e0a44304f989402240083ba2abf78f9eea9fe97dfc117bddbaf75f7"

// TestResultsMatchRelease applies random commands, valid or not, and compares
// every result and error text with those of the released state machine.
func TestResultsMatchRelease(t *testing.T) {
	digest := sha256.New()
	for seed := range uint64(500) {
		applyRandomCommands(rand.New(rand.NewPCG(seed, 0)), digest)
	}
	if got := fmt.Sprintf("%x", digest.Sum(nil)); got != releasedDigest {
		t.Errorf("results have digest %s, want %s", got, releasedDigest)
	}
}

func applyRandomCommands(rng *rand.Rand, results io.Writer) {
	l := &log{given: map[storage.Position]int{}}
	start := []frontier.Position{{Range: l.add(storage.Slice{})}}
	manifest := l.ended()
	var g *Group
	for step := range 200 {
		r := l.ranges[len(l.ranges)-1-rng.IntN(min(len(l.ranges), 12))]
		c := Change{Kind: Heartbeat, Time: storage.Time(step), Member: MemberID{byte(1 + rng.IntN(3))}}
		switch n := rng.IntN(100); {
		case g == nil || n < 6:
			c.Kind, c.SessionMS, c.Start = Join, MinSessionMS, start
		case n < 20:
			l.split(r)
		case n < 35:
			l.merge(r)
		case n < 55:
			l.append(storage.Position(rng.Uint64()))
		case n < 58:
			c.Kind = Leave
		case n < 60:
			c.Kind, c.Start, c.Force = Reset, start, true
		case n < 63:
			manifest = l.ended()
		case n < 64:
			l.restore(manifest, func(records int) int { return rng.IntN(records + 1) })
			manifest = l.ended()
			c.Kind, c.Start = Restore, SelectPositions(g, func(*Position) bool { return true }).Positions
		}
		if c.Kind == Heartbeat || c.Kind == Leave {
			c.Generation = g.Generation - uint64(rng.IntN(5)/4)
			for range rng.IntN(4) {
				c.Commits = append(c.Commits, Commit{Position: drawPosition(rng, l, g), Idle: rng.IntN(2) == 0})
			}
		}
		next, err := Apply(g, &c, l)
		if err != nil {
			_, _ = fmt.Fprintln(results, err)
			continue
		}
		g = next
		// The release had no CrashState, so only a zero one is left out.
		positions := strings.ReplaceAll(fmt.Sprint(g.Positions), " "+fmt.Sprint(CrashState{}), "")
		_, _ = fmt.Fprintln(results, g.Version, g.Generation, g.Committed, g.Members, positions)
	}
}

// drawPosition returns a position at, after or unrelated to one of the group's.
func drawPosition(rng *rand.Rand, l *log, g *Group) frontier.Position {
	p := g.Positions[rng.IntN(len(g.Positions))].Position
	r := l.ranges[p.Range.Seq]
	switch rng.IntN(6) {
	case 0:
		return p
	case 1:
		r = l.ranges[rng.IntN(len(l.ranges))]
	}
	for len(r.Children) > 0 && rng.IntN(2) == 0 {
		r = l.ranges[r.Children[rng.IntN(len(r.Children))].Seq]
	}
	low, high := r.Slice.Halves()
	parts := append(slices.Repeat([]storage.Slice{r.Slice}, 20), low, high)
	offset := rng.IntN(len(r.records)+1) + rng.IntN(20)/19
	return frontier.Position{Range: r.ID, Slice: parts[rng.IntN(len(parts))], Offset: storage.Offset(offset)}
}
