package group

import (
	"slices"

	"github.com/malachilog/malachi/internal/core/frontier"
)

// CrashState is what the group knows about crashes at a position. It lets members find a record
// that ends their process, and is reset when the position advances. Package member has the search.
type CrashState struct {
	// Interrupted: the previous owner was evicted or replaced.
	Interrupted bool
	// Attempting: the owner has announced that it processes the record at this position. A flag
	// rather than a count, because a command can be applied twice.
	Attempting bool
	// Crashes counts the owners that were evicted or replaced after such an announcement.
	Crashes uint32
}

// release records that the owner released the position without a crash.
func (s *CrashState) release() { *s = CrashState{Crashes: s.Crashes} }

// recordCrash marks the positions of a member that is about to be removed without having left.
func (e *edit) recordCrash(c *Change, m MemberID) {
	for i := range e.Positions {
		if p := &e.Positions[i]; p.Owner == m && c.CountCrashes {
			if p.Attempting {
				p.Crashes++
			}
			p.Interrupted, p.Attempting = true, false
		}
	}
}

func (e *edit) recordLeave(m MemberID) {
	for i := range e.Positions {
		if p := &e.Positions[i]; p.Owner == m {
			p.release()
		}
	}
}

// IsInterrupted reports whether m owns a position at which an earlier owner may have crashed.
func IsInterrupted(g *Group, m MemberID) bool {
	return slices.ContainsFunc(g.Positions, func(p Position) bool {
		return p.Owner == m && (p.Interrupted || p.Crashes > 0)
	})
}

// ListAttempt is ListCommits for a member that announces that it will process the record at a
// position. It announces nothing if the member has lost that position, or has committed more since.
func ListAttempt(g *Group, processed Cursor, at frontier.Position, v frontier.View) []Commit {
	out := ListCommits(g, processed, v)
	if owned := processed.ownedFrontier(g, v); owned.Contains(at) {
		out = append(out, Commit{Position: at, Attempt: true})
	}
	return out
}

// CountCrashes returns how many members have crashed while they processed the record at a position.
func CountCrashes(g *Group, at frontier.Position) uint32 {
	from, to := findOverlap(g.Positions, at.Slice)
	if from < to && g.Positions[from].Position == at {
		return g.Positions[from].Crashes
	}
	return 0
}
