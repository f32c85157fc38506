package override

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/schema"
	"github.com/malachilog/malachi/tiering"
)

// LevelDeclared is the feature level that introduced Declared.
const LevelDeclared storage.Level = 18

// LevelKafka44 is the feature level that introduced NameKeyIndex, NameChangelog, and the settings
// of Kafka 4.4.
const LevelKafka44 storage.Level = 21

// maxDeclaredBytes limits the declared settings of a topic.
const maxDeclaredBytes = 2 << 10

// The names of the declared settings that Malachi interprets.
const (
	NameCompactionLag = "min.compaction.lag.ms"
	NameTimestampType = "message.timestamp.type"

	// These three ask for a guarantee, which only the policy can give.
	NameReplicas   = "replication.factor"
	NameInSync     = "min.insync.replicas"
	NameTombstones = "delete.retention.ms"

	// These two replace the policy's validate_keys and validate_values, from schema.Level.
	NameValidateKeys   = "confluent.key.schema.validation"
	NameValidateValues = "confluent.value.schema.validation"

	// NameKeyIndex replaces the policy's key_index. Kafka has no such setting.
	NameKeyIndex = "key.index"

	// NameChangelog says whether applications restore exactly-once state from the topic, so that
	// its end offsets must wait for transactions. Kafka has no such setting.
	NameChangelog = "transaction.changelog"

	// NameCleanupText is a tool's own spelling of NameCleanup, such as "delete,compact".
	NameCleanupText = "cleanup.policy.text"
)

// Unlimited is the value with which Kafka turns a limit in milliseconds off.
const Unlimited = "9223372036854775807"

const createTime, appendTime = "CreateTime", "LogAppendTime"

// setting describes a name that can be declared.
type setting struct {
	// values are the only valid ones. If it is nil, least is the lowest valid number.
	values []string
	least  int64
	// inert means that any value is valid, and has no effect.
	inert bool
	// level is set if the name needs more than LevelDeclared.
	level storage.Level
}

var settings = func() map[string]setting {
	all := map[string]setting{
		NameCompactionLag: {}, NameTombstones: {}, NameReplicas: {least: 1}, NameInSync: {least: 1},
		NameKeyIndex:       {values: []string{"true", "false"}, level: LevelKafka44},
		NameChangelog:      {values: []string{"true", "false"}, level: LevelKafka44},
		NameTimestampType:  {values: []string{createTime, appendTime}},
		NameValidateKeys:   {values: []string{"true", "false"}, level: schema.Level},
		NameValidateValues: {values: []string{"true", "false"}, level: schema.Level},
	}
	// An application can depend on these limits, which Malachi does not enforce.
	for name := range strings.FieldsSeq(`max.compaction.lag.ms message.timestamp.after.max.ms
		message.timestamp.before.max.ms message.timestamp.difference.max.ms`) {
		all[name] = setting{values: []string{Unlimited}}
	}
	for name := range strings.FieldsSeq(NameCleanupText + ` compression.gzip.level compression.lz4.level
		compression.type compression.zstd.level file.delete.delay.ms flush.messages flush.ms
		follower.replication.throttled.replicas index.interval.bytes leader.replication.throttled.replicas
		local.retention.bytes local.retention.ms max.message.bytes message.downconversion.enable
		message.format.version min.cleanable.dirty.ratio preallocate remote.log.copy.disable
		remote.log.delete.on.disable remote.storage.enable segment.bytes segment.index.bytes segment.jitter.ms
		segment.ms unclean.leader.election.enable`) {
		all[name] = setting{inert: true}
	}
	for name := range strings.FieldsSeq(`errors.deadletterqueue.group.enable max.decompressed.message.bytes
		remote.copy.lag.bytes remote.copy.lag.ms`) {
		all[name] = setting{inert: true, level: LevelKafka44}
	}
	for _, part := range []string{"key", "value"} {
		all["confluent."+part+".subject.name.strategy"] = setting{
			values: []string{"io.confluent.kafka.serializers.subject.TopicNameStrategy"}, level: LevelKafka44,
		}
	}
	return all
}()

// ListNames returns the names that Set.With accepts.
func ListNames() []string {
	return append(slices.Sorted(maps.Keys(settings)), NameCleanup, NameMillis, NameBytes)
}

// IsInert reports whether a name is one of Kafka's settings that never have an effect.
func IsInert(name string) bool { return settings[name].inert }

