package group

import (
	"fmt"
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/storage"
)

// Cursor is a member's cursor in decoded form.
type Cursor struct {
	Member     MemberID
	Generation uint64 // when the cursor was issued; it does not apply to later assignments
	Pace       Pace
	frontier.Frontier
}

// Encode returns the opaque form of the cursor.
func (p Cursor) Encode() (string, error) {
	return p.MemberToken(&intrav1.MemberCursor{Member: p.Member[:], Generation: p.Generation, Pace: p.Pace.toProto()})
}

// ParseCursor decodes the output of Cursor.Encode. Errors are those of frontier.Parse. It refuses a
// cursor from before an undelete, which returns a group without its members and generations.
func ParseCursor(token string, topic storage.TopicUID) (Cursor, error) {
	f, m, err := frontier.ParseMember(token, topic)
	if err != nil {
		return Cursor{}, err
	}
	if len(m.GetMember()) != len(MemberID{}) {
		return Cursor{}, fmt.Errorf("cannot decode the cursor: %w", frontier.ErrMalformed)
	}
	return Cursor{
		Member: MemberID(m.GetMember()), Generation: m.GetGeneration(), Pace: paceFromProto(m.GetPace()), Frontier: f,
	}, nil
}

// PollPlan says what a poll commits, releases and reads.
type PollPlan struct {
	// Commits lists the positions to commit or release.
	Commits []Commit
	// Read is where to read next. It excludes revoked positions.
	Read frontier.Frontier
	// Held lists the revoked positions that are not released yet, at their fetched offsets.
	Held []frontier.Position
	// Unconfirmed: the member could release a position, but its cursor predates
	// the current assignment. It needs a new cursor and must poll with that.
	Unconfirmed bool
	// gained: the member has got a position since its cursor was issued. If the member has owned it
	// before, the cursor can still name it.
	gained bool
	// continues: the plan is from ContinuePoll.
	continues bool
}

// PlanPoll plans the poll of a member that has fetched up to read and processed up to processed.
func PlanPoll(g *Group, read, processed Cursor, v frontier.View) PollPlan {
	plan := PollPlan{gained: slices.ContainsFunc(g.Positions, func(p Position) bool {
		return p.Owner == read.Member && p.Since > read.Generation
	})}
	fetched, finished := read.ownedFrontier(g, v), processed.ownedFrontier(g, v)
	isRevoked := func(p frontier.Position) bool { return g.anyOverlaps(p.Slice, hasSuccessor) }
	for _, p := range finished.Positions {
		// Release only revoked positions: a delayed command could otherwise release one from which
		// the member has fetched more.
		w := Commit{Position: p, Idle: isRevoked(p) && fetched.Contains(p)}
		// An older cursor may be that of a delayed request, whose retry fetched
		// more records of the range before the range was reassigned.
		if w.Idle && read.Generation != g.Generation {
			w.Idle = false
			plan.Unconfirmed = true
		}
		if w.Idle || !g.hasPosition(p) {
			plan.Commits = append(plan.Commits, w)
		}
	}
	plan.Read.Topic, plan.Read.Rotation = fetched.Topic, read.Rotation
	for _, p := range fetched.Positions {
		if isRevoked(p) {
			plan.Held = append(plan.Held, p)
		} else {
			plan.Read.Positions = append(plan.Read.Positions, p)
		}
	}
	// The rotation applies only where the cursor's own page ended, and a new member has none.
	if !slices.Equal(read.Positions, fetched.Positions) || int(read.Rotation) >= len(plan.Read.Positions) {
		plan.Read.DeriveRotation()
	}
	return plan
}

// CanContinue reports whether the member's next poll can use ContinuePoll, provided that it has the
// cursor that this poll returns and the same processed position, and that neither the group nor the
// topic has changed.
func (s *PollPlan) CanContinue() bool { return len(s.Commits) == 0 && len(s.Held) == 0 }

// ContinuePoll returns the same plan as PlanPoll, without looking at any position.
func ContinuePoll(read Cursor) PollPlan { return PollPlan{Read: read.Frontier, continues: true} }

