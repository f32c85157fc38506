package provider

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/settings"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

func TestDocumentedExampleApplies(t *testing.T) {
	w, _ := start(t)
	w.ownProcess()
	page, err := os.ReadFile("../../docs/terraform.md")
	if err != nil {
		t.Fatal(err)
	}
	_, example, _ := strings.Cut(string(page), "```terraform\n")
	example, _, _ = strings.Cut(example, "```")
	w.file("main.tf", example)
	w.terraform(0, "fmt", "-check")
	w.file("main.tf", strings.Replace(example, "127.0.0.1:4040", w.server, 1))
	w.wants(w.terraform(0, "apply", "-no-color", "-auto-approve"), "3 added")
	w.plan(nothing)
}

func TestTopicUpdatesInPlaceAndDetectsDrift(t *testing.T) {
	w, c := start(t)
	w.apply(`
resource "malachi_storage_policy" "week" {
  name = "week"
}
resource "malachi_topic" "orders" {
  name = "orders"
}`)
	describe := func() *v1.Topic {
		t.Helper()
		found, err := c.Admin().DescribeTopic(t.Context(), &v1.DescribeTopicRequest{Name: "orders"})
		if err != nil {
			t.Fatal(err)
		}
		return found.GetTopic()
	}
	first := describe()
	if !first.GetDeletionProtection() || first.GetPolicy() != "default" || first.GetActiveRanges() != 1 {
		t.Errorf("a topic of which nothing is said is %v", first)
	}
	changed := `
resource "malachi_storage_policy" "week" {
  name = "week"
}
resource "malachi_topic" "orders" {
  name                = "orders"
  ranges              = 4
  labels              = { team = "shop" }
  deletion_protection = false
  policy              = malachi_storage_policy.week.name
}`
	w.wants(w.apply(changed), "0 added, 1 changed, 0 destroyed")
	got := describe()
	if got.GetUid() != first.GetUid() || got.GetDeletionProtection() || got.GetPolicy() != "week" ||
		got.GetActiveRanges() != 4 || !maps.Equal(got.GetLabels(), map[string]string{"team": "shop"}) {
		t.Errorf("changed: %v", got)
	}

	more, less := int32(8), int32(2)
	if _, err := c.Admin().UpdateTopic(t.Context(), &v1.UpdateTopicRequest{Name: "orders", Ranges: &more}); err != nil {
		t.Fatal(err)
	}
	w.plan(nothing) // its load may have done that
	if _, err := c.Admin().UpdateTopic(t.Context(), &v1.UpdateTopicRequest{
		Name: "orders", Ranges: &less, Labels: &v1.LabelSet{},
	}); err != nil {
		t.Fatal(err)
	}
	w.wants(w.plan(changes), "~ ranges = 2 -> 4", `+ "team" = "shop"`, "0 to add, 1 to change, 0 to destroy")

	if _, err := c.Admin().DeleteTopic(t.Context(), &v1.DeleteTopicRequest{Name: "orders"}); err != nil {
		t.Fatal(err)
	}
	w.wants(w.apply(changed), "1 added, 0 changed, 0 destroyed")
	w.wants(w.terraform(0, "destroy", "-no-color", "-auto-approve"), "2 destroyed")
}

