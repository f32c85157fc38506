// Package override defines the retention and compaction settings that a topic can have in place of
// those of its policy. They have the names and the meaning of Kafka's topic configuration. The
// package is pure, and the metadata stores its values from feature level 14. From
// storage.LevelDeclaredSettings, a topic also keeps the rest of that configuration.
package override

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"math/bits"
	"slices"
	"strconv"
	"strings"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// The names of the overrides, and the value that removes one.
const (
	NameCleanup = "cleanup.policy"
	NameMillis  = "retention.ms"
	NameBytes   = "retention.bytes"
	Inherit     = "inherit"
)

// Cleanup is a set of the ways in which old records are removed.
type Cleanup uint32

// The values are stored, and must not change.
const (
	Delete  Cleanup = 1 // by retention
	Compact Cleanup = 2
)

// parseCleanup parses a list such as "compact,delete". Errors: storage.ErrInvalid.
func parseCleanup(text string) (c Cleanup, _ error) {
	for word := range strings.SplitSeq(text, ",") {
		switch strings.TrimSpace(word) {
		case "delete":
			c |= Delete
		case "compact":
			c |= Compact
		default:
			return 0, fmt.Errorf("%s %.40q: want delete, compact or both: %w", NameCleanup, text, storage.ErrInvalid)
		}
	}
	return c, nil
}

// String returns the form that parseCleanup accepts, or "" for the empty set.
func (c Cleanup) String() string {
	return [...]string{"", "delete", "compact", "compact,delete"}[c&(Delete|Compact)]
}

// Limit is an override of a retention limit. A negative Value means unlimited.
type Limit struct {
	IsSet bool
	Value int64
}

// times returns the limit in a smaller unit. It is off if the product overflows.
func (l Limit) times(unit uint64) tiering.Limit[uint64] {
	high, low := bits.Mul64(uint64(l.Value), unit)
	if high > 0 || low > math.MaxInt64 { // also for every negative value
		return tiering.Limit[uint64]{}
	}
	return tiering.Max(low)
}

func parseLimit(name, text string) (Limit, error) {
	if text == Inherit {
		return Limit{}, nil
	}
	n, err := strconv.ParseInt(strings.TrimSpace(text), 10, 64)
	if err != nil || n < -1 {
		return Limit{}, fmt.Errorf(
			"%s %.40q: want a whole number, or -1 for no limit: %w",
			name,
			text,
			storage.ErrInvalid,
		)
	}
	return Limit{true, n}, nil
}

// Set holds the overrides of one topic. The zero value has none, and every value is valid.
type Set struct {
	Cleanup Cleanup
	Millis  Limit
	Bytes   Limit // per partition
	// FormerPartitions is the most partitions that the topic has had since Bytes was set. It keeps
	// a conversion, which passes through one range, from lowering the limit.
	FormerPartitions uint32
	Declared         Declared
	// KafkaSizes makes the topic limit Kafka batches as Kafka does: see Sizes. From
	// storage.LevelLargeRecords, a new partitioned topic has it. AfterDeclaring and AfterConversion
	// set it.
	KafkaSizes bool
	// OwnTombstones makes NameTombstones replace the policy's tombstone retention in a compacted
	// topic. AfterDeclaring sets it.
	OwnTombstones bool
	// KafkaCodecs means that the consumers have the codecs that their libraries normally include.
	// From storage.LevelTopicCodecs, a new partitioned topic has it. AfterConversion sets it.
	KafkaCodecs bool
	// OwnCompression means that all consumers have the codecs that NameCompression asks for.
	// AfterDeclaring sets it.
	OwnCompression bool
}

// IsZero reports whether nothing is overridden.
func (s Set) IsZero() bool { return s == Set{} }

// KeepsLike reports whether s and other differ only in settings that remove no records.
func (s Set) KeepsLike(other Set) bool {
	sameLag := s.Declared.CompactionLag() == other.Declared.CompactionLag()
	sameTombstones := !s.OwnTombstones || !s.changesTombstones(other)
	s.Declared, s.KafkaSizes = other.Declared, other.KafkaSizes
	s.KafkaCodecs, s.OwnCompression = other.KafkaCodecs, other.OwnCompression
	return sameLag && sameTombstones && s == other
}

