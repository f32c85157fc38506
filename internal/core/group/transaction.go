package group

import (
	"errors"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/storage"
)

// A transaction checks its member before its commit, and stores its position afterwards, when the
// member may be gone.

// ErrReset means that a group was reset or deleted after a transaction had checked its member.
var ErrReset = errors.New("the group was reset or deleted")

// ListAdvances returns the processed positions that are ahead of the group. Unlike ListCommits, it
// does not omit positions that the member no longer owns, but fails with ErrNotOwner.
func ListAdvances(g *Group, processed Cursor, v frontier.View) (ahead []frontier.Position, _ error) {
	for _, at := range processed.Positions {
		if g.isBehind(at, v) {
			ahead = append(ahead, at)
		}
	}
	return ahead, CheckOwned(g, processed, ahead)
}

// CheckOwned returns ErrNotOwner unless a member has owned positions since its cursor was issued.
func CheckOwned(g *Group, cursor Cursor, positions []frontier.Position) error {
	for _, at := range positions {
		if from, to := findOverlap(g.Positions, at.Slice); !areOwnedSince(g.Positions[from:to], cursor.Member,
			cursor.Generation) {
			return fmt.Errorf("range %s: %w", at.Range, ErrNotOwner)
		}
	}
	return nil
}

// ListGained returns the positions that a member has got after a generation.
func ListGained(g *Group, m MemberID, after uint64) []frontier.Position {
	return SelectPositions(g, func(p *Position) bool { return p.Owner == m && p.Since > after }).Positions
}

// Advance returns g with the positions of a committed transaction, whoever owns them now. It moves
// none backwards. origin is that of the group when the member was checked: a reset since then comes
// after the transaction, and prevails. Errors: ErrReset, and those of frontier.Frontier.Fit.
func Advance(
	g *Group, origin storage.Time, positions []frontier.Position, now storage.Time, v frontier.View,
) (*Group, error) {
	if g == nil || g.IsKafka() || g.Origin != origin {
		return nil, ErrReset
	}
	next := *g
	next.Positions = slices.Clone(g.Positions)
	e := edit{Group: &next, topic: v}
	for _, at := range positions {
		single := frontier.Frontier{Topic: at.Range.Topic, Positions: []frontier.Position{at}}
		if err := single.Fit(v); err != nil {
			return nil, err
		}
		e.advance(at, now)
	}
	return e.finish(), nil
}
