package metadata

import (
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// rules holds the limits that commands are checked against. They depend on the feature level, not
// on the binary, so that replicas on different versions cannot diverge.
type rules struct {
	maxName           int  // of topics and policies
	leadingUnderscore bool // in the names of topics and groups
	maxInitialRanges  int
	maxLabels         int
	maxLabelKey       int
	maxLabelValue     int

	maxTopics        int
	maxActiveRanges  int // that own a part of the keyspace
	maxRanges        int // including sealed ranges
	maxSegments      int
	maxSegmentHeader int
	maxBucketURL     int
	maxLostPlaces    int
	maxGroups        int        // per vnode
	lastSealReason   SealReason // highest valid value

	rememberedUpdates int // nonces of a topic's newest updates: see appliedUpdate
	rememberedSeals   int // see withSealed

	// Tombstone compaction: how many of the newest are kept, for how long, and how many one command
	// compacts (0 disables it).
	wholeTombstones int
	tombstoneAge    storage.Time
	buriedAtOnce    int

	maxKafkaBytes int // of the members and offsets of Kafka groups, per vnode
}

// byLevel holds the rules of each feature level. Released levels must never change. The package's
// constants match the newest level.
var byLevel = RulesByLevel(map[storage.Level]rules{
	1: levelOne(), 2: levelTwo(), 3: levelThree(), 14: levelFourteen(), 15: levelFifteen(), 23: levelTwentyThree(),
})

// RulesByLevel returns the rules of every feature level, with the first at index 0. A level that is
// not in changes keeps the rules of the previous one.
func RulesByLevel[R any](changes map[storage.Level]R) (all []R) {
	var current R
	for level := storage.FirstLevel; level <= storage.CurrentLevel; level++ {
		if changed, ok := changes[level]; ok {
			current = changed
		}
		all = append(all, current)
	}
	return all
}

func levelOne() rules {
	return rules{
		maxName:           storage.MaxTopicName,
		maxInitialRanges:  storage.MaxInitialRanges,
		maxLabels:         topicconfig.MaxLabels,
		maxLabelKey:       topicconfig.MaxLabelKey,
		maxLabelValue:     topicconfig.MaxLabelValue,
		maxTopics:         MaxTopics,
		maxRanges:         2048,
		maxSegments:       MaxSegments,
		maxSegmentHeader:  MaxSegmentHeader,
		maxBucketURL:      MaxBucketURL,
		maxLostPlaces:     MaxLostRegions,
		lastSealReason:    SealFlush,
		rememberedUpdates: 16,
		rememberedSeals:   8,
	}
}

func levelTwo() rules {
	r := levelOne()
	r.wholeTombstones = 1000
	r.tombstoneAge = 30 * 24 * 60 * 60 * 1e9
	r.buriedAtOnce = 100
	return r
}

func levelThree() rules {
	r := levelTwo()
	r.maxActiveRanges = MaxActiveRanges
	r.maxRanges = MaxRanges
	r.maxGroups = MaxGroups
	return r
}

func levelFourteen() rules {
	r := levelThree()
	r.leadingUnderscore = true
	return r
}

func levelFifteen() rules {
	r := levelFourteen()
	r.maxKafkaBytes = 128 << 20
	return r
}

func levelTwentyThree() rules {
	r := levelFifteen()
	r.lastSealReason = SealBalance
	return r
}

// rulesOf returns the rules of a feature level.
func rulesOf(level storage.Level) *rules {
	return &byLevel[min(max(int(level), 1), len(byLevel))-1]
}

func (s *state) rules() *rules { return rulesOf(s.level) }

// MaxSegmentsAt returns the per-topic segment limit at a feature level. Expired segments count
// until they are removed from the metadata.
func MaxSegmentsAt(level storage.Level) int { return rulesOf(level).maxSegments }

// ruleSets lists rule sets, one of which must accept a decoded value: the current one for a
// command, and also earlier ones for a snapshot. An empty list accepts everything.
type ruleSets []rules

func allowedAt(level storage.Level) ruleSets {
	upTo := allowedUpTo(level)
	return upTo[len(upTo)-1:]
}

func allowedUpTo(level storage.Level) ruleSets {
	return byLevel[:min(max(int(level), 1), len(byLevel))]
}

func (a ruleSets) accepts(rule func(*rules) bool) bool {
	for i := range a {
		if rule(&a[i]) {
			return true
		}
	}
	return len(a) == 0
}
