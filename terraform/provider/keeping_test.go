package provider

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"google.golang.org/protobuf/types/known/durationpb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/policy/override"
	"github.com/malachilog/malachi/tiering/policy/retainrules"
)

func combineOverrides(t *testing.T) (all []override.Set) {
	t.Helper()
	limits := []string{inherit, "-1", "0", "1000", "7200000", override.Unlimited}
	for _, cleanup := range []string{inherit, "delete", "compact", "compact,delete"} {
		for _, age := range limits {
			for _, size := range limits {
				set, err := override.Set{}.With(map[string]string{
					cleanupPolicy: cleanup, retentionMs: age, retentionBytes: size,
				})
				if err != nil {
					t.Fatal(err)
				}
				all = append(all, set)
			}
		}
	}
	return all
}

func TestKeepingAgreesWithTheBroker(t *testing.T) {
	const segment uint64 = 1 << 16
	sets := combineOverrides(t)
	for choice := range 16 { // one bit each for compaction, age, size and partitions
		policy := tiering.Policy{Tiering: true, Compaction: choice&1 != 0}
		effective := &v1.PolicySettings{Compaction: &policy.Compaction, SegmentMaxBytes: new(segment)}
		if choice&2 != 0 {
			policy.RetentionAge = tiering.Max(time.Hour)
			effective.RetentionMaxAge = &v1.MaxAge{Bound: &v1.MaxAge_Max{Max: durationpb.New(time.Hour)}}
		}
		if choice&4 != 0 {
			policy.RetentionBytes = tiering.Max[uint64](1 << 24)
			effective.RetentionMaxBytes = &v1.MaxBytes{Bound: &v1.MaxBytes_Max{Max: 1 << 24}}
		}
		partitions, seen := choice&8, map[keeping]retainrules.Rules{}
		for _, set := range sets {
			got := keepingOf(effective, set.Texts(), int32(partitions))
			want := retainrules.Of(set.Apply(policy, partitions, segment))
			if got.String() != want.String() {
				t.Fatalf("%v with %v keeps %s, want %s", effective, set.Texts(), got, want)
			}
			seen[got] = want
		}
		for a, rulesA := range seen {
			for b, rulesB := range seen {
				if want := rulesA.KeepsLessThan(rulesB); a.isLessThan(b) != want {
					t.Fatalf("%q is less than %q: want %t", a, b, want)
				}
			}
		}
	}
}

func TestShorterLagAndFormerSizeLimitGetAWarning(t *testing.T) {
	for _, c := range []struct{ name, value, keeps, want string }{
		{compactionLag, "1000", "", "lag of 1s, instead of"},
		{compactionLag, "3000", "", ""},
		{retentionBytes, "2048", "records up to 1KiB", ""},
		{retentionBytes, "2048", "records up to 8KiB", "instead of records up to 8KiB"},
	} {
		var diags diag.Diagnostics
		overrideChange{
			topic: &v1.Topic{Keeps: c.keeps, Overrides: map[string]string{
				cleanupPolicy: "compact,delete", compactionLag: "2000", retentionBytes: "1024",
			}},
			changes: map[string]string{c.name: c.value},
		}.report(nil, nil, nil, &diags)
		if (len(diags) == 0) != (c.want == "") || !strings.Contains(fmt.Sprint(diags), c.want) {
			t.Errorf("%+v: %v", c, diags)
		}
	}
}
