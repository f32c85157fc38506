package placement

import (
	"cmp"
	"iter"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// Goal is the redundancy that a policy asks of a replica set or of a Raft group's voters.
type Goal struct {
	Replicas int
	SpreadBy string // see Rules
}

// Improve returns the spare broker that would add the most redundancy to holders, or false if they
// are as redundant as the goal and the spare brokers allow. This is the only definition of full
// redundancy: the planners act on it, and the status reports it.
//
// A set that is too small gains a broker. In a complete set, the broker is meant to replace a
// holder of the largest failure domain, which helps only if that domain has at least two holders
// more than its own. Repeating these steps ends at the most even spread. Holders among spare are
// ignored.
func (g Goal) Improve(key uint64, holders []Broker, spare iter.Seq[Broker]) (storage.BrokerID, bool) {
	limit := len(holders) // the most holders that the newcomer's domain may have
	if len(holders) >= g.Replicas {
		limit = -1
		for _, b := range holders {
			limit = max(limit, g.countNeighbors(b, holders)-2)
		}
	}
	if limit < 0 {
		return 0, false
	}
	var best storage.BrokerID
	fewest := limit + 1
	for b := range spare {
		n := g.countNeighbors(b, holders)
		if n > limit || slices.ContainsFunc(holders, func(h Broker) bool { return h.ID == b.ID }) {
			continue
		}
		if cmp.Or(
			cmp.Compare(n, fewest),
			cmp.Compare(score(key, best), score(key, b.ID)),
			cmp.Compare(b.ID, best),
		) < 0 {
			best, fewest = b.ID, n
		}
	}
	return best, fewest <= limit
}

// countNeighbors counts the holders in the failure domain of b.
func (g Goal) countNeighbors(b Broker, holders []Broker) (n int) {
	domain := b.Attributes[g.SpreadBy]
	for _, h := range holders {
		if h.ID == b.ID || (g.SpreadBy != "" && h.Attributes[g.SpreadBy] == domain) {
			n++
		}
	}
	return n
}

// Select returns the brokers of a set that are known and satisfy keep.
func Select(set []storage.BrokerID, brokers map[storage.BrokerID]Broker, keep func(Broker) bool) []Broker {
	out := make([]Broker, 0, len(set))
	for _, id := range set {
		if b, known := brokers[id]; known && keep(b) {
			out = append(out, b)
		}
	}
	return out
}

// Where iterates over the brokers that satisfy keep, in no particular order.
func Where(brokers map[storage.BrokerID]Broker, keep func(Broker) bool) iter.Seq[Broker] {
	return func(yield func(Broker) bool) {
		for _, b := range brokers {
			if keep(b) && !yield(b) {
				return
			}
		}
	}
}
