// Package voters plans the membership of the cluster's Raft groups. It does no I/O: the reconciler
// in package controlplane supplies the observations and applies the changes.
//
// Every broker runs a replica of every group. Three of them vote. With fewer than three brokers
// only the oldest votes, since two voters tolerate no failure either. A replica cannot be demoted,
// so it is replaced by one with the next replica number. Numbers are counted per group.
//
// A vote moves to a better failure domain in two steps: the newcomer becomes a fourth voter, and
// then the surplus voter is removed. Four voters are the whole state of a move, so any leader can
// finish it.
package voters

import (
	"cmp"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// Wanted is the target number of voters per group.
const Wanted = 3

// MaxNumber limits how often a broker's replica in one group can be replaced. Broker IDs are random
// 64-bit values, so replica IDs do not collide in practice.
const MaxNumber = 1<<16 - 1

// Replica identifies a group member by broker and replica number.
type Replica struct {
	Broker storage.BrokerID
	Number uint32
}

// ID returns the Raft replica ID.
func (r Replica) ID() uint64 { return uint64(r.Broker) + uint64(r.Number) }

// Of returns the replica with a Raft ID, or false if the broker does not own it.
func Of(b storage.BrokerID, id uint64) (Replica, bool) {
	n := id - uint64(b)
	return Replica{Broker: b, Number: uint32(n)}, n <= MaxNumber && b != 0
}

func quorum(voters int) int { return voters/2 + 1 }

// Members is the membership of a group.
type Members struct {
	// Version identifies the last change, for compare-and-set.
	Version           uint64
	Voters, Followers []Replica
	// Out lists removed Raft IDs, which can never be reused.
	Out map[uint64]struct{}
}

// Find returns a broker's replica in the group.
func (m Members) Find(b storage.BrokerID) (Replica, bool) {
	for _, r := range slices.Concat(m.Voters, m.Followers) {
		if r.Broker == b {
			return r, true
		}
	}
	return Replica{}, false
}

// Number returns a broker's current replica number, or else its next one, which is no lower than
// minNumber.
func (m Members) Number(b storage.BrokerID, minNumber uint32) uint32 {
	if r, ok := m.Find(b); ok {
		return r.Number
	}
	for id := range m.Out {
		if r, ok := Of(b, id); ok {
			minNumber = max(minNumber, r.Number+1)
		}
	}
	return minNumber
}

// Broker is the part of a broker's registration that planning needs.
type Broker struct {
	ID storage.BrokerID
	// Since is when it was admitted: below three brokers, the oldest one votes.
	Since storage.Time
	// Leaving means that it is decommissioning. Free means that it no longer needs this group.
	Leaving, Free bool
	// Expected means that it was admitted but has never started. It gets a non-voting replica and
	// is not counted.
	Expected bool
	// MinNumber is its lowest valid replica number.
	MinNumber uint32
	// Settling means that it returned only recently. It may replace a voter that must go, but no
	// vote moves to it merely for a better spread.
	Settling bool
	// Attributes define its failure domain; see Observation.SpreadBy.
	Attributes map[string]string
}

// Observation is the leader's view of its group, and the input of Plan.
type Observation struct {
	Leader Replica
	// Brokers may be stale. A broker that is neither here nor in Removed is newer and is left
	// alone.
	Brokers []Broker
	Removed func(storage.BrokerID) bool
	// IsRunning reports whether a replica responded to this round's probe with the expected
	// identity and was caught up.
	IsRunning func(Replica) bool
	// IsOverdue reports whether a broker has been offline long enough to be replaced as a voter.
	IsOverdue func(storage.BrokerID) bool
	// AwaitThird is set for a while after the members changed. Two voters then wait
	// for a third, so that one late answer does not leave the group on one disk.
	AwaitThird bool
	// SpreadBy is the attribute that defines failure domains, and Key the placement key of the
	// group.
	SpreadBy string
	Key      uint64
}

// Kind is the type of a membership change.
type Kind uint8

// The kinds of change.
const (
	None Kind = iota
	Follow
	Promote
	Remove
	Transfer // moves leadership so that the leader can be removed
)

// String returns the name used in logs.
func (k Kind) String() string {
	return [...]string{"nothing", "add", "promote", "remove", "transfer leadership to"}[k]
}

// Change is one membership change.
type Change struct {
	Kind Kind
	Replica
}

// MayRemove reports whether a broker is absent from all groups, given fresh memberships. A delayed
// change cannot promote it afterwards, because removed replicas never return.
func MayRemove(b storage.BrokerID, groups []Members) bool {
	return !slices.ContainsFunc(groups, func(m Members) bool { _, isMember := m.Find(b); return isMember })
}

// byAge orders brokers by age, so that all groups prefer the same one.
func byAge(a, b Broker) int { return cmp.Or(cmp.Compare(a.Since, b.Since), cmp.Compare(a.ID, b.ID)) }