// With returns s with the named overrides set, or removed by Inherit. Errors: storage.ErrInvalid.
func (s Set) With(changes map[string]string) (_ Set, err error) {
	before, hadSize := s.Bytes, s.HasOwnSize()
	for _, name := range slices.Sorted(maps.Keys(changes)) {
		switch text := changes[name]; {
		case name == NameCleanup && text == Inherit:
			s.Cleanup = 0
		case name == NameCleanup:
			s.Cleanup, err = parseCleanup(text)
		case name == NameMillis:
			s.Millis, err = parseLimit(name, text)
		case name == NameBytes:
			s.Bytes, err = parseLimit(name, text)
		default:
			s.Declared, err = s.Declared.with(name, text)
		}
		if err != nil {
			return Set{}, err
		}
	}
	if err := s.Declared.checkTogether(); err != nil {
		return Set{}, err
	}
	// Ignoring this value would remove the limit that the topic's producers rely on.
	if hadSize && DeclaresSize(changes) && !s.HasOwnSize() {
		return Set{}, invalid("%s %.40q: want a whole number of bytes", NameMessageBytes, changes[NameMessageBytes])
	}
	if s.Bytes != before {
		s.FormerPartitions = 0
	}
	if s.Declared.Find(NameTombstones) == "" {
		s.OwnTombstones = false
	}
	if !s.hasCompression() {
		s.OwnCompression = false
	}
	return s, nil
}

// AfterDeclaring completes s, which is before.With(changes), for a request. Earlier releases
// stored some settings without effect, and an upgrade must not make them apply:
//
//   - A size applies once it is declared again. It could refuse the batches of a running producer.
//   - A retention of tombstones applies once its value changes. It deletes records, and tools
//     repeat their declarations without anyone deciding so.
//   - A compression applies to all consumers once its value changes. Some could lack its codec.
func (s Set) AfterDeclaring(before Set, changes map[string]string) Set {
	changesCompression := s.Declared.Find(NameCompression) != before.Declared.Find(NameCompression)
	if changesCompression {
		s.OwnCompression = s.hasCompression()
	}
	if DeclaresSize(changes) {
		s.KafkaSizes = true
	}
	if s.changesTombstones(before) {
		s.OwnTombstones = true
	}
	return s
}

// hasCompression reports whether NameCompression has a valid value.
func (s Set) hasCompression() bool {
	return slices.Contains(compressions, s.Declared.Find(NameCompression))
}

// NeedsLevelCodecs reports whether s needs storage.LevelTopicCodecs.
func (s Set) NeedsLevelCodecs() bool { return s.KafkaCodecs || s.OwnCompression }

// changesTombstones reports whether s has a value of NameTombstones that before does not have.
func (s Set) changesTombstones(before Set) bool {
	if s.Declared.Find(NameTombstones) == "" {
		return false
	}
	return before.Declared.Find(NameTombstones) == "" ||
		before.Declared.Number(NameTombstones) != s.Declared.Number(NameTombstones)
}

// HasDormantTombstones reports whether NameTombstones is declared, but has no effect yet.
func (s Set) HasDormantTombstones() bool {
	return !s.OwnTombstones && s.Declared.Find(NameTombstones) != ""
}

// AfterPartitions returns s for a topic that has had n partitions until now.
func (s Set) AfterPartitions(n int) Set {
	if s.Bytes.IsSet {
		s.FormerPartitions = max(s.FormerPartitions, uint32(n))
	}
	return s
}

// Texts returns the overrides in the form that With accepts.
func (s Set) Texts() map[string]string {
	if s.IsZero() {
		return nil
	}
	out := maps.Collect(s.Declared.All)
	if s.Cleanup != 0 {
		out[NameCleanup] = s.Cleanup.String()
	}
	if s.Millis.IsSet {
		out[NameMillis] = strconv.FormatInt(s.Millis.Value, 10)
	}
	if s.Bytes.IsSet {
		out[NameBytes] = strconv.FormatInt(s.Bytes.Value, 10)
	}
	return out
}

