package group

import (
	"slices"

	"github.com/malachilog/malachi/storage"
)

// A broker may serve a poll from a state of the group that is up to ViewLease old, if that state
// revokes nothing. In return, a member learns that a range is revoked only after all such states
// have expired. Whatever it sends from then on finds the revocation at every broker. That includes
// the retry of an earlier poll, which could otherwise return records of a range that the member has
// released in the meantime (INV-G1).
//
// Commits and heartbeats always go through Apply, so an old state can neither move a position nor
// extend a session.

const (
	// ViewLease is the longest time from the start of a linearizable read to a poll that relies on
	// it.
	ViewLease = storage.Time(100e6)
	// revocationDelay is longer than the lease, because clocks run at different rates.
	revocationDelay = ViewLease + ViewLease/10
)

// IsSettled reports whether the group is known to have no revoked position.
func (g *Group) IsSettled() bool { return g.Settled != 0 && g.Settled == g.Generation }

// AllowsCachedPoll reports whether a poll from a cursor may be served from g, provided that g has
// every change that is older than ViewLease.
func (g *Group) AllowsCachedPoll(read Cursor) bool {
	return g.IsSettled() && read.Generation == g.Generation
}

// hasSuccessor reports whether p is revoked.
func hasSuccessor(p Position) bool { return !p.Next.IsZero() }

// HasRevoked reports whether m must release a position.
func (g *Group) HasRevoked(m MemberID) bool {
	return !g.IsSettled() &&
		slices.ContainsFunc(g.Positions, func(p Position) bool { return p.Owner == m && hasSuccessor(p) })
}

// Revocation is what one broker remembers of the revoked ranges of one member. The zero value is
// always safe.
type Revocation struct {
	settled uint64 // Group.Settled, which is different for each rebalance
	seenAt  storage.Time
}

// Delay returns how long the broker must wait before it reveals g to a member with revoked ranges.
// It waits once for each rebalance, however many generations that takes. now is a monotonic time
// after the broker has read g.
func (r *Revocation) Delay(g *Group, now storage.Time) storage.Time {
	if g.Settled == 0 { // no state of this group has allowed a cached poll
		return 0
	}
	if r.settled != g.Settled {
		*r = Revocation{settled: g.Settled, seenAt: now}
	}
	return max(0, r.seenAt+revocationDelay-now)
}
