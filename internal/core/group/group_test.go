package group

import (
	"errors"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/storage"
)

// joined returns a group in which member 1 owns both ranges and member 2 has just joined.
func joined(t *testing.T) (*Group, *log) {
	t.Helper()
	l := &log{given: map[storage.Position]int{}}
	l.add(storage.Slice{Prefix: 0, Depth: 1})
	l.add(storage.Slice{Prefix: 1, Depth: 1})
	start := frontier.Begin(topicUID, []frontier.Range{l.ranges[0].Range, l.ranges[1].Range}).Positions
	var g *Group
	for _, id := range []MemberID{{1}, {2}} {
		var err error
		if g, err = Apply(g, &Change{Kind: Join, Member: id, SessionMS: 30_000, Start: start}, l); err != nil {
			t.Fatal(err)
		}
	}
	return g, l
}

// twoMembers is the same group when member 1 has the lower half, and member 2 the upper one.
func twoMembers(t *testing.T) (*Group, *log) {
	t.Helper()
	g, l := joined(t)
	g, err := Apply(g, &Change{
		Kind: Heartbeat, Member: MemberID{1}, Generation: 2,
		Commits: []Commit{{Position: g.Positions[1].Position, Idle: true}},
	}, l)
	if err != nil {
		t.Fatal(err)
	}
	if g.Positions[0].Owner != (MemberID{1}) || g.Positions[1].Owner != (MemberID{2}) {
		t.Fatalf("got %+v, want members 1 and 2 as the owners", g.Positions)
	}
	return g, l
}

func TestInvalidChangeLeavesStateUnchanged(t *testing.T) {
	inv.Covers(t, "INV-G2", "INV-G3", "INV-G8")
	g, l := twoMembers(t)
	for range 5 {
		l.append(0)
		l.append(1 << 63)
	}
	at := func(i int, o storage.Offset) []Commit {
		p := g.Positions[i].Position
		p.Offset = o
		return []Commit{{Position: p}}
	}
	for name, c := range map[string]struct {
		Change
		want error
	}{
		"another member's range": {
			Change{Kind: Heartbeat, Member: MemberID{1}, Generation: 9, Commits: at(1, 3)}, ErrNotOwner,
		},
		"a range that it had before": {
			Change{Kind: Heartbeat, Member: MemberID{2}, Generation: 2, Commits: at(1, 3)}, ErrNotOwner,
		},
		"unknown member":             {Change{Kind: Heartbeat, Member: MemberID{3}}, ErrNoMember},
		"a member that shows itself": {Change{Kind: Evict, Member: MemberID{1}, Heartbeats: 0}, ErrMemberAlive},
		"a reset under members": {
			Change{Kind: Reset, Start: []frontier.Position{g.Positions[0].Position, g.Positions[1].Position}},
			ErrMembers,
		},
		"a group with members":  {Change{Kind: Delete}, ErrMembers},
		"a session of a moment": {Change{Kind: Join, Member: MemberID{4}, SessionMS: 1}, storage.ErrInvalid},
		"a range that was never there": {
			Change{
				Kind: Heartbeat, Member: MemberID{1},
				Commits: []Commit{{Position: frontier.Position{Range: storage.RangeID{Topic: topicUID, Seq: 9}}}},
			},
			frontier.ErrUnknownRange,
		},
		"unknown change kind": {Change{Kind: 99, Member: MemberID{1}}, storage.ErrInvalid},
	} {
		if now, err := Apply(g, &c.Change, l); !errors.Is(err, c.want) || now != nil {
			t.Errorf("%s: %v, want %v", name, err, c.want)
		}
	}
	back := at(0, 4)
	next, err := Apply(g, &Change{Kind: Heartbeat, Member: MemberID{1}, Generation: 9, Commits: back}, l)
	if err != nil || next.Positions[0].Offset != 4 {
		t.Fatalf("got %+v, %v; want Offset 4", next, err)
	}
	back[0].Offset = 2 // a late copy
	next, err = Apply(next, &Change{Kind: Heartbeat, Member: MemberID{1}, Generation: 9, Commits: back}, l)
	if err != nil || next.Positions[0].Offset != 4 {
		t.Errorf("a late commit moves the group back: %+v, %v", next.Positions, err)
	}
}

// Remaining members keep their ranges, and the generation reflects each reassignment.
func TestLeaveKeepsOtherAssignments(t *testing.T) {
	inv.Covers(t, "INV-G4")
	g, l := twoMembers(t)
	l.split(l.ranges[0])
	l.split(l.ranges[1])
	step := func(c Change) {
		t.Helper()
		next, err := Apply(g, &c, l)
		if err != nil {
			t.Fatal(err)
		}
		g = next
	}
	step(Change{Kind: Rebalance})
	step(Change{Kind: Join, Member: MemberID{3}, SessionMS: 30_000})
	before := map[storage.RangeID]MemberID{}
	for _, p := range g.Positions {
		before[p.Range] = p.Owner
	}
	generation := g.Generation
	step(Change{Kind: Heartbeat, Member: MemberID{1}})
	if g.Generation != generation {
		t.Errorf("a heartbeat changed the generation to %d from %d", g.Generation, generation)
	}
	step(Change{Kind: Leave, Member: MemberID{3}})
	if g.Generation == generation {
		t.Errorf("a member has left, and generation %d stays", generation)
	}
	for _, p := range g.Positions {
		if p.Owner != before[p.Range] || !p.Next.IsZero() {
			t.Errorf("range %d was %x's, and is %x's, then %x's", p.Range.Seq, before[p.Range], p.Owner, p.Next)
		}
	}
}

