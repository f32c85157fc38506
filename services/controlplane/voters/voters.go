// Package voters decides who is in the cluster's Raft groups, and who of them votes. It is PURE: a function of what root has recorded,
// of a group's members, and of who has answered. services/controlplane carries out what it decides, the simulation beside it plays it.
//
// Every broker runs a replica of every group. Three of them vote, or the oldest one alone while there are fewer than three brokers:
// two voters bear no failure at all. A vote can't be taken back from a replica, so a broker that loses one gets a new replica under
// the next number. Each group counts these numbers by itself: a broker may leave one group while it votes in another.
package voters

import (
	"cmp"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// Wanted is how many members of a group vote where there are as many brokers.
const Wanted = 3

// MaxNumber bounds how often the replica of one broker in one group may be replaced. Broker ids are random in 64 bits, so the replicas
// of two of them never lie within its reach of each other.
const MaxNumber = 1<<16 - 1

// Replica is a member of a group: a broker, under the number that the group gave it.
type Replica struct {
	Broker storage.BrokerID
	Number uint32
}

// ID is the replica's id in Raft.
func (r Replica) ID() uint64 { return uint64(r.Broker) + uint64(r.Number) }

// Of is the broker's replica of a Raft id; false if it is none of its.
func Of(b storage.BrokerID, id uint64) (Replica, bool) {
	n := id - uint64(b)
	return Replica{Broker: b, Number: uint32(n)}, n <= MaxNumber && b != 0
}

func quorum(voters int) int { return voters/2 + 1 }

// Members is who is in a group.
type Members struct {
	// Version is the number of the last change. The next one is a compare-and-set on it.
	Version           uint64
	Voters, Followers []Replica
	// Out are the Raft ids that were taken out. None of them can ever come back.
	Out map[uint64]struct{}
}

// Find is the replica that a broker has in the group.
func (m Members) Find(b storage.BrokerID) (Replica, bool) {
	for _, r := range slices.Concat(m.Voters, m.Followers) {
		if r.Broker == b {
			return r, true
		}
	}
	return Replica{}, false
}

// Number is the one under which a broker takes part in the group: the present one, or that of its next replica, which is at least least.
func (m Members) Number(b storage.BrokerID, least uint32) uint32 {
	if r, ok := m.Find(b); ok {
		return r.Number
	}
	for id := range m.Out {
		if r, ok := Of(b, id); ok {
			least = max(least, r.Number+1)
		}
	}
	return least
}

// Broker is what root has recorded of one.
type Broker struct {
	ID storage.BrokerID
	// Since is when it was admitted: below three brokers, the oldest one votes.
	Since storage.Time
	// Leaving: it is to be removed from the cluster. Free: it needs this group no more.
	Leaving, Free bool
	// Expected: it was admitted and has not been there yet. It follows, and does not count.
	Expected bool
	// Least is the lowest number that a replica of it may have.
	Least uint32
	// Fixed: it runs a build that ends when a replica of it is taken out.
	Fixed bool
	// Attributes are for Sight.Choose.
	Attributes map[string]string
}

// Candidate is a broker that may vote in a group.
type Candidate struct {
	ID         storage.BrokerID
	Attributes map[string]string
	// Voter: it votes already. Those stay: they are always part of the answer.
	Voter bool
}

// Sight is what the leader of a group knows when it looks at it.
type Sight struct {
	Leader Replica
	// Brokers are those of root as the leader has seen it, which may be long ago. One that is neither here nor Removed is newer, and is left alone.
	Brokers []Broker
	Removed func(storage.BrokerID) bool
	// Runs reports whether a replica answered in this look: by itself, under its own broker id, boot and number, and with everything that was
	// committed before it was asked.
	Runs func(Replica) bool
	// Late reports whether a broker has been away for so long that its votes are given to others.
	Late func(storage.BrokerID) bool
	// AwaitThird is set for a while after the members changed. Two voters then wait
	// for a third, so that one late answer does not leave the group on one disk.
	AwaitThird bool
	// Numbered: the cluster's level has a number for each group. Below it a broker that stays can't lose its vote.
	Numbered bool
	// Choose picks n voters of the candidates; nil: the oldest ones.
	Choose func(candidates []Candidate, n int) []storage.BrokerID
}

// Kind is what a change does.
type Kind uint8

// The kinds of change.
const (
	None Kind = iota
	Follow
	Promote
	Remove
	Transfer // of the leadership, so that the one that led may be removed
)

// String is the kind as it stands in logs.
func (k Kind) String() string {
	return [...]string{"nothing", "add", "promote", "remove", "transfer leadership to"}[k]
}

// Change is one step of one group.
type Change struct {
	Kind Kind
	Replica
}

// MayRemove reports whether root may remove a broker: it is in no group any more, whose members were read anew. A change that was asked for before
// and comes late can't give it a vote then, as a replica that was taken out never comes back. A broker ends once it is removed.
func MayRemove(b storage.BrokerID, groups []Members) bool {
	return !slices.ContainsFunc(groups, func(m Members) bool { _, there := m.Find(b); return there })
}

// byAge orders brokers by age, so that all groups prefer the same one.
func byAge(a, b Broker) int { return cmp.Or(cmp.Compare(a.Since, b.Since), cmp.Compare(a.ID, b.ID)) }