// Equivalent spellings of a value must not cause a diff.
func TestPolicySettingsUpdateInPlace(t *testing.T) {
	w, c := start(t)
	values := map[string][2]string{
		"replication_factor": {"1", "1"}, "min_replicas": {"1", "1"}, "acks": {"all", "quorum"},
		"spread_by": {"off", "zone"}, "min_domains": {"1", "1"}, "placement": {"soft", "soft"},
		"segment_max_bytes": {"1GiB", "64 MB"}, "segment_max_age": {"90m", "2 hours"},
		"retention_max_age": {"7 days", "off"}, "retention_max_bytes": {"off", "5000000000"},
		"tiering": {"false", "true"}, "tiering_bucket": {"own", "own"}, "tiering_storage_class": {"STANDARD_IA", "own"},
		"tiering_delay":           {"0", "1h"},
		"local_retention_max_age": {"1d", "off"}, "local_retention_max_bytes": {"2 GiB", "1000 MB"},
		"split_bytes_per_second": {"off", "1MiB"}, "split_records_per_second": {"1000", "off"},
		"max_ranges": {"16", "1"}, "group_max_idle": {"7d", "off"}, "key_index": {"true", "false"},
		"split_for_consumers": {"false", "true"}, "merge_after": {"off", "12h"},
		"compaction": {"false", "false"}, "tombstone_retention": {"7 days", "off"},
		"validate_keys": {"true", "false"}, "validate_values": {"false", "true"},
		"record_max_bytes": {"7MiB", "8 MB"},
	}
	if names := slices.Sorted(maps.Keys(values)); len(names) != len(settings.All) {
		t.Fatalf("%d settings are tried, of %d", len(names), len(settings.All))
	}
	for round := range 2 {
		hcl := "resource \"malachi_storage_policy\" \"p\" {\n  name = \"p\"\n"
		for _, f := range settings.All {
			hcl += fmt.Sprintf("  %s = %q\n", f.Name, values[f.Name][round])
		}
		w.apply(hcl + "}\n")
		found, err := c.Admin().DescribePolicy(t.Context(), &v1.DescribePolicyRequest{Name: "p"})
		if err != nil {
			t.Fatal(err)
		}
		for _, f := range settings.All {
			word := strings.NewReplacer("true", "on", "false", "off").Replace(values[f.Name][round])
			if got := found.GetPolicy().GetSettings(); !f.IsSet(got) || !isEquivalent(f, f.Text(got), word) {
				t.Errorf("%s = %q: the broker has %v", f.Name, word, got)
			}
		}
	}
	w.configure(`
resource "malachi_storage_policy" "p" {
  name                      = "p"
  segment_max_bytes         = "64000 kB"
  segment_max_age           = "120m"
  retention_max_bytes       = "5GB"
  local_retention_max_bytes = 1000000000
  split_bytes_per_second    = "1024KiB"
}`)
	out := w.plan(changes)
	for _, f := range []string{
		"segment_max_bytes", "segment_max_age", "retention_max_bytes", "split_bytes_per_second",
	} {
		if strings.Contains(out, "~ "+f) || strings.Contains(out, "- "+f) {
			t.Errorf("%s is the same in other words, and planned to change:\n%s", f, out)
		}
	}
	w.apply(`
resource "malachi_storage_policy" "p" {
  name = "p"
}`)
	found, err := c.Admin().DescribePolicy(t.Context(), &v1.DescribePolicyRequest{Name: "p"})
	if err != nil || found.GetPolicy().GetSettings().String() != (&v1.PolicySettings{}).String() {
		t.Errorf("without settings: %v, %v", found, err)
	}
	if _, err := c.Admin().DeletePolicy(t.Context(), &v1.DeletePolicyRequest{Name: "p"}); err != nil {
		t.Fatal(err)
	}
	w.wants(w.plan(changes), "1 to add, 0 to change, 0 to destroy")
}

func TestPolicyInUseNeedsCreateBeforeDestroy(t *testing.T) {
	w, _ := start(t)
	hcl := `
resource "malachi_storage_policy" "p" {
  name = "%s"
  %s
}
resource "malachi_topic" "orders" {
  name   = "orders"
  policy = malachi_storage_policy.p.name
}`
	w.apply(fmt.Sprintf(hcl, "week", ""))
	w.configure(fmt.Sprintf(hcl, "month", ""))
	w.wants(w.terraform(failed, "apply", "-no-color", "-auto-approve"), "topics are bound to it: orders",
		"first apply lifecycle { create_before_destroy = true }")
	const without = "resource \"malachi_topic\" \"orders\" {\n  name = \"orders\"\n}\n"
	w.configure(without)
	w.wants(w.terraform(failed, "apply", "-no-color", "-auto-approve"),
		"bind them to another policy and apply that first")
	w.wants(w.apply(fmt.Sprintf(hcl, "month", "lifecycle {\n    create_before_destroy = true\n  }")),
		"1 added, 1 changed, 1 destroyed")
	w.wants(w.apply(without), "0 added, 1 changed, 1 destroyed")
}

