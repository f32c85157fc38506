// Package fairshare computes how much of a shared resource one user may hold, so that no user can
// exhaust it. The same rules keep one topic from exhausting a resource. The manual lists the quotas
// in docs/reference/resources.md.
//
// The package keeps no state: its callers count what is held and what is free. State machines use
// it to decide the outcomes of commands, so its results must never change.
package fairshare

import "crypto/sha256"

// Quota is the fraction of a resource that one holder may have, in sixteenths.
//
// Most resources apply it to the remainder, which is the total minus what all other holders have.
// The remainder thus is the sum of what the holder has and what is free. The methods name the
// rules:
//
//   - Allows and Room apply the fraction to the remainder, and round down.
//   - AllowsOneMore applies it to the remainder, and rounds up.
//   - OfTotal applies it to the total, whatever the other holders have.
type Quota int64

// The fractions that are in use.
const (
	Quarter           Quota = 4
	Half              Quota = 8
	ThreeQuarters     Quota = 12
	SevenEighths      Quota = 14
	FifteenSixteenths Quota = 15

	whole = 16
)

// Allows reports whether a holder is within its quota. To check a change, pass the amounts that
// would result from it.
func (q Quota) Allows(held, free int) bool {
	return q.findUnused(int64(held), int64(free)) >= 0
}

// Room returns the most that a holder may add to what it has. If the holder is over its quota,
// because others have taken more in the meantime, Room returns the excess as a negative number,
// rounded toward zero.
func (q Quota) Room(held, free int64) int64 {
	return q.findUnused(held, free) / whole
}

// AllowsOneMore reports whether a holder is below its quota, and may therefore take another unit.
// Pass the amounts from before the change. Unlike Allows, it lets a holder that has nothing take
// the last free unit.
func (q Quota) AllowsOneMore(held, free int) bool {
	return q.findUnused(int64(held), int64(free)) > 0
}

// findUnused returns the quota minus what is held. The result is in sixteenths of a unit, so that
// it is exact.
func (q Quota) findUnused(held, free int64) int64 {
	remainder := held + free
	return int64(q)*remainder - whole*held
}

// OfTotal returns a fixed part of a total, rounded down.
func (q Quota) OfTotal(total int) int {
	return total * int(q) / whole
}

// UserSets is the number of sets that FindUserSet distinguishes.
const UserSets = 64

// FindUserSet hashes a user to a number below UserSets. A resource that has one quota for each set
// needs no state for each user. In return, two users occasionally share a quota.
func FindUserSet(user string) int {
	return int(sha256.Sum256([]byte(user))[0]) % UserSets
}
