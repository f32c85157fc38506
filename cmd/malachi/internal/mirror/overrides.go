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

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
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

// isPurged reports whether a topic is a repartition topic of Kafka Streams. It has no retention,
// and its application deletes the records that it has processed.
func isPurged(name string, settings source.Configs) bool {
	isOff := func(setting string) bool { return strings.HasPrefix(settings.Values[setting], "-") }
	return strings.HasSuffix(name, "-repartition") && isOff(override.NameMillis) && isOff(override.NameBytes)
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
	// A Malachi source reports a size with a unit only if it ignores that size.
	if _, hasUnit := override.ResolveSizeUnit(chosen[override.NameMessageBytes]); hasUnit {
		delete(chosen, override.NameMessageBytes)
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

// settingsChanges says how a mirror's settings differ from those of its source.
type settingsChanges struct {
	// widened make the mirror keep what its source keeps. They can differ from the source's values.
	widened map[string]string
	// added remove no record, and either allow more or are missing in the mirror.
	added map[string]string
	// others are the source's values that still differ afterwards. Only an operator applies them.
	others map[string]string
}

func compareSettings(settings source.Configs, current mirrorSettings) settingsChanges {
	c := settingsChanges{
		widened: widenKeeping(current.findKeeping(), findKeeping(settings)),
		added:   map[string]string{}, others: map[string]string{},
	}
	for name, value := range chooseOverrides(settings) {
		want, isNumber := parseLimit(value)
		have, hasNumber := parseLimit(current.overrides[name])
		allowsMore := name == override.NameMessageBytes && isNumber && hasNumber && want > have
		switch {
		case isSameValue(value, cmp.Or(c.widened[name], current.find(name))), name == override.NameBytes:
		case allowsMore, current.overrides[name] == "" && !isKeeping(name):
			c.added[name] = value
		default:
			c.others[name] = value
		}
	}
	return c
}

func isSameValue(a, b string) bool {
	first, isNumber := parseLimit(a)
	second, hasNumber := parseLimit(b)
	return (isNumber && hasNumber && first == second) || slices.Equal(parseSet(a), parseSet(b))
}

// describeSettings returns what is needed to compare a mirror's settings with those of its source.
func (c *clusters) describeSettings(ctx context.Context, name string, settings source.Configs) (mirrorSettings, error) {
	req := &v1.DescribeTopicRequest{Name: name}
	described, err := session.Call(ctx, c.here, "describe topic", c.here.Admin().DescribeTopic, req)
	if err != nil {
		return mirrorSettings{}, err
	}
	// Kafka's view costs more, and a mirror normally has these overrides from its creation.
	own := described.GetTopic().GetOverrides()
	isCompacted, _ := findCompaction(settings)
	req.WithKafka = own[override.NameCleanup] == "" || own[override.NameMillis] == "" ||
		own[override.NameBytes] == "" || (isCompacted && own[override.NameTombstones] == "")
	if req.GetWithKafka() {
		described, err = session.Call(ctx, c.here, "describe topic", c.here.Admin().DescribeTopic, req)
	}
	current := mirrorSettings{
		overrides: described.GetTopic().GetOverrides(), inherited: map[string]string{},
		metaVersion: described.GetTopic().GetMetaVersion(),
	}
	for _, s := range described.GetKafka().GetSettings() {
		current.inherited[s.GetName()] = s.GetValue()
	}
	return current, err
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
	noteFollowed := func() { r.view(func() { t.followedAt = r.roundAt }) }
	if isUnchanged {
		noteFollowed()
		return
	}
	copied := map[string]string{}
	changes, err := r.widenSettings(ctx, t)
	if err == nil {
		noteFollowed()
		maps.Copy(copied, changes.widened)
		// This is a second update, so that a refused setting cannot make the mirror lose records.
		err = r.addSettings(ctx, t, changes)
	}
	if err == nil {
		maps.Copy(copied, changes.added)
	}
	if len(copied) > 0 {
		r.log.tell(subject, "copied "+formatSettings(copied))
	}
	if err != nil {
		r.log.warn(ctx, subject, err)
		t.settings.Err = err // the next round tries again
		return
	}
	if len(changes.others) > 0 {
		r.log.tell(subject, fmt.Sprintf("the source's differ, and are not copied: to apply them, run "+
			"`malachi topic override %s %s`", t.name, formatSettings(changes.others)))
	}
}

// widenSettings compares the settings, and applies the widened ones. The update is conditional,
// because it could otherwise lower a limit that an operator has raised since the comparison.
func (r *runner) widenSettings(ctx context.Context, t *topic) (settingsChanges, error) {
	const attempts = 3 // --exit-at-end may have no next round
	for attempt := 1; ; attempt++ {
		current, err := r.describeSettings(ctx, t.name, t.settings)
		if err != nil {
			return settingsChanges{}, err
		}
		changes := compareSettings(t.settings, current)
		if len(changes.widened) == 0 {
			return changes, nil
		}
		_, err = session.Call(ctx, r.here, "update topic", r.here.Admin().UpdateTopic, &v1.UpdateTopicRequest{
			Name: t.name, Uid: t.uid, ExpectMetaVersion: current.metaVersion, Overrides: changes.widened,
		})
		if exit.Code(err) != exit.Conflict || attempt == attempts {
			return changes, err
		}
	}
}

func (r *runner) addSettings(ctx context.Context, t *topic, changes settingsChanges) error {
	if len(changes.added) == 0 {
		return nil
	}
	_, err := session.Call(ctx, r.here, "update topic", r.here.Admin().UpdateTopic,
		&v1.UpdateTopicRequest{Name: t.name, Uid: t.uid, Overrides: changes.added})
	return err
}

func formatSettings(settings map[string]string) string {
	var words []string
	for _, name := range slices.Sorted(maps.Keys(settings)) {
		words = append(words, name+"="+settings[name])
	}
	return strings.Join(words, " ")
}