func TestPlanWarnsOfCompaction(t *testing.T) {
	bucket := t.TempDir() // it must outlive the broker
	w, _ := start(t)
	hcl := `
resource "malachi_storage_policy" "table" {
  name           = "table"
  tiering_bucket = "dir:%s"
  compaction     = %v
}
resource "malachi_topic" "prices" {
  name   = "prices"
  policy = %s
}`
	table := "malachi_storage_policy.table.name"
	w.apply(fmt.Sprintf(hcl, bucket, true, `"default"`))
	w.configure(fmt.Sprintf(hcl, bucket, true, table))
	w.wants(w.plan(changes), "compaction deletes all but the last record of each key in topic prices")
	w.apply(fmt.Sprintf(hcl, bucket, false, table))
	w.configure(fmt.Sprintf(hcl, bucket, true, table))
	w.wants(w.plan(changes), "in the topics of policy table", "Topic prices keeps the last record of each key")
}

func TestPlanWarnsOfDataLossAndHonorsProtection(t *testing.T) {
	w, c := start(t)
	hcl := `
resource "malachi_storage_policy" "week" {
  name = "week"
  %s
}
resource "malachi_topic" "orders" {
  name                = "%s"
  policy              = %s
  deletion_protection = %v
}`
	w.apply(fmt.Sprintf(hcl, "", "orders", `"default"`, true))
	for range 3 {
		if err := c.Produce(t.Context(), "orders", client.Record{Value: make([]byte, 1000)}); err != nil {
			t.Fatal(err)
		}
	}
	two := int32(2)
	if _, err := c.Admin().UpdateTopic(t.Context(), &v1.UpdateTopicRequest{Name: "orders", Ranges: &two}); err != nil {
		// Which closes the segment.
		t.Fatal(err)
	}

	protected := "topic orders with 3 records is protected: to delete it, " +
		"set deletion_protection = false and run terraform apply first"
	w.wants(w.terraform(failed, "destroy", "-no-color", "-auto-approve"), protected)
	w.wants(w.terraform(failed, "plan", "-no-color", "-replace=malachi_topic.orders"), protected)
	w.configure(fmt.Sprintf(hcl, "", "others", `"default"`, false))
	w.wants(w.plan(failed), protected)

	w.configure(fmt.Sprintf(hcl, "retention_max_age = 0", "orders", `malachi_storage_policy.week.name`, true))
	// Which has not that retention yet.
	w.wants(w.plan(changes), "0 to add, 2 to change", `policy "week" deletes`, "The deletion is held for a day")
	w.apply(fmt.Sprintf(hcl, "", "orders", `"week"`, true))
	w.configure(fmt.Sprintf(hcl, "retention_max_age = 0", "orders", `"week"`, true))
	w.wants(w.plan(changes), `the change of policy "week" deletes`, "of records; this cannot be undone",
		"Topics: orders (")
	keepNothing := "nothing"
	if _, err := c.Admin().CreatePolicy(t.Context(), &v1.CreatePolicyRequest{
		Name: keepNothing, Settings: &v1.PolicySettings{RetentionMaxBytes: &v1.MaxBytes{Bound: &v1.MaxBytes_Max{}}},
	}); err != nil {
		t.Fatal(err)
	}
	w.configure(fmt.Sprintf(hcl, "", "orders", `"nothing"`, true))
	w.wants(w.plan(changes), `policy "nothing" deletes`)
	w.configure(fmt.Sprintf(hcl, "", "orders", `"week"`, false))
	w.terraform(0, "apply", "-auto-approve")
	w.configure(fmt.Sprintf(hcl, "", "orders", `"nothing"`, false))
	w.wants(w.plan(changes), `policy "nothing" deletes`, "The deletion is held for a day")
	w.configure(fmt.Sprintf(hcl, "", "orders", `terraform_data.p.output`, true) +
		"\nresource \"terraform_data\" \"p\" {\n  input = \"nothing\"\n}\n")
	w.wants(w.plan(changes), "the policy of topic orders is known after the apply: data loss was not checked")

	w.apply(fmt.Sprintf(hcl, "", "orders", "malachi_storage_policy.week.name", false))
	w.wants(w.terraform(0, "plan", "-no-color", "-destroy"),
		"topic orders with 3 records will be deleted")
	w.wants(w.terraform(0, "apply", "-no-color", "-auto-approve", "-replace=malachi_topic.orders"),
		"1 added, 0 changed, 1 destroyed", "topic orders with 3 records was deleted")
	w.wants(w.terraform(0, "destroy", "-no-color", "-auto-approve"), "2 destroyed")
}

