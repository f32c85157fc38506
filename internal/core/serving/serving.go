// Package serving chooses the broker that should serve a native consumer. Any broker can, so the
// choice affects only the load.
//
// A consumer follows the primary of one of its ranges, so reads spread as the primaries do, and
// reach a new broker with them. The choice does not depend on where the consumer is: all brokers
// with the same metadata agree, and never send it back and forth.
package serving

import (
	"encoding/binary"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/malachilog/malachi/storage"
)

// Range is a range with an open segment.
type Range struct {
	ID      storage.RangeID
	Primary storage.BrokerID
}

// Consumer is a consumer without a group, or a member of one.
type Consumer struct {
	// Seed tells it from other consumers of the same ranges.
	Seed   uint64
	Ranges []Range
}

// Choose returns the consumer's broker, or 0 if it has no ranges. Each range is equally likely to
// decide, and the consumer moves only when the primary of that range does.
func (c Consumer) Choose() storage.BrokerID { return c.chooseLeastLoaded(nil) }

// HasChoice reports whether the consumer's ranges have several primaries. If not, Choose and
// ChooseInGroup agree.
func (c Consumer) HasChoice() bool {
	return slices.ContainsFunc(c.Ranges, func(r Range) bool { return r.Primary != c.Ranges[0].Primary })
}

// ChooseInGroup returns the broker of each member of a group. A group has too few members for
// chance to spread them, so each takes the primary that serves the fewest ranges so far.
func ChooseInGroup(members []Consumer) []storage.BrokerID {
	brokers := make([]storage.BrokerID, len(members))
	served := map[storage.BrokerID]int{}
	for _, hasChoice := range []bool{false, true} { // the others must know where these are
		for i, m := range members {
			if m.HasChoice() == hasChoice {
				brokers[i] = m.chooseLeastLoaded(served)
				served[brokers[i]] += len(m.Ranges)
			}
		}
	}
	return brokers
}

// chooseLeastLoaded breaks ties by rendezvous hashing over the ranges.
func (c Consumer) chooseLeastLoaded(served map[storage.BrokerID]int) (best storage.BrokerID) {
	var bestLoad int
	var bestScore uint64
	for i, r := range c.Ranges {
		load, score := served[r.Primary], c.score(r.ID)
		if i == 0 || load < bestLoad || (load == bestLoad && score > bestScore) {
			best, bestLoad, bestScore = r.Primary, load, score
		}
	}
	return best
}

func (c Consumer) score(id storage.RangeID) uint64 {
	var b [28]byte
	copy(b[:16], id.Topic[:])
	binary.LittleEndian.PutUint32(b[16:], id.Seq)
	binary.LittleEndian.PutUint64(b[20:], c.Seed)
	return xxhash.Sum64(b[:])
}
