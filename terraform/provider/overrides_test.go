package provider

import (
	"fmt"
	"maps"
	"strings"
	"testing"

	"github.com/hashicorp/terraform-plugin-framework/diag"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/tiering/policy/override"
)

func TestOnlyOverridesThatDeleteRecordsGetAWarning(t *testing.T) {
	var diags diag.Diagnostics
	warnOfOverrides("orders", map[string]string{"retention.ms": "60000", "segment.ms": "1"}, &diags)
	if len(diags) != 1 || !strings.Contains(diags[0].Summary(), "retention.ms=60000") {
		t.Error(diags)
	}
}

func ordersWithOverrides(overrides string, protected bool) string {
	return fmt.Sprintf(`
resource "malachi_topic" "orders" {
  name                = "orders"
  overrides           = %s
  deletion_protection = %t
}
`, overrides, protected)
}

func wantOverrides(t *testing.T, c *client.Client, want map[string]string) {
	t.Helper()
	if got := describeOrders(t, c).GetTopic().GetOverrides(); !maps.Equal(got, want) {
		t.Errorf("overrides: %v, want %v", got, want)
	}
}

func (w *workspace) wantNoWarning(out string) {
	w.Helper()
	if strings.Contains(out, "Warning") {
		w.Errorf("a warning in:\n%s", out)
	}
}

func TestOverridesSettleDriftAndImport(t *testing.T) {
	w, c := start(t)
	spelled := ordersWithOverrides(`{ "cleanup.policy" = "delete, compact", "retention.ms" = "+060000" }`, false)
	w.apply(spelled)
	wantOverrides(t, c, map[string]string{override.NameCleanup: "compact,delete", override.NameMillis: "60000"})
	w.terraform(0, "state", "rm", "malachi_topic.orders")
	w.wants(w.apply(spelled+"import {\n  to = malachi_topic.orders\n  id = \"orders\"\n}\n"),
		"1 imported, 0 added, 0 changed")

	// A saved plan changes only what it has shown.
	w.configure(ordersWithOverrides(`{ "retention.ms" = 60000, "key.index" = true }`, false))
	w.wantNoWarning(w.terraform(0, "plan", "-no-color", "-out=saved"))
	updateOrders(
		t,
		c,
		&v1.UpdateTopicRequest{Overrides: map[string]string{override.NameMillis: "-1", "segment.ms": "1"}},
	)
	w.terraform(0, "apply", "saved")
	later := map[string]string{override.NameMillis: "-1", "segment.ms": "1", "key.index": "true"}
	wantOverrides(t, c, later)
	w.wants(w.plan(changes), `- "segment.ms"`, "Topic orders keeps records for 1m, instead of all records.")

	w.apply(ordersWithOverrides("null", true))
	wantOverrides(t, c, later)
	w.wants(w.apply(ordersWithOverrides("{}", true)), `- "key.index"`)
	wantOverrides(t, c, nil)
}

func TestStateWithoutOverridesPlansNoChange(t *testing.T) {
	w, c := start(t, "orders")
	updateOrders(t, c, &v1.UpdateTopicRequest{Overrides: map[string]string{override.NameMillis: "60000"}})
	// The attributes of 0.5.0.
	w.file("terraform.tfstate", fmt.Sprintf(`{"version": 4, "resources": [{
  "mode": "managed", "type": "malachi_topic", "name": "orders", "provider": "provider[\"%s\"]",
  "instances": [{"schema_version": 0, "attributes": {
    "name": "orders", "ranges": 1, "kafka_partitions": null, "partitioner": null, "labels": {},
    "deletion_protection": false, "policy": "default", "uid": %q, "create_time": "2026-01-01T00:00:00Z"
  }}]}]}`, Address, describeOrders(t, c).GetTopic().GetUid()))
	w.configure(ordersWithOverrides("null", false))
	w.terraform(nothing, "plan", "-detailed-exitcode", "-refresh=false")
	w.wants(w.plan(nothing), "topic orders overrides its policy with retention.ms=60000")
	w.configure(ordersWithOverrides("null", true))
	w.terraform(0, "apply", "-auto-approve", "-refresh=false")
	w.configure(ordersWithOverrides(`{ "retention.ms" = 60000 }`, true))
	w.wantNoWarning(w.plan(nothing))
}