// A tainted, protected topic gets the advice to untaint it.
func TestReplaceWorksWithoutRefresh(t *testing.T) {
	w, _ := start(t)
	hcl := `
resource "malachi_storage_policy" "p" {
  name = "p"
}
resource "malachi_topic" "orders" {
  name                = "orders"
  deletion_protection = false
}
resource "malachi_group" "g" {
  topic = malachi_topic.orders.name
  group = "g"
  lifecycle {
    replace_triggered_by = [malachi_topic.orders.uid]
  }
}`
	w.apply(hcl)
	w.wants(w.terraform(0, "apply", "-no-color", "-auto-approve", "-replace=malachi_topic.orders"),
		"2 added, 0 changed, 2 destroyed")
	w.plan(nothing)
	w.wants(w.terraform(0, "plan", "-no-color", "-refresh=false", "-replace=malachi_storage_policy.p",
		"-replace=malachi_topic.orders", "-replace=malachi_group.g"), "3 to add, 0 to change, 3 to destroy")
	w.configure(hcl + `
resource "malachi_topic" "b" {
  name = "b"
  provisioner "local-exec" {
    command = "false"
  }
}`)
	w.terraform(failed, "apply", "-no-color", "-auto-approve")
	w.wants(w.plan(failed), "topic b is protected", "if it is tainted, run terraform untaint instead")
	w.terraform(0, "untaint", "malachi_topic.b")
	w.plan(nothing)
}

func TestImportCausesNoChanges(t *testing.T) {
	w, c := start(t, "other")
	hour, off, copies := durationpb.New(time.Hour), &v1.MaxBytes{Bound: &v1.MaxBytes_Off{Off: true}}, int32(1)
	if _, err := c.Admin().CreatePolicy(t.Context(), &v1.CreatePolicyRequest{
		Name:     "day",
		Settings: &v1.PolicySettings{ReplicationFactor: &copies, TieringDelay: hour, RetentionMaxBytes: off},
	}); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Admin().CreateTopic(t.Context(), &v1.CreateTopicRequest{
		Name: "orders", InitialRanges: 4, Policy: "day", Labels: map[string]string{"a": "b"},
	}); err != nil {
		t.Fatal(err)
	}
	if _, err := c.ResetGroup(t.Context(), "orders", "billing", client.GroupReset{}); err != nil {
		t.Fatal(err)
	}
	hcl := `
resource "malachi_storage_policy" "default" {
  name               = "default"
  replication_factor = 1
}
resource "malachi_storage_policy" "day" {
  name                = "day"
  replication_factor  = 1
  tiering_delay       = "60 min"
  retention_max_bytes = "off"
}
resource "malachi_topic" "orders" {
  name                = "orders"
  ranges              = 4
  policy              = malachi_storage_policy.day.name
  labels              = { a = "b" }
  deletion_protection = false
}
resource "malachi_group" "billing" {
  topic = malachi_topic.orders.name
  group = "billing"
}`
	w.configure(`
resource "malachi_storage_policy" "day" {
  name = "day"
}
resource "malachi_topic" "orders" {
  name = "orders"
}
resource "malachi_group" "billing" {
  topic = "orders"
  group = "billing"
}`)
	w.wants(w.plan(failed), `topic "orders" already exists: import it`, `policy "day" already exists: import it`,
		"import it as orders/billing")
	w.configure(hcl)
	for _, kind := range []string{"malachi_topic.orders", "malachi_storage_policy.day"} {
		w.wants(w.terraform(failed, "import", "-no-color", kind, ""), `Error: import "": want a name`)
	}
	w.apply(hcl + `
import {
  to = malachi_storage_policy.default
  id = "default"
}
import {
  to = malachi_storage_policy.day
  id = "day"
}
import {
  to = malachi_topic.orders
  id = "orders"
}
import {
  to = malachi_group.billing
  id = "orders/billing"
}`)
	w.configure("")
	w.wants(w.terraform(0, "apply", "-no-color", "-auto-approve"), "4 destroyed",
		`policy "default" always exists: it is removed from the state`)
	if _, err := c.Admin().DescribePolicy(t.Context(), &v1.DescribePolicyRequest{}); err != nil {
		t.Error(err)
	}
}

