package mirror

import (
	"maps"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/kafka/source"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/policy/override"
	"github.com/malachilog/malachi/tiering/policy/retainrules"
)

// parseSettings reverses formatSettings.
func parseSettings(text string) map[string]string {
	settings := map[string]string{}
	for word := range strings.FieldsSeq(text) {
		name, value, _ := strings.Cut(word, "=")
		settings[name] = value
	}
	return settings
}

func TestOnlyThePartOfAChangeThatKeepsMoreIsApplied(t *testing.T) {
	inv.Covers(t, "INV-B35")
	const deletes, compacts = "cleanup.policy=delete ", "cleanup.policy=compact "
	const both = "cleanup.policy=compact,delete "
	for name, c := range map[string]struct{ mirror, inherited, source, widened, added, others string }{
		"another spelling": {mirror: both, source: "cleanup.policy=delete,compact"},
		"compaction ends":  {mirror: both, source: deletes, widened: "cleanup.policy=delete"},
		"retention ends":   {mirror: both, source: compacts, widened: "cleanup.policy=compact"},
		"retention begins": {mirror: compacts, source: both, others: "cleanup.policy=compact,delete"},
		"retention replaces compaction": {
			mirror: compacts + "retention.ms=7 retention.bytes=9", source: deletes + "retention.ms=7",
			widened: "cleanup.policy=delete retention.bytes=-1 retention.ms=-1", others: "retention.ms=7",
		},
		"compaction replaces retention": {
			mirror: deletes + "retention.ms=7", source: compacts + "retention.ms=7",
			widened: "retention.ms=-1", others: "cleanup.policy=compact retention.ms=7",
		},
		"an empty cleanup policy": {
			mirror:  both + "retention.ms=7 retention.bytes=9",
			source:  "cleanup.policy= retention.ms=7 retention.bytes=9",
			widened: "cleanup.policy=delete retention.bytes=-1 retention.ms=-1",
		},
		"longer tombstones and a shorter lag": {
			mirror:  compacts + "delete.retention.ms=5 min.compaction.lag.ms=5",
			source:  compacts + "delete.retention.ms=6 min.compaction.lag.ms=4",
			widened: "delete.retention.ms=6", others: "min.compaction.lag.ms=4",
		},
		"a lag above the mirror's highest": {
			mirror: compacts + "max.compaction.lag.ms=5", source: compacts + "min.compaction.lag.ms=6",
			widened: "max.compaction.lag.ms=6 min.compaction.lag.ms=6",
		},
		"a new highest lag": {
			mirror: compacts, source: compacts + "max.compaction.lag.ms=5", others: "max.compaction.lag.ms=5",
		},
		"a new size limit": {mirror: deletes, source: deletes + "retention.bytes=5"},
		"a higher size limit": {
			mirror: deletes + "retention.bytes=4", source: "retention.bytes=5", widened: "retention.bytes=5",
		},
		"a shorter inherited retention": {
			mirror: "retention.ms=", inherited: "retention.ms=4", source: "retention.ms=5", widened: "retention.ms=5",
		},
		"a longer inherited retention": {
			mirror: "retention.ms=", inherited: "retention.ms=6", source: "retention.ms=5", others: "retention.ms=5",
		},
		"an unknown retention": {mirror: "retention.ms=", source: "retention.ms=5", others: "retention.ms=5"},
		"inherited compaction": {
			inherited: compacts, source: deletes + "retention.ms=-1", widened: "cleanup.policy=delete",
		},
		"settings that remove no record": {
			mirror: "max.message.bytes=5", source: "max.message.bytes=6 compression.type=zstd",
			added: "compression.type=zstd max.message.bytes=6",
		},
	} {
		current := mirrorSettings{
			overrides: parseSettings("retention.ms=-1 retention.bytes=-1 " + c.mirror),
			inherited: parseSettings(c.inherited),
		}
		changes := compareSettings(source.Configs{Values: parseSettings(c.source)}, current)
		got := [...]string{
			formatSettings(changes.widened), formatSettings(changes.added), formatSettings(changes.others),
		}
		if want := [...]string{c.widened, c.added, c.others}; got != want {
			t.Errorf("%s: the widened, added and other settings are %q, want %q", name, got, want)
		}
	}
}

// listCombinations returns every choice of one value for each setting that removes records.
func listCombinations() []map[string]string {
	all := []map[string]string{{}}
	for name, values := range map[string][]string{
		override.NameCleanup: {"delete", "compact", "compact,delete"}, override.NameMillis: {"1000", "2000", "-1"},
		override.NameBytes: {"1000", "2000", "-1"}, override.NameTombstones: {"1000", "2000"},
		override.NameCompactionLag: {"0", "2000"}, override.NameMaxCompactionLag: {"3000", override.Unlimited},
	} {
		var longer []map[string]string
		for _, settings := range all {
			for _, value := range values {
				next := maps.Clone(settings)
				next[name] = value
				longer = append(longer, next)
			}
		}
		all = longer
	}
	return all
}

// findRules returns what the brokers make of overrides: the rules, and the compaction lag.
func findRules(t *testing.T, overrides map[string]string) (retainrules.Rules, time.Duration) {
	t.Helper()
	set, err := override.Set{}.With(overrides)
	if err != nil {
		t.Fatal(err)
	}
	set = set.AfterDeclaring(override.Set{}, overrides)
	return retainrules.Of(set.Apply(tiering.Policy{Tiering: true}, 1, 0)), set.Declared.CompactionLag()
}

func TestWidenedMirrorKeepsExactlyWhatEitherSideKept(t *testing.T) {
	inv.Covers(t, "INV-B35")
	all := listCombinations()
	for _, theirs := range all {
		wanted := findKeeping(source.Configs{Values: theirs})
		sourceRules, sourceLag := findRules(t, theirs)
		for _, ours := range all {
			before, lagBefore := findRules(t, ours)
			widened := maps.Clone(ours)
			maps.Copy(widened, widenKeeping(ours, wanted))
			got, lag := findRules(t, widened)
			want := before.Union(sourceRules)
			hasRightLag := got.Compaction == retainrules.CompactionOff || lag == max(lagBefore, sourceLag)
			if got != want || !hasRightLag {
				t.Fatalf("a mirror with %v and a source with %v keeps %v with the lag %v, want %v",
					ours, theirs, got, lag, want)
			}
			if again := widenKeeping(widened, wanted); len(again) > 0 {
				t.Fatalf("a mirror with %v and a source with %v changes again: %v", ours, theirs, again)
			}
		}
	}
}
