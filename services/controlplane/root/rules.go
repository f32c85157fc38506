package root

import (
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// rules are the defaults and bounds by which commands are decided. They belong to the cluster's recorded level and not to the build: builds that ran side by side
// with others would decide one command differently, and their replicas would part.
type rules struct {
	maxVnodes, maxBrokers, maxRemoved int
	maxAddresses, maxAddress          int
	maxAttributes, maxAttribute       int
	maxGeneration                     uint32
	maxBuckets, maxURL, maxMoveURL    int

	maxPolicies          int
	rememberedChanges    int
	maxReplicationFactor int
	minSegmentMaxBytes   uint64
	maxSegmentMaxBytes   uint64
	minSegmentMaxAge     time.Duration
	maxSegmentMaxAge     time.Duration
	maxRanges            int // 0: no range is split by itself

	foundingFactor int    // the most copies that a new cluster's "default" asks for
	builtIn        Policy // what "default" inherits
}

// byLevel has the rules of each level, from the first on. Those of a level that was released stand for ever: other values are of a new one, and the constants of
// this package are those of the newest.
var byLevel = []rules{levelOne(), levelOne(), levelThree(), levelThree()}

func levelOne() rules {
	return rules{
		maxVnodes: MaxVnodes, maxBrokers: MaxBrokers, maxRemoved: MaxRemoved, maxAddresses: MaxAddresses, maxAddress: MaxAddress,
		maxAttributes: MaxAttributes, maxAttribute: MaxAttribute, maxGeneration: MaxGeneration, maxBuckets: MaxBuckets, maxURL: MaxURL,
		maxMoveURL:  metadata.MaxBucketURL,
		maxPolicies: MaxPolicies, rememberedChanges: 16, maxReplicationFactor: MaxReplicationFactor,
		minSegmentMaxBytes: 64 << 10, maxSegmentMaxBytes: 1 << 40, minSegmentMaxAge: time.Second, maxSegmentMaxAge: 366 * 24 * time.Hour,
		foundingFactor: 3,
		builtIn: Policy{ReplicationFactor: 3, Acks: AcksQuorum, SpreadBy: "zone", MinDomains: 1, Placement: PlacementSoft,
			SegmentMaxBytes: DefaultSegmentMaxBytes, SegmentMaxAge: DefaultSegmentMaxAge, Tiering: true},
	}
}

func levelThree() rules {
	r := levelOne()
	r.maxRanges = metadata.MaxActiveRanges
	r.builtIn.SplitBytesPerSecond, r.builtIn.SplitRecordsPerSecond, r.builtIn.MaxRanges = tiering.Max[uint64](32<<20), tiering.Max[uint64](100_000), 256
	return r
}

// rulesOf are those of a level; of none yet, the first.
func rulesOf(level storage.Level) *rules {
	return &byLevel[min(max(int(level), 1), len(byLevel))-1]
}

func (s *State) rules() *rules { return rulesOf(s.Level) }

// once reports whether something was allowed at the state's level or at one before: what was recorded then is there.
func (s *State) once(allowed func(storage.Level) bool) bool {
	for l := storage.FirstLevel; l <= max(s.Level, storage.FirstLevel); l++ {
		if allowed(l) {
			return true
		}
	}
	return false
}
