package balance

import (
	"slices"

	"github.com/malachilog/malachi/storage"
)

// Every change of a replica set goes through this file, which is why load never costs redundancy.

// isHealthy reports whether placement.Choose would take a broker without a penalty.
func (c chooser) isHealthy(id storage.BrokerID) bool {
	b, isKnown := c.byID[id]
	return isKnown && b.Usable() && !c.Rules.Avoid[id]
}

// replace returns the set with a new broker instead of member i, or nil if that could make the set
// less redundant.
func (c chooser) replace(set []storage.BrokerID, i int, b storage.BrokerID) []storage.BrokerID {
	if !c.isHealthy(b) || slices.Contains(set, b) || !c.keepsDomains(set, set[i], b) {
		return nil
	}
	next := slices.Clone(set)
	next[i] = b
	return next
}

// keepsDomains reports whether a set is spread as evenly with the broker in as with the member out.
func (c chooser) keepsDomains(set []storage.BrokerID, out, in storage.BrokerID) bool {
	domainOf := func(b storage.BrokerID) string { return c.byID[b].Attributes[c.Rules.SpreadBy] }
	if c.Rules.SpreadBy == "" || domainOf(in) == domainOf(out) {
		return true
	}
	members := map[string]int{}
	for _, b := range set {
		members[domainOf(b)]++
	}
	// Brokers without the attribute count toward no domain.
	return domainOf(in) != "" && members[domainOf(in)] < members[domainOf(out)]
}

// moveTo returns the set with a broker at index i and the same earlier members, or nil. If the
// broker is not a member, it replaces the first one that it can.
func (c chooser) moveTo(set []storage.BrokerID, i int, b storage.BrokerID) []storage.BrokerID {
	for from := i; from < len(set); from++ {
		next := c.replace(set, from, b)
		if set[from] == b && c.isHealthy(b) {
			next = slices.Clone(set)
		}
		if next != nil {
			next[i], next[from] = next[from], next[i]
			return next
		}
	}
	return nil
}

// prefer returns the set with as many of the wanted brokers in their places as it can have.
func (c chooser) prefer(set, wanted []storage.BrokerID) []storage.BrokerID {
	for i, b := range wanted {
		if next := c.moveTo(set, i, b); next != nil {
			set = next
		}
	}
	return set
}
