package pipeline

import "time"

// MoveAfter is how long a broker forwards a partition's requests before it sends their client to
// the leader. By then all brokers name the same leader, and a short change of leaders is over.
const MoveAfter = 10 * time.Second

// Moves decides when to notify the client of a connection that a partition has another leader.
// Clients would otherwise learn that at their next metadata refresh, minutes later. The zero value
// is empty.
type Moves struct{ forwarded map[Partition]forwarding }

type forwarding struct {
	since   time.Time
	wasTold bool
}

// IsDue takes a request for a partition, and reports whether to refuse it. That happens once for
// each period of forwarding, so a client that stays is still served.
func (m *Moves) IsDue(p Partition, isForwarded bool, now time.Time) bool {
	f, found := m.forwarded[p]
	switch {
	case !isForwarded:
		delete(m.forwarded, p)
	case !found:
		if m.forwarded == nil {
			m.forwarded = map[Partition]forwarding{}
		}
		m.forwarded[p] = forwarding{since: now}
	case !f.wasTold && now.Sub(f.since) >= MoveAfter:
		m.forwarded[p] = forwarding{wasTold: true}
		return true
	}
	return false
}
