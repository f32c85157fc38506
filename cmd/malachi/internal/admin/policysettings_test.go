package admin

import (
	"slices"
	"testing"

	"github.com/spf13/pflag"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/settings"
	"github.com/malachilog/malachi/services/controlplane/root"
)

// Every setting has a flag, and unset, off and zero stay distinct.
func TestPolicyFlagsRoundTrip(t *testing.T) {
	inv.Covers(t, "INV-O1")
	words := map[string][]string{
		"replication_factor": {"3"}, "min_replicas": {"2", "0"}, "acks": {"all"}, "spread_by": {"zone", "off"},
		"min_domains": {"2"}, "placement": {"hard"},
		"segment_max_bytes": {"64KiB", "0B"}, "segment_max_age": {"1h30m", "0s"},
		"retention_max_age":   {"7d", "0s", "off"},
		"retention_max_bytes": {"3GiB", "0B", "off"}, "tiering": {"on", "off"}, "tiering_bucket": {"s3://b", "own"},
		"tiering_storage_class": {"GLACIER", "own"},
		"tiering_delay":         {"1d2h", "0s"}, "local_retention_max_age": {"200ms", "0s", "off"},
		"local_retention_max_bytes": {"64MB", "0B", "off"},
		"split_bytes_per_second":    {"64MiB", "0B", "off"}, "split_records_per_second": {"5000", "0", "off"},
		"max_ranges": {"16", "0"}, "group_max_idle": {"7d", "0s", "off"}, "key_index": {"on", "off"},
		"split_for_consumers": {"on", "off"}, "merge_after": {"1d", "0s", "off"},
		"compaction": {"on", "off"}, "tombstone_retention": {"7d", "0s", "off"},
	}
	var names []string
	for _, f := range settings.All {
		names = append(names, f.Name)
		for _, word := range append(words[f.Name], wordInherit) {
			flags := pflag.NewFlagSet("x", pflag.ContinueOnError)
			read := policyFlags(flags)
			if err := flags.Parse([]string{"--" + flagName(f.Name), word}); err != nil {
				t.Fatal(err)
			}
			set, unset, err := read()
			switch {
			case err != nil:
				t.Errorf("%s %s: got %v, want no error", f.Name, word, err)
			case word == wordInherit:
				if !slices.Equal(unset, []string{f.Name}) || set.String() != (&v1.PolicySettings{}).String() {
					t.Errorf("%s inherit: %v %v", f.Name, set, unset)
				}
			case f.Text(set) != word || len(unset) > 0:
				t.Errorf("%s %s is shown as %s", f.Name, word, f.Text(set))
			}
		}
	}
	if !slices.Equal(names, root.SettingNames()) {
		t.Errorf("flags for %v, settings are %v", names, root.SettingNames())
	}
}
