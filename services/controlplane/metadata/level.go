package metadata

import (
	"fmt"
	"slices"
	"strings"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/storage/schema/registry"
	"github.com/malachilog/malachi/storage/transaction"
	"github.com/malachilog/malachi/tiering/topicconfig"
)

// AdoptLevel switches a vnode to the rules of the cluster's feature level, which the root group
// stores. The log entry carries that level, so an older version stops at it. It is idempotent.
type AdoptLevel struct{ Level storage.Level }

func (*AdoptLevel) isCommand() {}

// LevelOf returns the feature level that a command requires, which is stored in its log entry.
// Fields and values added later require their own level, because an older version would ignore or
// reject them.
func LevelOf(cmd Command) storage.Level {
	return max(settingsLevel(cmd), groupsLevel(cmd), conditionLevel(cmd), markersLevel(cmd), commandLevel(cmd))
}

func markersLevel(cmd Command) storage.Level {
	isNeeded := false
	switch c := cmd.(type) {
	case *ImportTopic:
		isNeeded = c.Topic != nil && c.Topic.Compaction.NeedsLevelMarkers()
	case *Compact:
		switch step := c.Step.(type) {
		case RequestErasure:
			isNeeded = step.MarkerState != compaction.MarkerKept
		case ReplaceSegments:
			isNeeded = step.RemovedMarkers
		case FinishPass:
			isNeeded = step.RemovedMarkers
		}
	}
	if isNeeded {
		return storage.LevelExpiringMarkers
	}
	return storage.FirstLevel
}

func conditionLevel(cmd Command) storage.Level {
	if c, ok := cmd.(*ReplaceRanges); ok && c.UnlessUpdatedAfter != 0 {
		return storage.LevelLayoutFence
	}
	return storage.FirstLevel
}

// settingsLevel returns the feature level that the topic settings in a command require.
func settingsLevel(cmd Command) storage.Level {
	switch c := cmd.(type) {
	case *CreateTopic:
		return topicconfig.Level(c.Settings)
	case *UpdateTopic:
		return topicconfig.UpdateLevel(c.Update)
	case *ImportTopic:
		if c.Topic != nil {
			return topicconfig.Level(c.Topic.Settings)
		}
	}
	return storage.FirstLevel
}

// commandLevel returns the feature level that the rest of a command requires.
func commandLevel(cmd Command) storage.Level {
	if c, ok := cmd.(*EditSchemas); ok {
		return registry.LevelOf(c.Edit)
	}
	if needsMirrorLevel(cmd) {
		return storage.LevelMirrors
	}
	if c, ok := cmd.(*ImportTopic); ok && slices.ContainsFunc(c.Ranges, (*Range).hidesRecords) {
		return storage.LevelExactTrims
	}
	if c, ok := cmd.(*CreateTopic); ok && c.Floor != 0 {
		return storage.LevelChosenFloor
	}
	if needsChoiceLevel(cmd) {
		return storage.LevelPartitionerChoice
	}
	if needsTransactionLevel(cmd) {
		return storage.LevelTransactions
	}
	if needsPartitionerLevel(cmd) {
		return storage.LevelPartitioners
	}
	if needsKafkaGroupLevel(cmd) {
		return storage.LevelKafkaGroups
	}
	if needsPartitionLevel(cmd) {
		return storage.LevelPartitions
	}
	switch c := cmd.(type) {
	case *InitVnode, *CreateTopic, *UpdateTopic, *DeleteTopic, *ForgetTopic, *OpenSegment,
		*UpdateReplicas, *ResolveSegment, *RaiseAttempt, *MarkTiered,
		*ForgetObject, *DropLocal, *AdvanceStart, *ForgetSegments, *CorrectTimes, *FinishImport:
		return storage.FirstLevel
	case *Compact:
		if step, ok := c.Step.(ReplaceSegments); ok && step.Entry != nil && step.Entry.hasReplacedBytes() {
			return storage.LevelReplacedBytes
		}
		return storage.LevelCompaction
	case *ImportTopic:
		if c.Topic != nil && c.Topic.Compaction.Attempt > 0 { // its segments follow it in the log
			return storage.LevelCompaction
		}
		return storage.FirstLevel
	case *ImportSegments:
		if slices.ContainsFunc(c.Segments, (*Segment).hasReplacedBytes) {
			return storage.LevelReplacedBytes
		}
		if slices.ContainsFunc(c.Segments, (*Segment).needsPageLevel) {
			return storage.LevelFolding
		}
		return storage.FirstLevel
	case *Fold, *Unfold:
		return storage.LevelFolding
	case *SealSegment:
		if c.hasControls() {
			return storage.LevelControlCounts
		}
		return storage.FirstLevel
	case *ReplaceRanges:
		if slices.ContainsFunc(c.Seals, (*SealSegment).hasControls) {
			return storage.LevelControlCounts
		}
		return storage.LevelRangeSplits
	case *ChangeGroups:
		if slices.ContainsFunc(c.Changes, announcesAttempt) {
			return storage.LevelCrashCounts
		}
		return storage.LevelConsumerGroups
	case *AddTimeMarks:
		return storage.LevelTimeIndex
	case *TrimRange:
		return storage.LevelExactTrims
	case *SetKeyRuns:
		return storage.LevelKeyRuns
	case *ExpireGroups:
		return storage.LevelGroupExpiry
	case splitCommand:
		return storage.LevelShardSplits
	case *AdoptLevel:
		return max(c.Level, storage.LevelAdoption)
	}
	panic(fmt.Sprintf("metadata: no level of %T", cmd))
}

func needsTransactionLevel(cmd Command) bool {
	switch c := cmd.(type) {
	case *PutTransaction, *ExpireTransactions, *StorePositions:
		return true
	case *CreateTopic:
		return c.Name == transaction.StagingTopic
	}
	return false
}

// needsPartitionLevel reports whether a command has partitions, overrides, or a new name that
// starts with _. Machine.Apply checks such a command against the rules of that level.
func needsPartitionLevel(cmd Command) bool {
	switch c := cmd.(type) {
	case *CreateTopic:
		return c.Partitions > 0 || !c.Overrides.IsZero() || strings.HasPrefix(c.Name, "_")
	case *UpdateTopic:
		return c.Overrides != nil
	case *ImportTopic:
		return c.Topic != nil && c.Topic.needsPartitionLevel()
	case *ReplaceRanges:
		return c.Partitions != nil
	case *ChangeGroups:
		return slices.ContainsFunc(c.Changes, func(g GroupChange) bool { return strings.HasPrefix(g.Group, "_") })
	}
	return false
}

func (t *Topic) needsPartitionLevel() bool {
	return t.Partitions.Epoch > 0 || !t.Overrides.IsZero() || strings.HasPrefix(t.Name, "_")
}

func (s *state) adoptLevel(c *AdoptLevel) Result {
	return Result{Outcome: OutcomeOK, Already: c.Level <= s.level} // Apply raises it, as for any command
}
