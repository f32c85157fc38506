package storage

// This file declares the feature levels, in order. Each feature has a constant of its own, so that
// code names the feature that it depends on, and several constants can have the same value. Up to
// FloorLevel, a feature keeps its constant only while the reading of stored data depends on it.
//
// The value of a released constant is part of stored formats and must never change. A new feature
// joins the newest level until that is released. See "Adding a feature level" in CONTRIBUTING.md.

// Level is a feature level: the version of the cluster's commands and formats. A process rejects
// data written at a level it does not support.
type Level uint32

// CurrentLevel is the highest level this build supports, and the level of clusters it bootstraps.
// In an older cluster, the build writes at that cluster's level.
const CurrentLevel Level = 24

// FloorLevel is the lowest level at which a broker serves. It is the highest level of the previous
// release, so that a cluster can be downgraded by one release. A broker raises an older cluster to
// the floor when it starts. Only code that reads stored data needs to know the levels up to it.
const FloorLevel Level = 23

// FloorRelease is the first version that supports FloorLevel.
const FloorRelease = "0.8.0"

// LevelIf returns the level of a feature if it is used, and otherwise the first level.
func LevelIf(isUsed bool, level Level) Level {
	if isUsed {
		return level
	}
	return FirstLevel
}

// Level 1, first written by 0.1.0.
const (
	// FirstLevel has the base feature set. It is also the level of data directories that have not
	// joined a cluster.
	FirstLevel Level = 1
)

// Level 2, first written by 0.2.0.
const (
	// LevelReplicaNumbers numbers Raft replicas within each group, which lets votes move.
	LevelReplicaNumbers Level = 2
	// LevelLostBrokers allows declaring brokers lost (root.GiveUpBrokers).
	LevelLostBrokers Level = 2
)

// Level 3, first written by 0.2.0.
const (
	// LevelRangeSplits allows splits and merges of ranges (metadata.ReplaceRanges).
	LevelRangeSplits Level = 3
	// LevelConsumerGroups allows native consumer groups (metadata.ChangeGroups).
	LevelConsumerGroups Level = 3
)

// Level 5, first written by 0.3.0.
const (
	// LevelShardSplits allows splitting a metadata shard.
	LevelShardSplits Level = 5
	// LevelFolding allows folded entries in the metadata, and their pages in a bucket.
	LevelFolding Level = 5
)

// Level 6, first written by 0.3.0.
const (
	// LevelAccessControl allows users, grants and access modes.
	LevelAccessControl Level = 6
)

// Level 8, first written by 0.4.0.
const (
	// LevelCrashCounts makes consumer groups count the crashes of their members.
	LevelCrashCounts Level = 8
)

// Level 12, first written by 0.4.0.
const (
	// LevelCompaction allows compaction and erasure.
	LevelCompaction Level = 12
)

// Level 14, first written by 0.4.0.
const (
	// LevelPartitions allows partitioned topics, a topic's overrides of its policy, and topic and
	// group names that start with _.
	LevelPartitions Level = 14
)

// Level 15, first written by 0.4.0.
const (
	// LevelKafkaGroups allows Kafka consumer groups.
	LevelKafkaGroups Level = 15
)

// Level 16, first written by 0.5.0.
const (
	// LevelHolds lets the metadata store holds, which delay deletions in protected topics.
	LevelHolds Level = 16
	// LevelPartitioners allows Kafka's partitioners, native records that name their partition, and
	// conditional appends in partitioned topics.
	LevelPartitioners Level = 16
	// LevelOffsetFloors makes a deleted topic leave a floor for the Kafka offsets of its name.
	LevelOffsetFloors Level = 16
	// LevelReplacedBytes lets a compacted segment record the size of the segments that it has
	// replaced (compaction.Segment.ReplacedBytes).
	LevelReplacedBytes Level = 16
)

// Level 18, first written by 0.5.0.
const (
	// LevelKafkaGroupNames allows a Kafka group any name that group.CheckKafkaName accepts.
	LevelKafkaGroupNames Level = 18
	// LevelDeclaredSettings lets a topic store its Kafka settings (override.Declared).
	LevelDeclaredSettings Level = 18
)

// Level 19, first written by 0.5.0.
const (
	// LevelTransactions allows transactions and their grant.
	LevelTransactions Level = 19
)

// Level 20, first written by 0.5.0.
const (
	// LevelSchemas allows the schema registry, its grant, and the validation of records.
	LevelSchemas Level = 20
)

