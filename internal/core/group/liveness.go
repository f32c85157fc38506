package group

// livenessGeneration is the capacity of each of the two generations of a Liveness, in members.
const livenessGeneration = 1 << 15

// Liveness tells a member that is about to exit whether another one may have crashed before it
// started. The ranges of such a member would stay unread. It uses a group's version as its clock,
// and forgetting a member only delays the answer. The zero value is ready for use.
type Liveness struct{ young, old map[MemberID]heartbeatHistory }

// heartbeatHistory is what has been observed of a member.
type heartbeatHistory struct {
	first, last uint64 // versions of the group
	heartbeats  uint64 // at last
	aliveAfter  uint64 // the member has sent a heartbeat after this version
}

// Observe takes the current state of a group. It reports whether every member that joined before m
// and owns a position has sent a heartbeat since m joined.
func (l *Liveness) Observe(g *Group, m MemberID) (othersAlive bool) {
	owners := map[MemberID]bool{}
	for i := range g.Positions {
		owners[g.Positions[i].Owner] = true
	}
	allAliveAfter := g.Version
	for _, other := range g.Members {
		seen := l.record(other, g.Version)
		if other.ID == m {
			return allAliveAfter >= seen.first
		}
		if owners[other.ID] {
			allAliveAfter = min(allAliveAfter, seen.aliveAfter)
		}
	}
	return false
}

func (l *Liveness) record(m Member, version uint64) heartbeatHistory {
	seen, known := l.young[m.ID]
	if !known {
		seen, known = l.old[m.ID]
	}
	switch {
	case !known:
		seen = heartbeatHistory{first: version, last: version, heartbeats: m.Heartbeats}
	case version <= seen.last: // concurrent calls can arrive out of order
	case m.Heartbeats != seen.heartbeats:
		seen.aliveAfter, seen.last, seen.heartbeats = seen.last, version, m.Heartbeats
	default:
		seen.last = version
	}
	if l.young == nil || len(l.young) >= livenessGeneration {
		l.young, l.old = map[MemberID]heartbeatHistory{}, l.young
	}
	l.young[m.ID] = seen
	return seen
}
