package group

import "github.com/malachilog/malachi/storage"

// SessionTracker detects expired sessions. It uses only its own observations and monotonic clock.
// The zero value is ready for use.
type SessionTracker struct{ seen map[MemberID]observation }

type observation struct {
	heartbeats uint64
	since      storage.Time
}

// FindExpired returns an Evict change, and its group, for each expired member. A session runs from
// when this observer first saw the member's heartbeat count, and margin is added for clock drift.
func (s *SessionTracker) FindExpired(
	groups func(yield func(*Group) bool), now, margin storage.Time,
) (evictions []Change, inGroups []*Group) {
	next := make(map[MemberID]observation, len(s.seen))
	for g := range groups {
		for _, m := range g.Members {
			at, known := s.seen[m.ID]
			if !known || at.heartbeats != m.Heartbeats {
				at = observation{heartbeats: m.Heartbeats, since: now}
			}
			next[m.ID] = at
			if now-at.since > storage.Time(m.SessionMS)*1e6+margin {
				evictions = append(evictions, Change{Kind: Evict, Member: m.ID, Heartbeats: m.Heartbeats})
				inGroups = append(inGroups, g)
			}
		}
	}
	s.seen = next
	return evictions, inGroups
}
