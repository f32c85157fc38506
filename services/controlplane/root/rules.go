package root

import (
	"cmp"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// rules holds the defaults and limits that commands are checked against. They depend on the feature
// level, not on the binary, so that replicas on different versions cannot diverge.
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
	maxRanges            int // 0 disables automatic splits
	minRecordMaxBytes    uint64
	maxRecordMaxBytes    uint64

	foundingFactor int    // highest default replication factor of a new cluster
	builtIn        Policy // what "default" inherits

	maxHeldChanges int // per policy; after more, its protected topics keep all records for a day
}

// byLevel holds the rules of each feature level. Released levels must never change. The package's
// constants match the newest level.
var byLevel = metadata.RulesByLevel(map[storage.Level]rules{
	1: levelOne(), 3: levelThree(), 16: levelSixteen(), 21: levelTwentyOne(), 23: levelTwentyThree(),
})

func levelOne() rules {
	return rules{
		maxVnodes:            MaxVnodes,
		maxBrokers:           MaxBrokers,
		maxRemoved:           MaxRemoved,
		maxAddresses:         MaxAddresses,
		maxAddress:           MaxAddress,
		maxAttributes:        MaxAttributes,
		maxAttribute:         MaxAttribute,
		maxGeneration:        MaxGeneration,
		maxBuckets:           MaxBuckets,
		maxURL:               MaxURL,
		maxMoveURL:           metadata.MaxBucketURL,
		maxPolicies:          MaxPolicies,
		rememberedChanges:    16,
		maxReplicationFactor: MaxReplicationFactor,
		minSegmentMaxBytes:   64 << 10,
		maxSegmentMaxBytes:   1 << 40,
		minSegmentMaxAge:     time.Second,
		maxSegmentMaxAge:     366 * 24 * time.Hour,
		foundingFactor:       3,
		builtIn: Policy{
			ReplicationFactor: 3, Acks: AcksQuorum, SpreadBy: "zone", MinDomains: 1, Placement: PlacementSoft,
			SegmentMaxBytes: DefaultSegmentMaxBytes, SegmentMaxAge: DefaultSegmentMaxAge, Tiering: true,
		},
	}
}

func levelThree() rules {
	r := levelOne()
	r.maxRanges = metadata.MaxActiveRanges
	r.builtIn.SplitBytesPerSecond, r.builtIn.SplitRecordsPerSecond, r.builtIn.MaxRanges = tiering.Max[uint64](32<<20),
		tiering.Max[uint64](100_000), 256
	return r
}

func levelSixteen() rules {
	r := levelThree()
	r.maxHeldChanges = 32
	return r
}

func levelTwentyOne() rules {
	r := levelSixteen()
	r.minRecordMaxBytes, r.maxRecordMaxBytes = storage.MaxRecordBytes, storage.MaxLargeRecordBytes
	return r
}

func levelTwentyThree() rules {
	r := levelTwentyOne()
	r.builtIn.SplitForConsumers, r.builtIn.MergeAfter = true, tiering.Max(24*time.Hour)
	return r
}

// builtIn returns what "default" inherits. An upgrade must not start to change the ranges of
// existing topics, so two of the values are those of the level at which the cluster was created.
// They are not settings of "default", which Terraform would see as drift and remove.
func (s *State) builtIn() Policy {
	p, atBootstrap := s.rules().builtIn, rulesOf(s.bootstrapLevel).builtIn
	p.SplitForConsumers, p.MergeAfter = atBootstrap.SplitForConsumers, atBootstrap.MergeAfter
	p.ReplicationFactor = cmp.Or(s.builtInFactor, p.ReplicationFactor)
	return p
}

// rulesOf returns the rules of a feature level, treating 0 as the first.
func rulesOf(level storage.Level) *rules {
	return &byLevel[min(max(int(level), 1), len(byLevel))-1]
}

func (s *State) rules() *rules { return rulesOf(s.Level) }

// everAllowed reports whether a value was valid at the current or any earlier feature level.
func (s *State) everAllowed(allowed func(storage.Level) bool) bool {
	for l := storage.FirstLevel; l <= max(s.Level, storage.FirstLevel); l++ {
		if allowed(l) {
			return true
		}
	}
	return false
}