// Omit returns a plan that leaves the positions with these slices unread. It returns nil if that
// would be none of them, or all.
func (s *PollPlan) Omit(omitted map[storage.Slice]bool) *PollPlan {
	if len(omitted) == 0 {
		return nil
	}
	rest := *s
	rest.Read.Positions, rest.Held = nil, slices.Clone(s.Held)
	for _, p := range s.Read.Positions {
		if omitted[p.Slice] {
			rest.Held = append(rest.Held, p)
		} else {
			rest.Read.Positions = append(rest.Read.Positions, p)
		}
	}
	n := len(rest.Read.Positions)
	if n == 0 || n == len(s.Read.Positions) {
		return nil
	}
	rest.Read.Rotation %= uint32(n)
	return &rest
}

// anyOverlaps reports whether a position that overlaps s matches.
func (g *Group) anyOverlaps(s storage.Slice, match func(Position) bool) bool {
	from, to := findOverlap(g.Positions, s)
	return slices.ContainsFunc(g.Positions[from:to], match)
}

// NeedsNewCursor reports whether a poll from a cursor must return a new cursor
// and no records. A member can only commit part of a page if the cursor before
// that page names all of its ranges.
func (s *PollPlan) NeedsNewCursor(read Cursor) bool {
	if s.continues {
		return false
	}
	releases := slices.ContainsFunc(s.Commits, func(w Commit) bool { return w.Idle }) // with its next poll
	return releases || s.Unconfirmed || s.gained || !s.ReadsWithin(read.Frontier)
}

// ReadsWithin reports whether f names every range that the member reads next.
func (s *PollPlan) ReadsWithin(f frontier.Frontier) bool {
	return !slices.ContainsFunc(s.Read.Positions, func(p frontier.Position) bool {
		_, ok := f.FindOffset(p)
		return !ok
	})
}

// ReadsCommittedRanges reports whether g has a position in every range that the member reads next.
func (s *PollPlan) ReadsCommittedRanges(g *Group) bool {
	rest := g.Positions // both lists are in keyspace order
	for i := range s.Read.Positions {
		p := &s.Read.Positions[i]
		for len(rest) > 0 && rest[0].Slice != p.Slice {
			rest = rest[1:]
		}
		if len(rest) == 0 || rest[0].Range != p.Range {
			return false
		}
	}
	return true
}

// ListCommits returns the processed positions that the group has yet to record. None is released,
// because the member may have fetched more.
func ListCommits(g *Group, processed Cursor, v frontier.View) []Commit {
	var out []Commit
	for _, p := range processed.ownedFrontier(g, v).Positions {
		if !g.hasPosition(p) {
			out = append(out, Commit{Position: p})
		}
	}
	return out
}

func (g *Group) hasPosition(p frontier.Position) bool {
	return g.anyOverlaps(p.Slice, func(r Position) bool { return r.Position == p })
}

// IsCommitAwaited reports whether other members are waiting for a commit by m, because its range is
// revoked or was merged with theirs.
func IsCommitAwaited(g *Group, m MemberID, v frontier.View) bool {
	return slices.ContainsFunc(g.Positions, func(p Position) bool {
		if p.Owner != m {
			return false
		}
		r, ok := v.Range(p.Range)
		merged := ok && r.Sealed && slices.ContainsFunc(r.Children, func(id storage.RangeID) bool {
			child, ok := v.Range(id)
			return ok && g.anyOverlaps(child.Slice, func(o Position) bool {
				return o.Owner != m && child.Slice.Covers(o.Slice)
			})
		})
		return !p.Next.IsZero() || merged
	})
}

// Cursor returns the member's cursor after the poll has read up to f.
func (s *PollPlan) Cursor(g *Group, m MemberID, f frontier.Frontier) Cursor {
	p := Cursor{Member: m, Generation: g.Generation, Frontier: frontier.Frontier{Topic: f.Topic, Rotation: f.Rotation}}
	p.Positions = slices.Concat(f.Positions, s.Held)
	p.Sort()
	return p
}

// ownedFrontier returns the member's committed positions, advanced to p where p is ahead.
func (p Cursor) ownedFrontier(g *Group, v frontier.View) frontier.Frontier {
	f := SelectPositions(g, func(r *Position) bool { return r.isOwnedSince(p.Member, p.Generation) })
	for _, at := range p.Positions {
		f.Advance(at, v)
	}
	later := SelectPositions(g, func(r *Position) bool { return r.Owner == p.Member && r.Since > p.Generation })
	f.Topic, f.Positions = later.Topic, append(f.Positions, later.Positions...)
	f.Sort()
	f.Resolve(v)
	return f
}
