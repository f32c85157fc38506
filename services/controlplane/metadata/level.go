package metadata

import (
	"strings"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// LevelOf returns the feature level that a command requires, which is stored in its log entry.
// Fields and values added later require their own level, because an older version would ignore or
// reject them.
func LevelOf(cmd Command) storage.Level { return cmd.requiredLevel() }

// levelIf shortens the commands' lists of levels.
func levelIf(isUsed bool, level storage.Level) storage.Level { return storage.LevelIf(isUsed, level) }

// requiredLevel returns the feature level that storing a topic requires, without its ranges. It
// adds what a manifest does not have, or does not depend on.
func (t *Topic) requiredLevel() storage.Level {
	return max(
		topicconfig.TopicLevel(t.Settings, &t.Compaction, t.Partitions),
		levelIf(t.needsPartitionLevel(), storage.LevelPartitions),
		levelIf(t.MinRanges > 0 || t.LastDecision != nil, storage.LevelDemand),
		levelIf(t.Adopts, storage.LevelAdoptionJob),
		levelIf(!t.Replaces.IsZero(), storage.LevelReplacedTopics),
	)
}

func (t *Topic) needsPartitionLevel() bool {
	return t.Partitions.Epoch > 0 || !t.Overrides.IsZero() || strings.HasPrefix(t.Name, "_")
}

// AdoptLevel switches a vnode to the rules of the cluster's feature level, which the root group
// stores. The log entry carries that level, so an older version stops at it. It is idempotent.
type AdoptLevel struct{ Level storage.Level }

func (c *AdoptLevel) requiredLevel() storage.Level { return max(c.Level, storage.LevelAdoption) }

func (*AdoptLevel) routingName() (string, bool) { return "", false }

// encodeTo sets an empty body, because the level of the entry carries Level.
func (*AdoptLevel) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_AdoptLevel{AdoptLevel: &intrav1.AdoptLevel{}}
}

func (d *decoder) decodeAdoptLevel(entry *intrav1.MetadataCommand) *AdoptLevel {
	return &AdoptLevel{Level: storage.Level(entry.Level)}
}

func (c *AdoptLevel) apply(s *state) Result {
	return Result{Outcome: OutcomeOK, Already: c.Level <= s.level} // Apply raises it, as for any command
}
