package group

import "github.com/malachilog/malachi/storage"

// Silence detects expired sessions. It uses only its own observations and monotonic clock. The zero value is ready for use.
type Silence struct{ seen map[MemberID]sight }

type sight struct {
	beats uint64
	since storage.Time
}

// Look returns an Evict change, and its group, for each expired member. A session runs from when this observer first saw the member's heartbeat count, and margin is added for clock drift.
func (s *Silence) Look(groups func(yield func(*Group) bool), now, moment storage.Time) (silent []Change, of []*Group) {
	next := make(map[MemberID]sight, len(s.seen))
	for g := range groups {
		for _, m := range g.Members {
			at, known := s.seen[m.ID]
			if !known || at.beats != m.Beats {
				at = sight{beats: m.Beats, since: now}
			}
			next[m.ID] = at
			if now-at.since > storage.Time(m.SessionMS)*1e6+moment {
				silent, of = append(silent, Change{Kind: Evict, Member: m.ID, Beats: m.Beats}), append(of, g)
			}
		}
	}
	s.seen = next
	return silent, of
}