func TestGroupIsCreatedResetAndRecreated(t *testing.T) {
	w, c := start(t, "orders")
	if err := c.Produce(t.Context(), "orders", client.Record{Value: []byte("x")}); err != nil {
		t.Fatal(err)
	}
	hcl := "resource \"malachi_group\" \"g\" {\n  topic = \"orders\"\n  group = \"billing\"\n  start = %q\n}\n"
	lag := func(want uint64) {
		t.Helper()
		if g, err := c.Groups().DescribeGroup(t.Context(),
			&v1.DescribeGroupRequest{Topic: "orders", Group: "billing"}); err != nil || g.GetLag() != want {
			t.Errorf("it has %d records to read, %v; want %d", g.GetLag(), err, want)
		}
	}
	w.apply(fmt.Sprintf(hcl, "latest"))
	lag(0)
	w.wants(w.apply(fmt.Sprintf(hcl, "earliest")),
		"group billing of topic orders will be reset to earliest, with a lag of 1 records", "0 added, 1 changed")
	lag(1)
	if _, err := c.Groups().DeleteGroup(t.Context(), &v1.DeleteGroupRequest{
		Topic: "orders", Group: "billing",
	}); err != nil {
		t.Fatal(err)
	}
	w.wants(w.apply(fmt.Sprintf(hcl, "earliest")), "1 added")
	w.configure(fmt.Sprintf(hcl, "latest"))
	joined, err := c.Groups().Poll(t.Context(), &v1.PollRequest{Topic: "orders", Group: "billing"})
	if err != nil {
		t.Fatal(err)
	}
	w.wants(w.terraform(failed, "apply", "-no-color", "-auto-approve"),
		"the group has members: stop them first, or force it: malachi group reset and group delete have "+
			"--force for that")
	if _, err := c.Groups().Leave(t.Context(), &v1.LeaveRequest{
		Topic: "orders", Group: "billing", Member: joined.GetMember(),
	}); err != nil {
		t.Fatal(err)
	}
	w.wants(w.terraform(0, "destroy", "-no-color", "-auto-approve"), "1 destroyed")
}

func TestPlanReportsInvalidAttributes(t *testing.T) {
	w, _ := start(t)
	w.configure(`
resource "malachi_topic" "a" {
  name   = "a b"
  ranges = 3
  labels = { x = null }
}
resource "malachi_topic" "b" {
  name   = "b"
  policy = ""
}
resource "malachi_group" "a" {
  topic = "x"
  group = "a/b"
  start = "yesteday"
}
resource "malachi_storage_policy" "a" {
  name               = "a"
  retention_max_age  = "7"
  segment_max_bytes  = "1,5GB"
  replication_factor = -1
}`)
	w.wants(w.plan(failed),
		`Error: topic name "a b", character 2: a topic name has 1 to 249 characters`,
		`Error: labels: "x" is null: remove it`, "Error: 3 ranges: want a power of two, 1 to 2048",
		"Error: the policy name is empty", `Error: group name "a/b", character 2`,
		`Error: start "yesteday": want a time`, `Error: retention_max_age "7": want a duration with its unit`,
		`Error: segment_max_bytes "1,5GB": want a size`,
		`Error: replication_factor "-1": want a non-negative number`)
	w.configure(`
resource "malachi_storage_policy" "a" {
  name               = "a"
  retention_max_age  = "7m"
  replication_factor = 9
  spread_by          = "off"
  min_domains        = 2
}
resource "malachi_storage_policy" "b" {
  name               = "b"
  replication_factor = 3
}`)
	w.wants(w.plan(failed),
		"Error: retention_max_age 7m0s: shorter than segment_max_age 1h0m0s",
		"Error: replication_factor 9: want 1 to 7",
		"Error: min_domains 2: spread_by names no attribute", "the policy needs 2 active brokers")
	w.configure("resource \"malachi_topic\" \"a\" {\n  name   = \"a\"\n  policy = \"nope\"\n}")
	w.wants(w.plan(changes), `Warning: policy "nope" does not exist yet: create it, or reference it`)
	w.wants(w.terraform(failed, "apply", "-no-color", "-auto-approve"), "policy nope: policy not found: create it")
	out := w.apply(`
resource "terraform_data" "age" {
  input = "7d"
}
resource "malachi_storage_policy" "week" {
  name              = "week"
  retention_max_age = terraform_data.age.output
}
resource "malachi_topic" "a" {
  name   = "a"
  policy = malachi_storage_policy.week.name
}`)
	if strings.Contains(out, "does not exist yet") {
		t.Errorf("a policy that is planned is missed:\n%s", out)
	}
}

