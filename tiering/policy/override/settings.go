package override

import (
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/malachilog/malachi/storage"
)

// The names of the declared settings that Malachi interprets.
const (
	NameCompactionLag    = "min.compaction.lag.ms"
	NameMaxCompactionLag = "max.compaction.lag.ms"
	NameCompression      = "compression.type"

	NameTimestampType       = "message.timestamp.type"
	NameTimestampBefore     = "message.timestamp.before.max.ms"
	NameTimestampAfter      = "message.timestamp.after.max.ms"
	NameTimestampDifference = "message.timestamp.difference.max.ms"

	// These two ask for a guarantee, which only the policy can give.
	NameReplicas = "replication.factor"
	NameInSync   = "min.insync.replicas"

	// NameTombstones replaces the policy's tombstone_retention with Set.OwnTombstones. Otherwise it
	// asks for a guarantee too.
	NameTombstones = "delete.retention.ms"

	// These two replace the policy's validate_keys and validate_values, from storage.LevelSchemas.
	NameValidateKeys   = "confluent.key.schema.validation"
	NameValidateValues = "confluent.value.schema.validation"

	// NameKeyIndex replaces the policy's key_index. Kafka has no such setting.
	NameKeyIndex = "key.index"

	// NameCleanupText is a tool's own spelling of NameCleanup, such as "delete,compact".
	NameCleanupText = "cleanup.policy.text"
)

// Unlimited is the value with which Kafka turns a limit off.
const Unlimited = "9223372036854775807"

const createTime, appendTime = "CreateTime", "LogAppendTime"

// Type is the type that Kafka gives a setting.
type Type uint8

// The types. Int has 32 bits, and Long 64. A Ratio is from 0 to 1.
const (
	String Type = iota
	Boolean
	Int
	Long
	Ratio
	List
)

// Scope says where a setting is shown.
type Scope uint8

const (
	// Standard settings are those of Kafka 4.4. Kafka clients always see them.
	Standard Scope = iota
	// Optional settings are those of other versions and vendors. Kafka clients see declared ones.
	Optional
	// Native settings are not a part of the configuration that Kafka clients see.
	Native
)

// Setting describes a name that a topic can override.
type Setting struct {
	Name  string
	Type  Type
	Scope Scope
	// Default applies to a topic without a value. It is empty if the policy decides.
	Default string
	// Synonym is the broker setting that has the default in Kafka, or "".
	Synonym string
	// IsInert means that the setting never has an effect.
	IsInert bool

	// values, unless it is nil, are the only valid ones. minimum is the lowest valid number.
	values  []string
	minimum int64
	// isLenient means that an invalid value is stored with a warning, and has no effect. Released
	// versions accept any value for the setting, and so must this one.
	isLenient bool
	// level is set if the name needs more than storage.LevelDeclaredSettings.
	level storage.Level
	// isLimit means that every value but Unlimited needs storage.LevelKafka44Settings, from which
	// it is enforced.
	isLimit bool
}

var (
	booleans     = []string{"true", "false"}
	nameStrategy = []string{"io.confluent.kafka.serializers.subject.TopicNameStrategy"}
	compressions = []string{"producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"}
)

// applied lists the settings that have an effect. Set.With parses the first three.
var applied = []Setting{
	{Name: NameCleanup, Type: List, Synonym: "log.cleanup.policy"},
	{Name: NameMillis, Type: Long, Synonym: "log.retention.ms"},
	{Name: NameBytes, Type: Long, Synonym: "log.retention.bytes"},
	{Name: NameMessageBytes, Type: Int, Synonym: "message.max.bytes", isLenient: true},
	{Name: NameInSync, Type: Int, Synonym: NameInSync, minimum: 1},
	{Name: NameTombstones, Type: Long, Synonym: "log.cleaner.delete.retention.ms"},
	{Name: NameCompactionLag, Type: Long, Default: "0", Synonym: "log.cleaner.min.compaction.lag.ms"},
	{
		Name: NameMaxCompactionLag, Type: Long, Default: Unlimited, Synonym: "log.cleaner.max.compaction.lag.ms",
		minimum: 1, isLimit: true,
	},
	{Name: NameCompression, Default: "producer", Synonym: NameCompression, values: compressions, isLenient: true},
	{
		Name: NameTimestampType, Default: createTime, Synonym: "log." + NameTimestampType,
		values: []string{createTime, appendTime},
	},
	{Name: NameTimestampBefore, Type: Long, Default: Unlimited, Synonym: "log." + NameTimestampBefore, isLimit: true},
	{Name: NameTimestampAfter, Type: Long, Default: Unlimited, Synonym: "log." + NameTimestampAfter, isLimit: true},
	{Name: NameTimestampDifference, Type: Long, Scope: Optional, isLimit: true},
	{Name: NameValidateKeys, Type: Boolean, Scope: Optional, values: booleans, level: storage.LevelSchemas},
	{Name: NameValidateValues, Type: Boolean, Scope: Optional, values: booleans, level: storage.LevelSchemas},
	{
		Name: "confluent.key.subject.name.strategy", Scope: Optional, values: nameStrategy,
		level: storage.LevelKafka44Settings,
	},
	{
		Name: "confluent.value.subject.name.strategy", Scope: Optional, values: nameStrategy,
		level: storage.LevelKafka44Settings,
	},
	{Name: NameReplicas, Type: Int, Scope: Native, minimum: 1},
	{Name: NameKeyIndex, Type: Boolean, Scope: Native, values: booleans, level: storage.LevelKafka44Settings},
	// Topics can have stored this one, and the metadata shards must still refuse invalid values.
	{
		Name: "transaction.changelog", Type: Boolean, Scope: Native, IsInert: true, values: booleans,
		level: storage.LevelKafka44Settings,
	},
}

