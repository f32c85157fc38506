package metadata

import (
	"strings"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// LevelOf returns the feature level that a command requires, which is stored in its log entry. It
// is at least the floor, below which no broker proposes to a shard. A field or value above the
// floor requires its own level, because an older version would ignore or reject it.
func LevelOf(cmd Command) storage.Level {
	if c, ok := cmd.(gatedCommand); ok {
		return max(c.requiredLevel(), storage.FloorLevel)
	}
	return storage.FloorLevel
}

// requiredLevel returns the feature level that the settings and the state of a topic need.
func (t *Topic) requiredLevel() storage.Level {
	return topicconfig.TopicLevel(t.Settings, &t.Compaction, t.Partitions)
}

func (t *Topic) needsPartitionLevel() bool {
	return t.Partitions.Epoch > 0 || !t.Overrides.IsZero() || strings.HasPrefix(t.Name, "_")
}

// AdoptLevel switches a vnode to the rules of the cluster's feature level, which the root group
// stores. The log entry carries that level, so an older version stops at it. It is idempotent.
type AdoptLevel struct{ Level storage.Level }

func (c *AdoptLevel) requiredLevel() storage.Level { return c.Level }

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
