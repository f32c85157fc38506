package voters

import (
	"cmp"
	"encoding/binary"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/malachilog/malachi/storage"
)

// Weight orders brokers for a group (rendezvous hashing).
func Weight(group uint64, b storage.BrokerID) uint64 {
	var key [16]byte
	binary.LittleEndian.PutUint64(key[:8], group)
	binary.LittleEndian.PutUint64(key[8:], uint64(b))
	return xxhash.Sum64(key[:])
}

// Spread returns an Observation.Choose function that keeps current voters and adds others by
// rendezvous hashing, preferring zones without a voter.
func Spread(group uint64, candidates []Candidate, n int) []storage.BrokerID {
	list := slices.Clone(candidates)
	slices.SortFunc(list, func(a, b Candidate) int {
		if a.Voter != b.Voter {
			if a.Voter {
				return -1
			}
			return 1
		}
		return cmp.Or(cmp.Compare(Weight(group, b.ID), Weight(group, a.ID)), cmp.Compare(a.ID, b.ID))
	})
	var out []storage.BrokerID
	zones := map[string]bool{}
	take := func(fits func(Candidate) bool) {
		for _, c := range list {
			if len(out) < n && !slices.Contains(out, c.ID) && fits(c) {
				out = append(out, c.ID)
				zones[c.Attributes["zone"]] = true
			}
		}
	}
	take(func(c Candidate) bool { return c.Voter })
	take(func(c Candidate) bool { return !zones[c.Attributes["zone"]] })
	take(func(Candidate) bool { return true })
	return out
}
