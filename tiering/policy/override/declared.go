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
	"github.com/malachilog/malachi/tiering"
)

// maxDeclaredBytes limits the declared settings of a topic.
const maxDeclaredBytes = 2 << 10

// LeastMaxCompactionLag is the shortest NameMaxCompactionLag that takes effect. It bounds how often
// a topic's owner can have the brokers rewrite the topic.
const LeastMaxCompactionLag = 20 * time.Minute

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
	level := storage.LevelDeclaredSettings
	for name, value := range d.All {
		s, _ := FindSetting(name)
		level = max(level, s.levelOf(value))
	}
	return level
}

// Limit returns the value of a setting whose default is Unlimited.
func (d Declared) Limit(name string) int64 {
	if d.Find(name) == "" {
		return math.MaxInt64
	}
	return d.Number(name)
}

// toDuration saturates instead of overflowing.
func toDuration(millis int64) time.Duration {
	return time.Duration(min(millis, math.MaxInt64/int64(time.Millisecond))) * time.Millisecond
}

// CompactionLag returns how long compaction leaves a record alone.
func (d Declared) CompactionLag() time.Duration { return toDuration(d.Number(NameCompactionLag)) }

// MaxCompactionLag returns the age at which a record is due for compaction however few records are
// new, or 0 if there is none.
func (d Declared) MaxCompactionLag() time.Duration {
	millis := d.Limit(NameMaxCompactionLag)
	if millis == math.MaxInt64 {
		return 0
	}
	return max(toDuration(millis), LeastMaxCompactionLag)
}

// tombstoneRetention returns NameTombstones as a limit. As in a policy, it is at least a second.
func (d Declared) tombstoneRetention() tiering.Limit[time.Duration] {
	nanos := Limit{Value: d.Limit(NameTombstones)}.times(uint64(time.Millisecond))
	if !nanos.On {
		return tiering.Limit[time.Duration]{}
	}
	return tiering.Max(max(time.Duration(nanos.Value), time.Second))
}

// ShowsAppendTime reports whether Kafka clients get the append time as a record's timestamp.
func (d Declared) ShowsAppendTime() bool { return d.Find(NameTimestampType) == appendTime }

func (d Declared) with(name, value string) (Declared, error) {
	all := maps.Collect(d.All)
	s, known := FindSetting(name)
	switch wanted := s.describeWanted(value); {
	case !known:
		return d, invalid("%.60q is not a supported topic setting, such as %s, %s or %s: remove it",
			name, NameCleanup, NameMillis, NameBytes)
	case value == Inherit:
		delete(all, name)
	case strings.ContainsFunc(value, func(r rune) bool { return r < ' ' || r > '~' }):
		return d, invalid("%s %.40q: want printable ASCII", name, value)
	case wanted != "" && !s.isLenient:
		return d, invalid("%s %.40q: want %s", name, value, wanted)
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

// checkTogether checks the rules that span several settings.
func (d Declared) checkTogether() error {
	minLag, maxLag := d.Number(NameCompactionLag), d.Limit(NameMaxCompactionLag)
	if minLag > maxLag {
		return invalid("%s is %d: want at most the %s of %d", NameCompactionLag, minLag, NameMaxCompactionLag, maxLag)
	}
	return nil
}

func invalid(format string, args ...any) error {
	return fmt.Errorf(format+": %w", append(args, storage.ErrInvalid)...)
}

// Guarantees are what a topic's policy gives.
type Guarantees struct {
	Replicas, Quorum int
	Tombstones       tiering.Limit[time.Duration]
	// UploadDelay is how long a sealed segment waits before it can be compacted.
	UploadDelay time.Duration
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
	// The first half of the lag is for sealing the segment.
	if lag := d.MaxCompactionLag(); lag > 0 && g.UploadDelay > lag/2 {
		const format = "%s is less than twice the policy's tiering_delay of %v: raise it, or shorten that delay"
		out = append(out, Shortfall{NameMaxCompactionLag, fmt.Sprintf(format, NameMaxCompactionLag, g.UploadDelay)})
	}
	return out
}

// ListInert returns the names that Kafka clients have declared, and that have no effect.
func (d Declared) ListInert() (names []string) {
	for name := range d.All {
		if s, _ := FindSetting(name); s.IsInert && s.Scope != Native {
			names = append(names, name)
		}
	}
	return names
}

// ListWarnings describes the values that were accepted, but do not apply as they were declared.
func (d Declared) ListWarnings() (texts []string) {
	for name, value := range d.All {
		s, _ := FindSetting(name)
		if _, hasUnit := ResolveSizeUnit(value); hasUnit && name == NameMessageBytes {
			texts = append(texts, fmt.Sprintf("%s %.40q is ignored, because an earlier version stored it with its "+
				"unit: declare a whole number, or run `malachi topic upgrade`", name, value))
		} else if wanted := s.describeWanted(value); wanted != "" {
			texts = append(texts, fmt.Sprintf("%s %.40q is invalid, and is ignored: want %s", name, value, wanted))
		}
	}
	if millis := d.Limit(NameMaxCompactionLag); millis < LeastMaxCompactionLag.Milliseconds() {
		texts = append(texts, fmt.Sprintf("%s is %d, but the shortest lag that applies is %d",
			NameMaxCompactionLag, millis, LeastMaxCompactionLag.Milliseconds()))
	}
	return append(texts, d.listSizeWarnings()...)
}
