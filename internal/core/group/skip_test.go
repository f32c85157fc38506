package group

import (
	"errors"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/storage"
)

func TestSkipMovesOnePositionPastOneRecord(t *testing.T) {
	inv.Covers(t, "INV-G3")
	g, l := twoMembers(t)
	for range 5 {
		l.append(0)
	}
	skip := func(offset storage.Offset, force bool) *Change {
		before, after := g.Positions[0].Position, g.Positions[0].Position
		before.Offset, after.Offset = offset, offset+1
		return &Change{Kind: Skip, Start: []frontier.Position{before, after}, Force: force, SetsOrigin: true, Time: 9}
	}
	if _, err := Apply(g, skip(0, false), l); !errors.Is(err, ErrMembers) {
		t.Errorf("in a range with an owner: got %v, want ErrMembers", err)
	}
	if _, err := Apply(g, skip(3, true), l); !errors.Is(err, ErrRewound) {
		t.Errorf("with earlier uncommitted records: got %v, want ErrRewound", err)
	}
	next := g
	for range 2 { // a command can be applied twice
		var err error
		if next, err = Apply(next, skip(0, true), l); err != nil {
			t.Fatal(err)
		}
		if got := next.Positions[0].Offset; got != 1 {
			t.Errorf("got offset %d, want 1", got)
		}
		if len(next.Members) != 1 || next.Positions[1] != g.Positions[1] {
			t.Errorf("got %+v, want only the second member, with its position unchanged", next)
		}
		if next.Origin != g.Origin {
			t.Errorf("got origin %d, want %d, which the other member's transactions expect", next.Origin, g.Origin)
		}
	}
}