// Declared holds Kafka's other topic settings, as sorted lines of NAME=VALUE. Tools read back the
// exact values that they have declared, also those without an effect.
type Declared string

// All yields the names and values.
func (d Declared) All(yield func(name, value string) bool) {
	for line := range strings.Lines(string(d)) {
		if name, value, _ := strings.Cut(strings.TrimSuffix(line, "\n"), "="); !yield(name, value) {
			return
		}
	}
}

// Find returns a value, or "".
func (d Declared) Find(wanted string) string {
	for name, value := range d.All {
		if name == wanted {
			return value
		}
	}
	return ""
}

// Number returns a numeric value, or 0.
func (d Declared) Number(name string) (n int64) {
	if text := d.Find(name); text != "" {
		n, _ = strconv.ParseInt(strings.TrimSpace(text), 10, 64) // with has checked it
	}
	return n
}

// Bool returns a value that is true or false, or else inherited.
func (d Declared) Bool(name string, inherited bool) bool {
	if text := d.Find(name); text != "" {
		return text == "true"
	}
	return inherited
}

// Level returns the feature level that d requires, unless it is empty.
func (d Declared) Level() storage.Level {
	level := LevelDeclared
	for name := range d.All {
		level = max(level, settings[name].level)
	}
	return level
}

// CompactionLag returns how long compaction leaves a record alone.
func (d Declared) CompactionLag() time.Duration {
	return time.Duration(min(d.Number(NameCompactionLag), math.MaxInt64/int64(time.Millisecond))) * time.Millisecond
}

// ShowsAppendTime reports whether Kafka clients get the append time as a record's timestamp.
func (d Declared) ShowsAppendTime() bool { return d.Find(NameTimestampType) == appendTime }

func (d Declared) with(name, value string) (Declared, error) {
	all := maps.Collect(d.All)
	s, known := settings[name]
	switch n, err := strconv.ParseInt(strings.TrimSpace(value), 10, 64); {
	case !known:
		return d, invalid("%.60q is not a supported topic setting, such as %s, %s or %s: remove it",
			name, NameCleanup, NameMillis, NameBytes)
	case value == Inherit:
		delete(all, name)
	case strings.ContainsFunc(value, func(r rune) bool { return r < ' ' || r > '~' }):
		return d, invalid("%s %.40q: want printable ASCII", name, value)
	case s.values != nil && !slices.Contains(s.values, value):
		return d, invalid("Malachi supports only %s=%s", name, strings.Join(s.values, " or "))
	case s.values == nil && !s.inert && (err != nil || n < s.least):
		return d, invalid("%s %.40q: want a whole number of at least %d", name, value, s.least)
	default:
		all[name] = value
	}
	var out strings.Builder
	for _, name := range slices.Sorted(maps.Keys(all)) {
		out.WriteString(name + "=" + all[name] + "\n")
	}
	if out.Len() > maxDeclaredBytes && out.Len() > len(d) {
		return d, invalid("%s: the settings of a topic are limited to %d bytes: remove some", name, maxDeclaredBytes)
	}
	return Declared(out.String()), nil
}

func invalid(format string, args ...any) error {
	return fmt.Errorf(format+": %w", append(args, storage.ErrInvalid)...)
}

// Guarantees are what a topic's policy gives.
type Guarantees struct {
	Replicas, Quorum int
	Tombstones       tiering.Limit[time.Duration]
}

// Shortfall is a declared setting that asks for more than the policy gives.
type Shortfall struct{ Name, Text string }

// ListShortfalls compares the declared settings with a policy.
func (d Declared) ListShortfalls(g Guarantees) (out []Shortfall) {
	compare := func(name string, given int64, decides string) {
		if asked := d.Number(name); asked > given {
			const format = "%s is %d, but the policy gives only %d: lower it, or change the policy's %s"
			out = append(out, Shortfall{name, fmt.Sprintf(format, name, asked, given, decides)})
		}
	}
	compare(NameReplicas, int64(g.Replicas), "replication_factor")
	compare(NameInSync, int64(g.Quorum), "replication_factor or acks")
	if g.Tombstones.On {
		compare(NameTombstones, g.Tombstones.Value.Milliseconds(), "tombstone_retention")
	}
	return out
}

// ListInert returns the declared names that have no effect, apart from NameCleanupText.
func (d Declared) ListInert() (names []string) {
	for name := range d.All {
		if IsInert(name) && name != NameCleanupText {
			names = append(names, name)
		}
	}
	return names
}
