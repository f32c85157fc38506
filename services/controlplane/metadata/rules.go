package metadata

import (
	"github.com/malachilog/malachi/storage"
)

// rules are the bounds by which commands are decided. They belong to the level that a vnode has adopted and not to the build: builds that ran side by side with
// others would decide one command differently, and their replicas would part. What has the same bound for ever is a constant.
type rules struct {
	maxName          int // of topics and policies
	maxInitialRanges int
	maxLabels        int
	maxLabelKey      int
	maxLabelValue    int

	maxTopics        int
	maxActiveRanges  int // that own a part of the keyspace
	maxRanges        int // of a topic's whole life
	maxSegments      int
	maxSegmentHeader int
	maxBucketURL     int
	maxLostPlaces    int
	maxGroups        int        // of all topics of a vnode
	lastSealReason   SealReason // the highest that there is

	rememberedUpdates int // nonces of a topic's newest updates: see appliedUpdate
	rememberedSeals   int // see withSealed

	// Of these newest tombstones, and of those of topics that were deleted within this time before the last, more stays than the uid. So many are buried by one command; 0: none ever is.
	wholeTombstones int
	tombstoneAge    storage.Time
	buriedAtOnce    int
}

// byLevel has the rules of each level, from the first on. Those of a level that was released stand for ever: other values are of a new one, and the constants of
// this package are those of the newest.
var byLevel = []rules{levelOne(), levelTwo(), levelThree(), levelThree()}

func levelOne() rules {
	return rules{
		maxName: storage.MaxTopicName, maxInitialRanges: storage.MaxInitialRanges, maxLabels: MaxLabels, maxLabelKey: MaxLabelKey, maxLabelValue: MaxLabelValue,
		maxTopics: MaxTopics, maxRanges: 2048, maxSegments: MaxSegments, maxSegmentHeader: MaxSegmentHeader, maxBucketURL: MaxBucketURL, maxLostPlaces: MaxLostPlaces, lastSealReason: SealFlush,
		rememberedUpdates: 16, rememberedSeals: 8,
	}
}

func levelTwo() rules {
	r := levelOne()
	r.wholeTombstones, r.tombstoneAge, r.buriedAtOnce = 1000, 30*24*60*60*1e9, 100
	return r
}

func levelThree() rules {
	r := levelTwo()
	r.maxActiveRanges, r.maxRanges, r.maxGroups = MaxActiveRanges, MaxRanges, MaxGroups
	return r
}

// rulesOf are those of a level.
func rulesOf(level storage.Level) *rules {
	return &byLevel[min(max(int(level), 1), len(byLevel))-1]
}

func (s *state) rules() *rules { return rulesOf(s.level) }

// MostSegments is how many segments a topic may have on record at a level, those that retention has condemned included until they are forgotten.
func MostSegments(level storage.Level) int { return rulesOf(level).maxSegments }

// allowed are the rules of which one must have allowed what is decoded: of a command that is decided now, the present ones; of a snapshot, also those before, as what was
// recorded then is there. None judge nothing.
type allowed []rules

func allowedAt(level storage.Level) allowed {
	upTo := allowedUpTo(level)
	return upTo[len(upTo)-1:]
}

func allowedUpTo(level storage.Level) allowed {
	return byLevel[:min(max(int(level), 1), len(byLevel))]
}

func (a allowed) by(rule func(*rules) bool) bool {
	for i := range a {
		if rule(&a[i]) {
			return true
		}
	}
	return len(a) == 0
}
