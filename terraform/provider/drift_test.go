package provider

import (
	"fmt"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/tiering/policy/override"
)

func TestOneApplyCorrectsAnOverrideThatKeepsMore(t *testing.T) {
	inv.Covers(t, "INV-F1")
	w, c := start(t)
	declared := ordersWithOverrides(`{ retention_max_age = "30d" }`, true)
	w.apply(declared)
	updateOrders(t, c, &v1.UpdateTopicRequest{Overrides: map[string]string{"retention_max_age": "60d"}})
	w.wants(w.apply(declared), "keeps records for 30d, instead of records for 60d", "for a day after the apply")
	wantOverrides(t, c, map[string]string{override.NameMillis: "2592000000"})
	if got := describeOrders(t, c).GetTopic(); got.GetHoldEndTime() == nil || !got.GetDeletionProtection() {
		t.Errorf("got %v, want a protected topic with a hold", got)
	}
}

func TestSizeWithAUnitAppliesWithoutDrift(t *testing.T) {
	w, c := start(t)
	for size, bytes := range map[string]string{"8MB": "8000000", "2MiB": "2097152"} { // a creation and an update
		w.wantNoWarning(w.apply(ordersWithOverrides(fmt.Sprintf(`{ "max.message.bytes" = %q }`, size), true)))
		wantOverrides(t, c, map[string]string{override.NameMessageBytes: bytes})
	}
}

func TestEqualDeclarationsOfAPolicyKeepEqualRecords(t *testing.T) {
	inv.Covers(t, "INV-A8")
	w, c := startTiered(t)
	week := &v1.MaxAge{Bound: &v1.MaxAge_Max{Max: durationpb.New(7 * 24 * time.Hour)}}
	testcluster.Call(
		t,
		c.Admin().UpdatePolicy,
		&v1.UpdatePolicyRequest{Settings: &v1.PolicySettings{RetentionMaxAge: week}},
	)
	for _, step := range []struct{ settings, origin string }{
		{"compaction = true", "compaction"},
		{"compaction = true\n retention_max_age = \"1d\"", "policy"},
		{"compaction = true", "compaction"},
		{"", "default"},
		{`retention_max_age = "1d"`, "policy"},
		{"compaction = true", "compaction"},
	} {
		w.apply(fmt.Sprintf("resource \"malachi_storage_policy\" \"p\" {\n name = \"p\"\n %s\n}\n", step.settings))
		p := testcluster.Call(t, c.Admin().DescribePolicy, &v1.DescribePolicyRequest{Name: "p"}).GetPolicy()
		if got := p.GetOrigins()["retention_max_age"]; got != step.origin {
			t.Fatalf("with %q, the retention is from %q, want %q", step.settings, got, step.origin)
		}
	}
	testcluster.Call(
		t,
		c.Admin().UpdatePolicy,
		&v1.UpdatePolicyRequest{Name: "p", Unset: []string{"retention_max_age"}},
	)
	w.configure(
		"resource \"malachi_storage_policy\" \"p\" {\n name = \"p\"\n compaction = true\n key_index = true\n}\n",
	)
	w.terraform(0, "apply", "-no-color", "-auto-approve", "-refresh=false") // as with a saved plan
	w.wants(w.plan(changes), `"inherit" -> null`)
	w.wantNoWarning(w.terraform(0, "apply", "-no-color", "-auto-approve"))
	w.plan(nothing)
	p := testcluster.Call(t, c.Admin().DescribePolicy, &v1.DescribePolicyRequest{Name: "p"}).GetPolicy()
	if !p.GetEffective().GetRetentionMaxAge().GetOff() {
		t.Errorf("after the correction, the retention is %v, want off", p.GetEffective().GetRetentionMaxAge())
	}
}

func TestGroupNeedsOnlyManageAndStaysInTheStateIfItIsHidden(t *testing.T) {
	w, s := startEnforcing(t)
	s.Client(t, "orders")
	const group = "resource \"malachi_group\" \"g\" {\n topic = \"orders\"\n group = \"billing\"\n start = %q\n}\n"
	t.Setenv("MALACHI_KEY", s.CreateUser(t, "ci", &v1.Grants{Manage: []string{"orders"}}))
	for _, start := range []string{"earliest", "latest", "2026-01-01T00:00:00Z"} {
		w.apply(fmt.Sprintf(group, start))
	}
	t.Setenv("MALACHI_KEY", s.CreateUser(t, "app", &v1.Grants{Consume: []string{"orders/shipping"}}))
	w.wants(w.terraform(failed, "apply", "-no-color", "-auto-approve", "-refresh-only"), "lacks the grant")
	w.wants(w.terraform(0, "state", "list"), "malachi_group.g")
}
