package group

import (
	"errors"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/storage"
)

// ErrRewound means that a group was reset to an earlier position after a Skip was planned.
var ErrRewound = errors.New("the group was reset to an earlier position, and nothing was skipped")

// skip applies Skip. It leaves the other positions and Group.Origin alone, so the other members
// and their transactions continue.
func (e *edit) skip(c *Change) error {
	if len(c.Start) != 2 || c.Start[0].Range != c.Start[1].Range || c.Start[0].Slice != c.Start[1].Slice {
		return fmt.Errorf("a skip needs two positions in one range: %w", storage.ErrInvalid)
	}
	before, after := c.Start[0], c.Start[1]
	single := frontier.Frontier{Topic: after.Range.Topic, Positions: []frontier.Position{after}}
	if err := single.Fit(e.topic); err != nil {
		return err
	}
	if !e.isBehind(after, e.topic) {
		return nil // the change is repeated, or the owner has committed the record
	}
	// Only the offsets from before on are known to have no other record.
	if e.isBehind(before, e.topic) {
		return ErrRewound
	}
	// The owner may have fetched the record, and would keep failing on it.
	i, _ := findOverlap(e.Positions, after.Slice)
	if owner := e.Positions[i].Owner; !owner.IsZero() {
		if !c.Force {
			return ErrMembers
		}
		e.recordLeave(owner)
		e.removeMember(slices.IndexFunc(e.Members, func(m Member) bool { return m.ID == owner }), MemberID{})
	}
	e.advance(after, c.Time)
	return nil
}

// isBehind reports whether committing at would advance the group.
func (g *Group) isBehind(at frontier.Position, v frontier.View) bool {
	from, to := findOverlap(g.Positions, at.Slice)
	f := toFrontier(g.Positions[from:to])
	return !g.hasPosition(at) && f.Advance(at, v)
}
