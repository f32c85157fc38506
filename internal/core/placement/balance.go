package placement

import (
	"crypto/sha256"
	"math"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// Hashing alone is uneven for few keys: it can give 9 of 16 to one of three brokers. The functions
// of this file choose the hash's input instead, so that all rules of Choose still apply.

// KeyInRotation returns a placement key with which the usable brokers take turns as the primary,
// over the ranges of a topic and over the segments of a range.
func KeyInRotation(id storage.SegmentID, brokers []Broker) uint64 {
	var usable []storage.BrokerID
	for _, b := range brokers {
		if b.Usable() {
			usable = append(usable, b.ID)
		}
	}
	key := KeyOfSegment(id)
	if len(usable) == 0 {
		return key
	}
	slices.Sort(usable)
	turn := KeyOfPartition(id.Range.Topic, 0) + uint64(id.Range.Seq) + uint64(id.Seq)
	primary := usable[turn%uint64(len(usable))]
	for ChooseFirst(key, usable) != primary { // takes as many steps as there are brokers, on average
		key++
	}
	return key
}

// The search for a UID ends after this many candidates, or this many scores: some milliseconds.
const maxUIDCandidates, maxUIDScores = 1024, 1 << 18

// ChooseTopicUID returns a UID for a new topic, derived from a random one, with which the brokers
// lead nearly equal numbers of its partitions. Unlike a rotation, this moves no other leaders when
// a broker joins or leaves, and brokers of all versions agree on the leaders.
func ChooseTopicUID(random storage.TopicUID, partitions int, brokers []storage.BrokerID) storage.TopicUID {
	if partitions < 2 || len(brokers) < 2 {
		return random
	}
	hash := sha256.Sum256(random[:])
	// The cost is the sum of the squared counts, which is least when they differ by at most one.
	each, rest := partitions/len(brokers), partitions%len(brokers)
	evenCost := len(brokers)*each*each + rest*(2*each+1)
	best, bestCost := random, math.MaxInt
	led := make(map[storage.BrokerID]int, len(brokers))
	for left := min(maxUIDCandidates, maxUIDScores/(partitions*len(brokers))); left > 0 && bestCost > evenCost; left-- {
		uid := storage.TopicUID(hash[:len(random)])
		hash = sha256.Sum256(hash[:])
		clear(led)
		for number := range int32(partitions) {
			led[ChooseFirst(KeyOfPartition(uid, number), brokers)]++
		}
		cost := 0
		for _, n := range led {
			cost += n * n
		}
		if cost < bestCost {
			best, bestCost = uid, cost
		}
	}
	return best
}
