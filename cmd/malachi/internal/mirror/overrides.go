package mirror

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/kafka/source"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/override"
)

// parseLimit returns the highest number for -1, which means no limit.
func parseLimit(text string) (_ int64, ok bool) {
	n, err := strconv.ParseInt(text, 10, 64)
	if n < 0 {
		n = math.MaxInt64
	}
	return n, err == nil
}

// findCompaction returns whether a topic is compacted, and how long it keeps tombstones.
func findCompaction(settings source.Configs) (isCompacted bool, window storage.Time) {
	millis, ok := parseLimit(settings.Values[override.NameTombstones])
	if !ok {
		millis = (24 * time.Hour).Milliseconds() // Kafka's default
	}
	const unit = int64(time.Millisecond)
	return strings.Contains(settings.Values[override.NameCleanup], "compact"),
		storage.Time(min(millis, math.MaxInt64/unit) * unit)
}

// isCopied reports whether a mirror takes a setting from its source.
func isCopied(s override.Setting, isCompacted bool) bool {
	switch s.Name {
	case override.NameBytes: // the same records have another size here
		return false
	case override.NameInSync: // only the policy can give this guarantee
		return false
	case override.NameTombstones, override.NameCompactionLag, override.NameMaxCompactionLag:
		return isCompacted
	}
	return !s.IsInert && s.Scope != override.Native
}

// listUnsupported returns the schema validation of a source that names its subjects in another way.
// It would refuse valid records here.
func listUnsupported(settings source.Configs) map[string]string {
	unsupported := map[string]string{}
	for _, validation := range []string{override.NameValidateKeys, override.NameValidateValues} {
		strategy := strings.Replace(validation, "schema.validation", "subject.name.strategy", 1)
		value := settings.Values[strategy]
		if _, err := (override.Set{}).With(map[string]string{strategy: value}); value != "" && err != nil {
			unsupported[strategy] = value
			unsupported[validation] = cmp.Or(settings.Values[validation], "false")
		}
	}
	return unsupported
}

// findDefault returns the value of a setting without an override, or "" if the policy decides.
func findDefault(name string) string {
	if name == override.NameTimestampDifference {
		return override.Unlimited
	}
	s, _ := override.FindSetting(name)
	return s.Default
}

func dropDefaults(settings map[string]string) map[string]string {
	maps.DeleteFunc(settings, func(name, value string) bool { return value == findDefault(name) })
	return settings
}

// chooseOverrides returns the settings with which a mirror behaves like its source, whether those
// are the source topic's own or its brokers' defaults.
func chooseOverrides(settings source.Configs) map[string]string {
	isCompacted, _ := findCompaction(settings)
	chosen, unsupported := map[string]string{override.NameBytes: "-1"}, listUnsupported(settings)
	for name, value := range settings.Values {
		s, isKnown := override.FindSetting(name)
		if isKnown && value != "" && isCopied(s, isCompacted) && unsupported[name] == "" {
			chosen[name] = value
		}
	}
	// Kafka takes every negative retention, and an empty cleanup policy, to keep all records.
	cleanup, hasCleanup := settings.Values[override.NameCleanup]
	hasEmptyCleanup := hasCleanup && cleanup == ""
	if hasEmptyCleanup || strings.HasPrefix(chosen[override.NameMillis], "-") {
		chosen[override.NameMillis] = "-1"
	}
	if hasEmptyCleanup { // the mirror would otherwise inherit its policy's compaction
		chosen[override.NameCleanup] = "delete"
	}
	return chosen
}

// compareOverrides returns the source's settings that differ from the mirror's. A copier applies
// the raised ones: they keep or allow more, or the mirror lacks them and they remove no record.
func compareOverrides(wanted, current map[string]string) (raised, others map[string]string) {
	raised, others = map[string]string{}, map[string]string{}
	for name := range wanted {
		want, isNumber := parseLimit(wanted[name])
		have, hasNumber := parseLimit(current[name])
		isSameSet := slices.Equal(parseSet(wanted[name]), parseSet(cmp.Or(current[name], findDefault(name))))
		mayRise := name == override.NameMillis || name == override.NameMessageBytes
		mayRemove := name == override.NameMillis || name == override.NameCleanup || name == override.NameTombstones
		switch {
		case isSameSet, name == override.NameBytes:
		case mayRise && isNumber && hasNumber && want > have, current[name] == "" && !mayRemove:
			raised[name] = wanted[name]
		default:
			others[name] = wanted[name]
		}
	}
	return raised, others
}

// parseSet returns the distinct words of a list such as "delete, compact", in order.
func parseSet(list string) []string {
	return slices.Compact(slices.Sorted(strings.FieldsSeq(strings.ReplaceAll(list, ",", " "))))
}

// followSettings takes newly read settings. It keeps the last ones if they could not be read.
func (r *runner) followSettings(ctx context.Context, t *topic, read source.Configs) {
	subject := "settings of topic " + t.name
	if read.Err != nil {
		r.log.warn(ctx, subject, read.Err)
		if errors.Is(read.Err, source.ErrDenied) {
			t.settings.Err = read.Err
		}
		return
	}
	isUnchanged := t.settings.Err == nil && maps.Equal(t.settings.Values, read.Values)
	t.settings = read
	if isUnchanged {
		return
	}
	described, err := session.Call(ctx, r.here, "describe topic", r.here.Admin().DescribeTopic,
		&v1.DescribeTopicRequest{Name: t.name})
	raised, others := compareOverrides(chooseOverrides(read), described.GetTopic().GetOverrides())
	if value, isRaised := raised[override.NameTimestampType]; err == nil && isRaised {
		var routes *v1.GetRoutesResponse
		routes, err = session.Call(ctx, r.here, "read the feature level", r.here.Routes, t.name)
		if storage.Level(routes.GetLevel()) < storage.LevelCopiedTimes {
			delete(raised, override.NameTimestampType)
			others[override.NameTimestampType] = value
		}
	}
	if err == nil && len(raised) > 0 {
		_, err = session.Call(ctx, r.here, "update topic", r.here.Admin().UpdateTopic,
			&v1.UpdateTopicRequest{Name: t.name, Uid: t.uid, Overrides: raised})
	}
	if err != nil {
		r.log.warn(ctx, subject, err)
		t.settings.Err = err // the next round tries again
		return
	}
	if len(raised) > 0 {
		r.log.tell(subject, "copied "+formatSettings(raised))
	}
	if len(others) > 0 {
		r.log.tell(subject, fmt.Sprintf("the source's differ, and are not copied: to apply them, run "+
			"`malachi topic override %s %s`", t.name, formatSettings(others)))
	}
}

func formatSettings(settings map[string]string) string {
	var words []string
	for _, name := range slices.Sorted(maps.Keys(settings)) {
		words = append(words, name+"="+settings[name])
	}
	return strings.Join(words, " ")
}
