package group

import (
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/storage"
)

// searchPeriod is how long after a repeated crash every crash counts as repeated. The search for a
// record takes several crashes, and commits between them. It is frozen with feature level 22.
const searchPeriod = storage.Time(10 * 60 * 1e9)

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
	// FirstCrash: the crash that set Interrupted did not repeat an earlier one. It probably has
	// another cause than a record, such as a lost machine.
	FirstCrash bool
	// RepeatedAt is when an owner last crashed without progress since the previous crash, or 0. It
	// is kept when the position advances.
	RepeatedAt storage.Time
}

// IsSuspect reports whether the owner should search for a record that ends its process.
func (s *CrashState) IsSuspect() bool { return (s.Interrupted && !s.FirstCrash) || s.Crashes > 0 }

// release records that the owner released the position without a crash.
func (s *CrashState) release() { *s = CrashState{Crashes: s.Crashes, RepeatedAt: s.RepeatedAt} }

// classifyCrash records whether a new crash repeats an earlier one.
func (s *CrashState) classifyCrash(now storage.Time) {
	switch {
	case s.Interrupted || s.Attempting || s.Crashes > 0:
		s.FirstCrash, s.RepeatedAt = false, now
	case s.RepeatedAt == 0 || now-s.RepeatedAt > searchPeriod:
		s.FirstCrash, s.RepeatedAt = true, 0
	}
}

// inherit adds the state of a position that a split or merge has replaced with this one.
func (s *CrashState) inherit(old CrashState) {
	s.Interrupted = s.Interrupted || old.Interrupted
	s.FirstCrash = s.FirstCrash || old.FirstCrash
	s.RepeatedAt = max(s.RepeatedAt, old.RepeatedAt)
}

// recordCrash marks the positions of a member that is about to be removed without having left.
func (e *edit) recordCrash(c *Change, m MemberID) {
	for i := range e.Positions {
		if p := &e.Positions[i]; p.Owner == m && c.CountCrashes {
			if c.FindsRepeats {
				p.classifyCrash(c.Time)
			}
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