// A waiting member is woken only by changes to its own assignment or by its removal.
func TestSameAssignmentIgnoresOtherMembers(t *testing.T) {
	g, l := twoMembers(t)
	after := func(g *Group, c Change) *Group {
		t.Helper()
		next, err := Apply(g, &c, l)
		if err != nil {
			t.Fatal(err)
		}
		return next
	}
	third := after(g, Change{Kind: Join, Member: MemberID{3}, SessionMS: 30_000})
	for what, c := range map[string]struct {
		a, b *Group
		m    MemberID
		same bool
	}{
		"nothing":                 {g, g, MemberID{1}, true},
		"a heartbeat":             {g, after(g, Change{Kind: Heartbeat, Member: MemberID{2}}), MemberID{1}, true},
		"another one without any": {g, third, MemberID{1}, true},
		"its own end":             {third, after(third, Change{Kind: Leave, Member: MemberID{3}}), MemberID{3}, false},
		"what another one leaves": {g, after(g, Change{Kind: Leave, Member: MemberID{2}}), MemberID{1}, false},
		"the end of the group":    {g, nil, MemberID{1}, false},
	} {
		if got := SameAssignment(c.a, c.b, c.m); got != c.same {
			t.Errorf("%s: got %v, want %v", what, got, c.same)
		}
	}
}

// A member keeps a revoked range until it has processed all records fetched from it.
func TestRangeWithUnprocessedRecordsIsNotReleased(t *testing.T) {
	inv.Covers(t, "INV-G1")
	g, l := twoMembers(t)
	for range 5 {
		l.append(1 << 63)
	}
	for _, c := range []Change{
		{Kind: Leave, Member: MemberID{2}}, {Kind: Join, Member: MemberID{3}, SessionMS: 30_000},
	} {
		var err error
		if g, err = Apply(g, &c, l); err != nil {
			t.Fatal(err)
		}
	}
	if p := g.Positions[1]; p.Owner != (MemberID{1}) || p.Next != (MemberID{3}) {
		t.Fatalf("got %+v, want member 1 as the owner, and member 3 next", p)
	}
	to := func(o storage.Offset) Cursor {
		p := g.Positions[1].Position
		p.Offset = o
		return Cursor{
			Member: MemberID{1}, Generation: g.Generation,
			Frontier: frontier.Frontier{Topic: topicUID, Positions: []frontier.Position{p}},
		}
	}
	for worked, gives := range map[storage.Offset]bool{3: false, 5: true} {
		if got := PlanPoll(g, to(5), to(worked), l).Commits; len(got) != 1 || got[0].Offset != worked ||
			got[0].Idle != gives {
			t.Errorf("read to 5 and processed to %d: %+v", worked, got)
		}
	}
}

// A member's call fails, but its command is applied later. By then the member has fetched more
// records, and another member is waiting for the range.
func TestDelayedCommandReleasesNothing(t *testing.T) {
	inv.Covers(t, "INV-G1")
	g, l := twoMembers(t)
	for range 5 {
		l.append(1 << 63)
	}
	apply := func(c Change) {
		t.Helper()
		next, err := Apply(g, &c, l)
		if err != nil {
			t.Fatal(err)
		}
		g = next
	}
	apply(Change{Kind: Leave, Member: MemberID{2}})
	p := g.Positions[1].Position
	p.Offset = 5
	at := Cursor{
		Member: MemberID{1}, Generation: g.Generation,
		Frontier: frontier.Frontier{Topic: topicUID, Positions: []frontier.Position{p}},
	}
	call := Change{
		Kind: Heartbeat, Member: MemberID{1}, Commits: PlanPoll(g, at, at, l).Commits, Generation: g.Generation,
	}
	apply(call)
	apply(Change{Kind: Join, Member: MemberID{3}, SessionMS: 30_000})
	apply(call)
	if p := g.Positions[1]; p.Offset != 5 || p.Owner != (MemberID{1}) || p.Next != (MemberID{3}) {
		t.Errorf("got %+v, want offset 5, member 1 as the owner, and member 3 next", p)
	}
}

func TestRangeIsAssignedOnlyAfterRelease(t *testing.T) {
	inv.Covers(t, "INV-G1")
	g, _ := joined(t)
	if p := g.Positions[1]; p.Owner != (MemberID{1}) || p.Next != (MemberID{2}) {
		t.Errorf("the range that is to be handed over has the owner %v and next %v", p.Owner, p.Next)
	}
}

// TestDelayedPollReleasesNothing: a Poll from before a rebalance arrives after
// it. Its retry may have fetched records of the range in the meantime.
func TestDelayedPollReleasesNothing(t *testing.T) {
	inv.Covers(t, "INV-G1")
	g, l := joined(t)
	at := Cursor{
		Member: MemberID{1}, Generation: g.Generation - 1,
		Frontier: SelectPositions(g, func(*Position) bool { return true }),
	}
	if s := PlanPoll(g, at, at, l); len(s.Commits) != 0 || !s.NeedsNewCursor(at) {
		t.Errorf("with a cursor from before the rebalance: %+v", s)
	}
	at.Generation++
	if s := PlanPoll(g, at, at, l); len(s.Commits) != 1 || !s.Commits[0].Idle {
		t.Errorf("with a current cursor: %+v", s)
	}
}