// Level 21, first written by 0.6.0.
const (
	// LevelLargeRecords allows version 3 of the batch format, and the settings that lead to it.
	LevelLargeRecords Level = 21
	// LevelExactTrims allows a trim to end within a segment (metadata.TrimRange).
	LevelExactTrims Level = 21
	// LevelExpiringMarkers lets the markers of new erasures expire.
	LevelExpiringMarkers Level = 21
	// LevelWatermarks makes a cluster write watermarks to its buckets.
	LevelWatermarks Level = 21
	// LevelPartitionerChoice allows the partitioner FNV-1a. It also records how a topic's
	// partitioner was chosen, and when its partitioner or its number of partitions last changed.
	LevelPartitionerChoice Level = 21
	// LevelKafka44Settings allows declaring the topic settings of Kafka 4.4, key.index,
	// transaction.changelog, max.compaction.lag.ms, and the limits on timestamps.
	LevelKafka44Settings Level = 21
	// LevelUnjoinedGroups lets a group's first consumer decide whether it is a native or a Kafka
	// group.
	LevelUnjoinedGroups Level = 21
	// LevelReplicatedStaging gives the staging topic of transactions a quorum of at least two if
	// any policy has more than one replica.
	LevelReplicatedStaging Level = 21
	// LevelDirectDecommission allows decommissioning a draining broker without activating it first.
	LevelDirectDecommission Level = 21
)

// Level 22, first written by 0.7.0.
const (
	// LevelRepeatedCrashes lets a consumer group tell a member's first crash from a repeated one.
	LevelRepeatedCrashes Level = 22
	// LevelErasureRequests lets an erasure count its records, and set its marker's retention.
	LevelErasureRequests Level = 22
	// LevelMisfits records the partitioners that a topic's keys contradict (metadata.AddMisfits).
	LevelMisfits Level = 22
	// LevelDrains lets a deleted topic upload its remaining records and groups (metadata.Drain).
	LevelDrains Level = 22
	// LevelDisjointShifts makes a restore under a used name also skip the offsets of its source.
	LevelDisjointShifts Level = 22
	// LevelDenyACLs allows DENY ACLs, and ACLs for the principal User:*.
	LevelDenyACLs Level = 22
	// LevelInheritedHolds holds an unconfirmed change that shortens the retention that a compacted
	// topic inherits (retainrules.Inherited).
	LevelInheritedHolds Level = 22
	// LevelOwnTombstones lets delete.retention.ms apply (override.Set.OwnTombstones).
	LevelOwnTombstones Level = 22
	// LevelTopicCodecs lets a topic record which codecs its Kafka consumers have
	// (override.Set.KafkaCodecs and OwnCompression).
	LevelTopicCodecs Level = 22
)

// Level 23, first written by 0.8.0.
const (
	// LevelDemand records why ranges were split or merged automatically, and allows the policy
	// settings split_for_consumers and merge_after.
	LevelDemand Level = 23
	// LevelBalance lets load decide placements: all brokers report their traffic, a segment can be
	// sealed for balance, and a partition can record its Kafka leader.
	LevelBalance Level = 23
	// LevelCachedPolls lets brokers serve polls from recent metadata, because all of them delay a
	// revocation until that has expired (group.Group.Settled).
	LevelCachedPolls Level = 23
	// LevelAdoptionJob marks the restored topics that adopt their objects in the background
	// (metadata.Topic.Adopts).
	LevelAdoptionJob Level = 23
	// LevelDeletedSources keeps in a tombstone whose objects the topic read
	// (metadata.Tombstone.Sources).
	LevelDeletedSources Level = 23
	// LevelGrowingFactor lets the replication factor of a new cluster follow its brokers, unless a
	// policy sets one (root.RaiseFactor).
	LevelGrowingFactor Level = 23
	// LevelImpliedRetention turns off the retention that a policy does not name when its compaction
	// is turned on (root.Settings.Implied).
	LevelImpliedRetention Level = 23
)

// Level 24, first written by 0.9.0.
const (
	// LevelUnprotectedHolds lets a deletion be held in a topic without deletion protection.
	LevelUnprotectedHolds Level = 24
	// LevelImpliedInAll turns off the inherited retention of all policies that have compaction when
	// the level is reached (root.Settings.Implied).
	LevelImpliedInAll Level = 24
	// LevelElasticPatterns lets a Kafka consumer's pattern match elastic topics, so that the
	// consumer fails instead of omitting them.
	LevelElasticPatterns Level = 24
	// LevelAcceptedMisfits lets keys count as moved if a user names a partitioner that they do not
	// fit.
	LevelAcceptedMisfits Level = 24
	// LevelSignOut allows revoking a single token.
	LevelSignOut Level = 24
	// LevelErasureScans lets an erasure search a topic for the encodings of its key in the
	// background, or end without a marker in a mirror. A superseded marker is reported as a gap.
	LevelErasureScans Level = 24
	// LevelLateClaims stores a digest as the offset of an open claim of late records, so that a
	// delayed claim cannot replace a later one.
	LevelLateClaims Level = 24
	// LevelConfluentBytes stores a value of the Avro schema "bytes" without a length prefix.
	LevelConfluentBytes Level = 24
	// LevelTornTopics records that a committed transaction has skipped a deleted topic.
	LevelTornTopics Level = 24
)