// inert lists the settings that are only stored, with Kafka's lowest values. The defaults are
// Kafka's too, unless those would misdescribe what Malachi does.
var inert = []Setting{
	{Name: NameCleanupText, Scope: Native},
	{Name: "compression.gzip.level", Type: Int, Default: "-1", Synonym: "compression.gzip.level", minimum: -1},
	{Name: "compression.lz4.level", Type: Int, Default: "9", Synonym: "compression.lz4.level", minimum: 1},
	{Name: "compression.zstd.level", Type: Int, Default: "3", Synonym: "compression.zstd.level", minimum: -131072},
	{Name: "errors.deadletterqueue.group.enable", Type: Boolean, Default: "false", level: storage.LevelKafka44Settings},
	{Name: "file.delete.delay.ms", Type: Long, Default: "60000", Synonym: "log.segment.delete.delay.ms"},
	{Name: "flush.messages", Type: Long, Default: "1", Synonym: "log.flush.interval.messages", minimum: 1},
	{Name: "flush.ms", Type: Long, Default: Unlimited, Synonym: "log.flush.interval.ms"},
	{Name: "follower.replication.throttled.replicas", Type: List},
	{Name: "index.interval.bytes", Type: Int, Default: "4096", Synonym: "log.index.interval.bytes"},
	{Name: "leader.replication.throttled.replicas", Type: List},
	{Name: "local.retention.bytes", Type: Long, Default: "-2", Synonym: "log.local.retention.bytes", minimum: -2},
	{Name: "local.retention.ms", Type: Long, Default: "-2", Synonym: "log.local.retention.ms", minimum: -2},
	{
		Name: "max.decompressed.message.bytes", Type: Int, Default: strconv.Itoa(storage.MaxBatchBytes),
		Synonym: "max.decompressed.message.bytes", minimum: 1, level: storage.LevelKafka44Settings,
	},
	{Name: "message.downconversion.enable", Type: Boolean, Scope: Optional},
	{Name: "message.format.version", Scope: Optional},
	{Name: "min.cleanable.dirty.ratio", Type: Ratio, Default: "0.5", Synonym: "log.cleaner.min.cleanable.ratio"},
	{Name: "preallocate", Type: Boolean, Default: "false", Synonym: "log.preallocate"},
	{
		Name: "remote.copy.lag.bytes", Type: Long, Default: "-1", Synonym: "log.remote.copy.lag.bytes", minimum: -1,
		level: storage.LevelKafka44Settings,
	},
	{
		Name: "remote.copy.lag.ms", Type: Long, Default: "0", Synonym: "log.remote.copy.lag.ms", minimum: -1,
		level: storage.LevelKafka44Settings,
	},
	{Name: "remote.log.copy.disable", Type: Boolean, Default: "false"},
	{Name: "remote.log.delete.on.disable", Type: Boolean, Default: "false"},
	{Name: "remote.storage.enable", Type: Boolean, Default: "false"},
	{Name: "segment.bytes", Type: Int, Synonym: "log.segment.bytes", minimum: 1},
	{Name: "segment.index.bytes", Type: Int, Default: "10485760", Synonym: "log.index.size.max.bytes", minimum: 4},
	{Name: "segment.jitter.ms", Type: Long, Default: "0", Synonym: "log.roll.jitter.ms"},
	{Name: "segment.ms", Type: Long, Synonym: "log.roll.ms", minimum: 1},
	{
		Name: "unclean.leader.election.enable", Type: Boolean, Default: "false",
		Synonym: "unclean.leader.election.enable",
	},
}

// settings is the whole table, sorted by name.
var settings = func() []Setting {
	all := slices.Clone(applied)
	for _, s := range inert {
		s.IsInert, s.isLenient = true, true
		all = append(all, s)
	}
	slices.SortFunc(all, func(a, b Setting) int { return strings.Compare(a.Name, b.Name) })
	return all
}()

// ListSettings returns the settings that Set.With accepts, sorted by name.
func ListSettings() []Setting { return slices.Clone(settings) }

// FindSetting returns the zero Setting and false for an unknown name.
func FindSetting(name string) (Setting, bool) {
	i, found := slices.BinarySearchFunc(settings, name, func(s Setting, name string) int {
		return strings.Compare(s.Name, name)
	})
	if !found {
		return Setting{}, false
	}
	return settings[i], true
}

// levelOf returns the feature level that declaring a value requires.
func (s Setting) levelOf(value string) storage.Level {
	if s.isLimit && value != Unlimited {
		return storage.LevelKafka44Settings
	}
	return max(s.level, storage.LevelDeclaredSettings)
}

// describeWanted returns what a valid value looks like, or "" if the value is valid.
func (s Setting) describeWanted(value string) string {
	trimmed := strings.TrimSpace(value)
	switch {
	case s.values != nil:
		if !slices.Contains(s.values, value) {
			return strings.Join(s.values, " or ")
		}
	case s.Type == Boolean:
		if !slices.Contains(booleans, strings.ToLower(trimmed)) {
			return "true or false"
		}
	case s.Type == Int || s.Type == Long:
		n, err := strconv.ParseInt(trimmed, 10, 64)
		if err != nil || n < s.minimum {
			return "a whole number of at least " + strconv.FormatInt(s.minimum, 10)
		}
	case s.Type == Ratio:
		ratio, err := strconv.ParseFloat(trimmed, 64)
		if err != nil || math.IsNaN(ratio) || ratio < 0 || ratio > 1 {
			return "a number from 0 to 1"
		}
	}
	return ""
}
