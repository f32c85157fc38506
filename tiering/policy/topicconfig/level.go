package topicconfig

import (
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/tiering/policy/retainrules"
)

// TopicLevel returns the feature level that is required to store a topic, apart from its ranges.
// The metadata, the version of a manifest and a restore all depend on it, so its result for the
// state of a released level must never change.
func TopicLevel(s Settings, c *compaction.Topic, p partition.Topic) storage.Level {
	return max(
		Level(s),
		storage.LevelIf(c.Attempt > 0, storage.LevelCompaction), // it can have compacted segments
		storage.LevelIf(p.Epoch > 0, storage.LevelPartitions),
		storage.LevelIf(p.UsesPartitioner(), storage.LevelPartitioners),
		storage.LevelIf(p.NeedsLevelChoice(), storage.LevelPartitionerChoice),
		storage.LevelIf(c.NeedsLevelMarkers(), storage.LevelExpiringMarkers),
		storage.LevelIf(c.NeedsLevelRequests(), storage.LevelErasureRequests),
		storage.LevelIf(c.NeedsLevelScans(), storage.LevelErasureScans),
		storage.LevelIf(p.Misfits != 0, storage.LevelMisfits),
	)
}

// Level returns the feature level that is required to store s.
func Level(s Settings) storage.Level {
	return max(
		storage.LevelIf(!s.Overrides.IsZero(), storage.LevelPartitions),
		storage.LevelIf(!s.Hold.IsZero(), storage.LevelHolds),
		storage.LevelIf(s.Overrides.Declared != "", s.Overrides.Declared.Level()),
		storage.LevelIf(s.Transactions != 0, storage.LevelTransactions),
		storage.LevelIf(s.Overrides.KafkaSizes, storage.LevelLargeRecords),
		storage.LevelIf(s.Overrides.NeedsLevelCodecs(), storage.LevelTopicCodecs),
		storage.LevelIf(s.Overrides.OwnTombstones, storage.LevelOwnTombstones),
		storage.LevelIf(s.Hold.Inherited != retainrules.Inherited{}, storage.LevelInheritedHolds),
	)
}

// UpdateLevel returns the feature level that is required to apply u. A field requires its level
// even if it sets the zero value, because an older version would ignore it.
func UpdateLevel(u Update) storage.Level {
	return max(Level(Apply(Settings{}, u)), storage.LevelIf(u.Overrides != nil, storage.LevelPartitions))
}