// Complete returns s with the policy's value in place of each missing override.
func (s Set) Complete(p tiering.Policy, partitions int) Set {
	cleanup, millis, bytes := Delete, int64(-1), int64(-1)
	if p.Compaction {
		cleanup = Compact
	}
	if p.RetentionAge.On {
		cleanup, millis = cleanup|Delete, p.RetentionAge.Value.Milliseconds()
	}
	if p.RetentionBytes.On {
		cleanup, bytes = cleanup|Delete, int64(min(p.RetentionBytes.Value, math.MaxInt64))/int64(max(partitions, 1))
	}
	s.Cleanup = cmp.Or(s.Cleanup, cleanup)
	s.Millis = cmp.Or(s.Millis, Limit{true, millis})
	s.Bytes = cmp.Or(s.Bytes, Limit{true, bytes})
	return s
}

// Deletes reports whether retention applies to a topic with these overrides.
func (s Set) Deletes(p tiering.Policy) bool { return s.Complete(p, 1).Cleanup&Delete != 0 }

// Apply returns the policy of a topic with these overrides, partitions and segment size. It can
// turn compaction on without tiering, and the topic then keeps all its records.
func (s Set) Apply(p tiering.Policy, partitions int, segmentBytes uint64) tiering.Policy {
	cleanup := s.Complete(p, partitions).Cleanup
	p.Compaction = cleanup&Compact != 0
	if s.Millis.IsSet {
		age := s.Millis.times(uint64(time.Millisecond))
		p.RetentionAge = tiering.Limit[time.Duration]{On: age.On, Value: time.Duration(age.Value)}
	}
	if s.Bytes.IsSet {
		p.RetentionBytes = s.Bytes.times(max(uint64(partitions), uint64(s.FormerPartitions), 1))
		if p.RetentionBytes.On { // Kafka keeps at least its limit, and the planner at most
			p.RetentionBytes.Value += segmentBytes
		}
	}
	if s.OwnTombstones && p.Compaction {
		p.TombstoneRetention = s.Declared.tombstoneRetention()
	}
	if cleanup&Delete == 0 {
		p.RetentionAge, p.RetentionBytes = tiering.Limit[time.Duration]{}, tiering.Limit[uint64]{}
	}
	return p
}

// Extends reports whether s can keep a record that the policy would remove. Any override of a size
// limit can, because partitions can be added.
func (s Set) Extends(p tiering.Policy) bool {
	own := s.Apply(p, 1, 0)
	weakensCompaction := p.Compaction && (!own.Compaction || s.Declared.CompactionLag() > 0)
	extendsAge := p.RetentionAge.On && (!own.RetentionAge.On || own.RetentionAge.Value > p.RetentionAge.Value)
	extendsSize := p.RetentionBytes.On && (!own.RetentionBytes.On || s.Bytes.IsSet)
	extendsTombstones := p.Compaction && p.TombstoneRetention.On &&
		(!own.TombstoneRetention.On || own.TombstoneRetention.Value > p.TombstoneRetention.Value)
	return weakensCompaction || extendsAge || extendsSize || extendsTombstones
}

// ToProto returns the stored form, which is nil for the zero value.
func (s Set) ToProto() *intrav1.TopicOverrides {
	if s.IsZero() {
		return nil
	}
	p := &intrav1.TopicOverrides{
		Cleanup: uint32(s.Cleanup), FormerPartitions: s.FormerPartitions, Declared: string(s.Declared),
		KafkaSizes: s.KafkaSizes, OwnTombstones: s.OwnTombstones,
		KafkaCodecs: s.KafkaCodecs, OwnCompression: s.OwnCompression,
	}
	if s.Millis.IsSet {
		p.Millis = new(s.Millis.Value)
	}
	if s.Bytes.IsSet {
		p.Bytes = new(s.Bytes.Value)
	}
	return p
}

// FromProto reverses ToProto.
func FromProto(p *intrav1.TopicOverrides) Set {
	if p == nil {
		return Set{}
	}
	return Set{
		Cleanup: Cleanup(p.Cleanup), FormerPartitions: p.FormerPartitions, Declared: Declared(p.Declared),
		Millis: Limit{p.Millis != nil, p.GetMillis()}, Bytes: Limit{p.Bytes != nil, p.GetBytes()},
		KafkaSizes: p.KafkaSizes, OwnTombstones: p.OwnTombstones,
		KafkaCodecs: p.KafkaCodecs, OwnCompression: p.OwnCompression,
	}
}
