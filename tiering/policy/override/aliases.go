package override

import (
	"cmp"
	"errors"
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/malachilog/malachi/internal/values"
)

// alias gives an override the name and the values of the policy setting that it replaces.
type alias struct {
	stored string
	// words has the stored form of values such as "off", and parse converts any other value.
	words map[string]string
	parse func(string) (string, error)
}

const aliasCompaction = "compaction"

var (
	switchWords  = map[string]string{"on": "true", "true": "true", "off": "false", "false": "false"}
	cleanupWords = map[string]string{"on": "compact", "true": "compact", "off": "delete", "false": "delete"}

	aliases = map[string]alias{
		"retention_max_age":   {NameMillis, map[string]string{"off": "-1"}, parseMillis},
		"retention_max_bytes": {NameBytes, map[string]string{"off": "-1"}, parseBytes},
		"tombstone_retention": {NameTombstones, map[string]string{"off": Unlimited}, parseMillis},
		"record_max_bytes":    {NameMessageBytes, nil, parseBytes},
		aliasCompaction:       {NameCleanup, cleanupWords, refuseWord},
		"key_index":           {NameKeyIndex, switchWords, refuseWord},
		"validate_keys":       {NameValidateKeys, switchWords, refuseWord},
		"validate_values":     {NameValidateValues, switchWords, refuseWord},
	}

	// withUnits has the names of Kafka that also take a unit. It has no lenient setting, because
	// tools must read back whatever they have stored in one.
	withUnits = map[string]alias{
		NameMillis:           aliases["retention_max_age"],
		NameBytes:            aliases["retention_max_bytes"],
		NameTombstones:       aliases["tombstone_retention"],
		NameCompactionLag:    {NameCompactionLag, nil, parseMillis},
		NameMaxCompactionLag: {NameMaxCompactionLag, map[string]string{"off": Unlimited}, parseMillis},
	}
)

func parseMillis(text string) (string, error) {
	d, err := values.Duration(text)
	if err == nil && d%time.Millisecond != 0 { // rounding could make it 0, which keeps nothing
		return "", errors.New("want whole milliseconds")
	}
	return strconv.FormatInt(d.Milliseconds(), 10), err
}

func parseBytes(text string) (string, error) {
	n, err := values.Size(text)
	return strconv.FormatUint(min(n, math.MaxInt64), 10), err
}

func refuseWord(string) (string, error) { return "", errors.New("want on or off") }

// findAlias also accepts the spelling of a flag, such as retention-max-age.
func findAlias(name string) (alias, bool) {
	a, found := aliases[strings.ReplaceAll(name, "-", "_")]
	return a, found
}

// StoredName returns the name under which an override is stored.
func StoredName(name string) string {
	a, _ := findAlias(name)
	return cmp.Or(a.stored, name)
}

// Normalize returns changes as Set.With accepts them, and as Set.Texts returns them afterwards. It
// translates the names and units of policy settings, and passes on the names that it does not know.
// Errors: storage.ErrInvalid.
func Normalize(changes map[string]string) (map[string]string, error) {
	out, spelledAs := map[string]string{}, map[string]string{}
	for _, name := range slices.Sorted(maps.Keys(changes)) {
		stored := StoredName(name)
		if other, isRepeated := spelledAs[stored]; isRepeated {
			return nil, invalid("%s and %s are the same override: remove one", other, name)
		}
		spelledAs[stored] = name
		value, err := translateValue(name, changes[name])
		if err != nil {
			return nil, invalid("%s %.40q: %v", name, changes[name], err)
		}
		out[stored] = value
	}
	// These three are stored as values, so they lose their spelling.
	parsed := maps.Clone(out)
	maps.DeleteFunc(parsed, func(name, _ string) bool {
		return name != NameCleanup && name != NameMillis && name != NameBytes
	})
	set, err := Set{}.With(parsed)
	if err != nil {
		return nil, err
	}
	// In a policy, a retention applies beside compaction. Kafka's cleanup policy must say so.
	hasLimit := (set.Millis.IsSet && set.Millis.Value >= 0) || (set.Bytes.IsSet && set.Bytes.Value >= 0)
	if spelledAs[NameCleanup] == aliasCompaction && set.Cleanup == Compact && hasLimit {
		set.Cleanup |= Delete
	}
	maps.Copy(out, set.Texts())
	return out, nil
}

func translateValue(name, text string) (string, error) {
	a, translates := findAlias(name)
	if _, err := strconv.ParseInt(strings.TrimSpace(text), 10, 64); err != nil && !translates {
		a, translates = withUnits[name]
	}
	if !translates || text == Inherit {
		return text, nil
	}
	if value, isWord := a.words[text]; isWord {
		return value, nil
	}
	return a.parse(text)
}