func TestPlanWithoutBrokerWarns(t *testing.T) {
	if testing.Short() {
		t.Skip("it takes seconds")
	}
	gone := httptest.NewServer(nil)
	gone.Close()
	w := newWorkspace(t, gone.URL)
	w.configure(`
resource "malachi_storage_policy" "week" {
  name = "week"
}
resource "malachi_topic" "orders" {
  name   = "orders"
  policy = malachi_storage_policy.week.name
}
resource "malachi_group" "billing" {
  topic = malachi_topic.orders.name
  group = "billing"
}`)
	none := "no broker responds at " + gone.URL
	w.wants(w.plan(changes), "3 to add", "Warning: planned without a broker: "+none, "data loss were not checked")
	w.wants(w.terraform(failed, "apply", "-no-color", "-auto-approve"), "Error: "+none)
	w.configure("data \"malachi_cluster\" \"c\" {}\n")
	w.wants(w.plan(failed), "Error: "+none)
	page := httptest.NewServer(http.HandlerFunc(func(out http.ResponseWriter, _ *http.Request) {
		out.Header().Set("Content-Type", "text/html")
	}))
	defer page.Close()
	w.configure("provider \"malachi\" {\n  server = \"" + page.URL + "\"\n}\ndata \"malachi_cluster\" \"c\" {}\n")
	if out := w.plan(failed); !strings.Contains(out, "is there a Malachi broker at "+page.URL) ||
		strings.Contains(out, "outcome is unknown") {
		t.Errorf("of a page that is no broker:\n%s", out)
	}
	w.configure("provider \"malachi\" {\n  server = \"ftp://x\"\n  tls_ca = \"/nowhere.pem\"\n}\n" +
		"data \"malachi_cluster\" \"c\" {}\n")
	w.wants(w.plan(failed), "CA file /nowhere.pem")
	w.configure("provider \"malachi\" {\n  server = \"ftp://x\"\n}\ndata \"malachi_cluster\" \"c\" {}\n")
	w.wants(w.plan(failed), `Error: server "ftp://x": want http://host:port`)
}

// oldCluster is one feature level below the floor.
type oldCluster struct {
	malachiv1connect.UnimplementedAdminServiceHandler
}

func (oldCluster) GetClusterStatus(context.Context, *v1.GetClusterStatusRequest) (*v1.GetClusterStatusResponse, error) {
	return &v1.GetClusterStatusResponse{Level: int32(storage.FloorLevel - 1)}, nil
}

func TestPlanRefusesAnOldCluster(t *testing.T) {
	web := httptest.NewServer(rpc.Handler(rpc.Services{Admin: oldCluster{}}, rpc.Deps{
		Logger: slog.New(slog.DiscardHandler),
	}))
	defer web.Close()
	w := newWorkspace(t, web.URL)
	for _, resource := range []string{"malachi_topic", "malachi_storage_policy", "malachi_user"} {
		w.configure(fmt.Sprintf("resource %q \"a\" {\n  name = \"a\"\n}\n", resource))
		w.wants(w.plan(failed), "Error: the cluster is too old for this client")
	}
}

func TestDataSourcesMirrorAPI(t *testing.T) {
	w, _ := start(t, "orders", "other")
	out := w.apply(`
data "malachi_topics" "all" {}
data "malachi_topics" "some" {
  prefix = "ord"
}
data "malachi_storage_policies" "all" {}
data "malachi_brokers" "all" {}
data "malachi_cluster" "this" {}
output "topics" {
  value = [for t in data.malachi_topics.all.topics : "${t.name}-${t.policy}-${t.active_ranges}"]
}
output "some" {
  value = data.malachi_topics.some.topics[*].name
}
output "policy" {
  value = { for p in data.malachi_storage_policies.all.policies : p.name => [p.effective.replication_factor, p.settings.segment_max_age, p.effective.segment_max_age, p.origins.acks] }
}
output "broker" {
  value = [for b in data.malachi_brokers.all.brokers : "${b.state}-${b.alive}" if b.disk_free_bytes > 0 && b.addresses.api != ""]
}
output "cluster" {
  value = "${length(data.malachi_cluster.this.cluster_id)}-${data.malachi_cluster.this.vnodes}"
}`)
	w.wants(out, `topics = [ "orders-default-1", "other-default-1", ]`, `some = tolist([ "orders", ])`,
		`"default" = [ 1, tostring(null), "1h", "built in", ]`, `broker = [ "serving-true", ]`, `-4"`)
}