func TestPlanChecksOverrides(t *testing.T) {
	w, c := start(t)
	w.apply(ordersWithOverrides("null", true))
	w.configure(ordersWithOverrides(`{ "retention.ms" = "soon", "retention.bytes" = "inherit", "flush.ms" = null }`,
		true))
	w.wants(w.plan(failed), "want a duration", `"retention.bytes" has no value`, `"flush.ms" has no value`)
	w.configure(ordersWithOverrides(`{ "cleanup.policy" = "compact" }`, false))
	w.wants(w.plan(changes), "Topic orders keeps the last record of each key, instead of all records.")
	w.configure(ordersWithOverrides(`{ "retention.days" = 7 }`, true))
	w.wants(w.plan(failed), "not a supported topic setting")

	if err := c.Produce(t.Context(), "orders", client.Record{Key: []byte("a")}); err != nil {
		t.Fatal(err)
	}
	w.wants(w.apply(ordersWithOverrides("null", false)), "-replace deletes the records of topic orders")
	w.wants(w.apply(ordersWithOverrides(`{ "retention.ms" = terraform_data.later.output }`, false)+
		"resource \"terraform_data\" \"later\" {\n  input = 60000\n}\n"),
		"data loss was not checked", "Topic orders keeps records for 1m, instead of all records.")
}

// Neither change deletes a record alone.
func TestPlanWarnsOfOverridesAndPoliciesInEitherOrder(t *testing.T) {
	w, c := start(t)
	const hcl = `
import {
  to = malachi_storage_policy.default
  id = "default"
}
resource "malachi_storage_policy" "default" {
  name               = "default"
  replication_factor = 1
  retention_max_age  = %s
  depends_on         = [%s]
}
resource "malachi_topic" "orders" {
  name                = "orders"
  overrides           = %s
  deletion_protection = false
  depends_on          = [%s]
}`
	const named = "Topic orders keeps records for 7d, instead of all records."
	w.apply(fmt.Sprintf(hcl, "null", "", `{ "retention.ms" = -1 }`, ""))
	w.configure(fmt.Sprintf(hcl, `"7d"`, "malachi_topic.orders", "{}", ""))
	w.wants(w.plan(changes), named)
	w.configure(fmt.Sprintf(hcl, `"7d"`, "", "{}", "malachi_storage_policy.default"))
	w.wants(w.plan(changes), named)

	// Together these changes delete nothing, but the topic's change does if it is applied first.
	w.apply(fmt.Sprintf(hcl, `"7d"`, "", `{ "retention.ms" = -1 }`, ""))
	w.configure(fmt.Sprintf(hcl, "null", "", "{}", ""))
	isHeld := func() bool {
		return testcluster.Call(t, c.Admin().DescribeTopic, &v1.DescribeTopicRequest{Name: "orders"}).
			GetTopic().GetHoldEndTime() != nil
	}
	w.terraform(0, "apply", "-auto-approve", "-target=malachi_topic.orders")
	if !isHeld() {
		t.Error("the deletion is not held between the two changes")
	}
	w.terraform(0, "apply", "-auto-approve")
	if isHeld() {
		t.Error("the deletion is still held, although the topic keeps all records")
	}
}

func TestPlanAdvisesAfterChangesByHand(t *testing.T) {
	w, c := start(t)
	w.apply(ordersWithOverrides("null\n  kafka_partitions = 3", false))
	updateOrders(t, c, &v1.UpdateTopicRequest{
		KafkaPartitions: new(int32(6)), Overrides: map[string]string{override.NameMillis: "60000"},
	})
	w.wants(w.plan(failed), "has 6 Kafka partitions, which cannot be reduced")
	w.configure(ordersWithOverrides("null\n  kafka_partitions = 6", false))
	w.wants(w.plan(nothing), "topic orders overrides its policy with retention.ms=60000")
}

func TestOverridesTakeTheNamesAndUnitsOfPolicies(t *testing.T) {
	w, c := start(t)
	spelled := ordersWithOverrides(`{ retention_max_age = "7d", compaction = true, "retention.bytes" = "1KiB" }`, false)
	stored := map[string]string{
		override.NameMillis: "604800000", override.NameCleanup: "compact,delete", override.NameBytes: "1024",
	}
	w.apply(spelled)
	wantOverrides(t, c, stored)
	w.configure(ordersWithOverrides(
		`{ "retention.ms" = "168h", "cleanup.policy" = "delete,compact", retention_max_bytes = 1024 }`, false))
	w.plan(nothing)

	updateOrders(t, c, &v1.UpdateTopicRequest{
		Overrides: map[string]string{"retention_max_age": "inherit", "retention_max_bytes": "off"},
	})
	w.apply(spelled)
	wantOverrides(t, c, stored)
}

func TestApplyShowsTheWarningsOfATopic(t *testing.T) {
	w, c := start(t)
	for _, codec := range []string{"ZSTD", "none"} { // a creation and an update
		out := w.apply(ordersWithOverrides(fmt.Sprintf(`{ "compression.type" = %q }`, codec), false))
		warnings := describeOrders(t, c).GetTopic().GetWarnings()
		if len(warnings) == 0 {
			t.Fatalf("got no warning from the broker for compression.type=%s, want one", codec)
		}
		w.wants(out, warnings...)
	}
}
