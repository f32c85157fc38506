package group

import (
	"testing"

	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/storage"
)

// resizeTo splits or merges all open ranges until there are n, and returns them.
func (l *log) resizeTo(open []*logRange, n int) []*logRange {
	for len(open) != n {
		first := len(l.ranges)
		for i, r := range open {
			if len(open) < n {
				low, high := r.Slice.Halves()
				l.close(r, l.add(low, r.ID), l.add(high, r.ID))
			} else if i%2 == 1 {
				whole, _ := r.Slice.MergeWith(open[i-1].Slice)
				child := l.add(whole, open[i-1].ID, r.ID)
				l.close(open[i-1], child)
				l.close(r, child)
			}
		}
		open = l.ranges[first:]
	}
	return open
}

// prepareResize returns a group with unread records at the first size, and the
// cursor of its member, which has followed the topic through the other sizes.
func prepareResize(tb testing.TB, sizes []int) (*Group, Cursor, *log) {
	tb.Helper()
	l := &log{}
	root := l.add(storage.Slice{})
	open := l.resizeTo(l.ranges, sizes[0])
	for _, r := range open {
		r.records = make([]keyed, 1)
	}
	join := Change{Kind: Join, Member: MemberID{1}, SessionMS: MinSessionMS, Start: []frontier.Position{{Range: root}}}
	g, err := Apply(nil, &join, l)
	if err != nil {
		tb.Fatal(err)
	}
	for _, n := range sizes[1:] {
		open = l.resizeTo(open, n)
	}
	at := Cursor{Member: join.Member, Generation: g.Generation}
	for _, r := range open {
		at.Positions = append(at.Positions, frontier.Position{Range: r.ID, Slice: r.Slice, Offset: 1})
	}
	return g, at, l
}

var resizes = [][]int{{1, 2048}, {1024, 2048}, {2048, 1024}, {2048, 1}, {2048}, {2048, 1, 2048}}

func buildCommit(g *Group, at Cursor, v frontier.View) *Change {
	return &Change{Kind: Heartbeat, Member: at.Member, Generation: g.Generation, Commits: ListCommits(g, at, v)}
}

// countingView counts range lookups, a measure of work that needs no clock.
type countingView struct {
	*log
	lookups int
}

func (v *countingView) Range(id storage.RangeID) (frontier.Range, bool) {
	v.lookups++
	return v.log.Range(id)
}

func TestCommitCostAfterResize(t *testing.T) {
	for _, sizes := range resizes {
		g, at, l := prepareResize(t, sizes)
		v := &countingView{log: l}
		allocs := testing.AllocsPerRun(1, func() {
			v.lookups = 0
			next, err := Apply(g, buildCommit(g, at, v), v)
			if err != nil || len(next.Positions) != len(at.Positions) {
				t.Fatalf("sizes %v: the commit was not recorded: %v", sizes, err)
			}
		})
		if v.lookups > 150*2048 || allocs > 12*2048 {
			t.Errorf("sizes %v: %d lookups and %.0f allocations", sizes, v.lookups, allocs)
		}
	}
}
