package mirror

import (
	"cmp"
	"math"
	"slices"
	"strconv"

	"github.com/malachilog/malachi/services/kafka/source"
	"github.com/malachilog/malachi/tiering/policy/override"
)

// isKeeping reports whether a setting decides which records a topic keeps.
func isKeeping(name string) bool {
	return name == override.NameCleanup || slices.Contains(listKeepingLimits(), name)
}

// listKeepingLimits returns the settings with which a higher number keeps more.
func listKeepingLimits() []string {
	return []string{
		override.NameMillis, override.NameBytes, override.NameTombstones, override.NameCompactionLag,
		override.NameMaxCompactionLag,
	}
}

// keeping has the values that apply to a topic, by name. It lacks those that are unknown.
type keeping map[string]string

// findKeeping returns what a source keeps.
func findKeeping(settings source.Configs) keeping {
	k := keeping(chooseOverrides(settings))
	if cleanup, hasCleanup := settings.Values[override.NameCleanup]; !hasCleanup || cleanup != "" {
		k[override.NameBytes] = settings.Values[override.NameBytes]
	}
	return k
}

func (k keeping) cleansBy(method string) bool {
	return slices.Contains(parseSet(k[override.NameCleanup]), method)
}

// ignoresRetention reports whether the cleanup policy turns the retention by time and size off.
func (k keeping) ignoresRetention() bool { return k.cleansBy("compact") && !k.cleansBy("delete") }

// widenKeeping returns the overrides with which a mirror keeps every record that it keeps now, and
// every record that its source keeps (INV-B35). It returns none if the mirror already does.
func widenKeeping(mirror, source keeping) map[string]string {
	changes := map[string]string{}
	raise := func(name string, want int64) {
		have, isKnown := parseLimit(mirror[name])
		// Only the absence of a limit cannot be lower than an unknown one.
		if (isKnown && want > have) || (!isKnown && want == math.MaxInt64) {
			changes[name] = formatLimit(name, want)
		}
	}
	for _, name := range listKeepingLimits() {
		if want, isKnown := parseLimit(source[name]); isKnown {
			raise(name, want)
		}
	}
	// The brokers refuse a lowest lag above the highest, which an old source does not have.
	if lag, isRaised := parseLimit(changes[override.NameCompactionLag]); isRaised {
		highest, _ := parseLimit(source[override.NameMaxCompactionLag])
		raise(override.NameMaxCompactionLag, max(lag, highest))
	}

	stopsCompaction := mirror.cleansBy("compact") && source.cleansBy("delete") && !source.cleansBy("compact")
	liftsRetention := false
	switch {
	case stopsCompaction:
		changes[override.NameCleanup] = "delete"
		// That would activate limits which the mirror has ignored, and delete its oldest records.
		liftsRetention = mirror.ignoresRetention()
	case !source.ignoresRetention() || mirror.ignoresRetention():
	case mirror.cleansBy("compact"):
		changes[override.NameCleanup] = "compact"
	default: // the source's compaction would remove records that the mirror keeps
		liftsRetention = true
	}
	if liftsRetention {
		raise(override.NameMillis, math.MaxInt64)
		raise(override.NameBytes, math.MaxInt64)
	}
	return changes
}

// formatLimit reverses parseLimit. Only a retention can be negative.
func formatLimit(name string, limit int64) string {
	isRetention := name == override.NameMillis || name == override.NameBytes
	if isRetention && limit == math.MaxInt64 {
		return "-1"
	}
	return strconv.FormatInt(limit, 10)
}

// mirrorSettings are the settings of a mirror.
type mirrorSettings struct {
	overrides map[string]string
	// inherited has the values that its policy gives, as far as they are needed and known.
	inherited   map[string]string
	metaVersion uint64
}

// find returns the value that applies, or "" if it is unknown. An inherited value counts only if
// it decides which records are kept, because a mirror should have the other settings as its own.
func (s mirrorSettings) find(name string) string {
	if isKeeping(name) {
		return cmp.Or(s.overrides[name], s.inherited[name], findDefault(name))
	}
	return cmp.Or(s.overrides[name], findDefault(name))
}

func (s mirrorSettings) findKeeping() keeping {
	k := keeping{override.NameCleanup: s.find(override.NameCleanup)}
	for _, name := range listKeepingLimits() {
		k[name] = s.find(name)
	}
	return k
}
