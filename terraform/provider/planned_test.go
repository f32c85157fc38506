package provider

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/partition"
)

// These tests check that an apply destroys or shrinks nothing that its plan did not show.

func ordersWithRanges(ranges any) string {
	return fmt.Sprintf("resource \"malachi_topic\" \"orders\" {\n  name = \"orders\"\n  ranges = %v\n}\n", ranges)
}

func describeOrders(t *testing.T, c *client.Client) *v1.DescribeTopicResponse {
	t.Helper()
	found, err := c.Admin().DescribeTopic(t.Context(), &v1.DescribeTopicRequest{Name: "orders"})
	if err != nil {
		t.Fatal(err)
	}
	return found
}

func updateOrders(t *testing.T, c *client.Client, call *v1.UpdateTopicRequest) {
	t.Helper()
	call.Name = "orders"
	if _, err := c.Admin().UpdateTopic(t.Context(), call); err != nil {
		t.Fatal(err)
	}
}

// wantDepths checks the sorted depths of the active ranges. Depth d means 2^-d of the keys.
func wantDepths(t *testing.T, c *client.Client, want ...uint32) {
	t.Helper()
	var got []uint32
	for _, r := range describeOrders(t, c).GetRanges() {
		if r.GetState() == v1.Range_ACTIVE {
			got = append(got, r.GetSlice().GetDepth())
		}
	}
	slices.Sort(got)
	if !slices.Equal(got, want) {
		t.Errorf("the ranges have the depths %v, want %v", got, want)
	}
}

func TestOnlyLoweringRangesMerges(t *testing.T) {
	w, c := start(t)
	w.apply(ordersWithRanges(2))
	w.configure(ordersWithRanges(4))
	w.terraform(0, "plan", "-out=saved")
	hot := describeOrders(t, c).GetRanges()[0]
	for range 3 {
		split, err := c.Admin().SplitRange(t.Context(), &v1.SplitRangeRequest{Topic: "orders", Range: hot.GetId()})
		if err != nil {
			t.Fatal(err)
		}
		hot = split.GetRanges()[0]
	}
	w.terraform(0, "apply", "saved")
	wantDepths(t, c, 1, 2, 3, 4, 4)

	if out := w.apply(ordersWithRanges(8)); strings.Contains(out, "Warning") {
		t.Errorf("a warning for a higher minimum:\n%s", out)
	}
	wantDepths(t, c, 2, 3, 3, 3, 3, 3, 4, 4)

	updateOrders(t, c, &v1.UpdateTopicRequest{Ranges: new(int32(16))})
	w.configure(ordersWithRanges(2))
	w.wants(w.terraform(0, "plan", "-no-color", "-out=saved"), "the 16 ranges of topic orders will be merged into 2")
	w.terraform(0, "apply", "saved")
	wantDepths(t, c, 1, 1)
}

func TestPartitionsGrowAndConvert(t *testing.T) {
	w, c := start(t)
	orders := func(ranges, partitions any) string {
		return ordersWithRanges(fmt.Sprintf("%v\n  kafka_partitions = %v", ranges, partitions))
	}
	w.apply(orders("null", 2))
	w.apply(orders("null", 3))
	w.apply(orders("null", "null"))
	wantDepths(t, c, 1, 2, 2)
	w.configure(orders("null", 2))
	w.wants(w.plan(1), "cannot be reduced")
	w.wants(w.apply(orders(4, 0)), "would become elastic")
	wantDepths(t, c, 2, 2, 2, 2)
	w.apply(orders("null", 1))
	w.plan(0)
	wantDepths(t, c, 0)
}

func TestNamingTheDefaultPartitionerKeepsIt(t *testing.T) {
	w, c := start(t)
	const partitioned = "null\n  kafka_partitions = 2"
	w.apply(ordersWithRanges(partitioned))
	w.apply(ordersWithRanges(partitioned + "\n  partitioner = \"xxhash\""))
	var likeJava []client.Record
	for i := range 40 {
		key := fmt.Append(nil, i)
		home := partition.Topic{Count: 2, Partitioner: partition.Murmur2}.HomeOf(key)
		likeJava = append(likeJava, client.Record{Key: key, ToPartition: &home})
	}
	for _, records := range [][]client.Record{likeJava, {{Key: []byte("native")}}} {
		if err := c.Produce(t.Context(), "orders", records...); err != nil {
			t.Fatal(err)
		}
	}
	w.plan(0)
}

func TestPartitionerIsChangedOnlyWithConsent(t *testing.T) {
	w, c := start(t)
	orders := func(name string) string {
		return ordersWithRanges(fmt.Sprintf("null\n  kafka_partitions = 2\n  partitioner = %q", name))
	}
	w.apply(orders("murmur2"))
	if err := c.Produce(t.Context(), "orders", client.Record{Key: []byte("a")}); err != nil {
		t.Fatal(err)
	}
	w.configure(orders("xxhash"))
	w.wants(w.plan(failed), "while their keys move", `accept = ["moved-keys"]`)
	accepting := func(word string) string {
		accept := fmt.Sprintf("  accept = [%q]\n", word)
		return strings.Replace(orders("xxhash"), "  partitioner", accept+"  partitioner", 1)
	}
	w.configure(accepting("all"))
	w.wants(w.plan(failed), "want one of moved-keys")
	w.wants(w.apply(accepting("moved-keys")), "while their keys move")
	w.plan(0)
	w.configure(orders("java"))
	w.wants(w.plan(1), "unknown partitioner")
}

func TestImportMergesNoRanges(t *testing.T) {
	w, c := start(t, "orders")
	const block = "import {\n  to = malachi_topic.orders\n  id = \"orders\"\n}\n"
	for _, imported := range []func() string{
		func() string { return block },
		func() string {
			w.terraform(0, "state", "rm", "malachi_topic.orders")
			w.terraform(0, "import", "malachi_topic.orders", "orders")
			return ""
		},
		func() string {
			w.terraform(0, "state", "rm", "malachi_topic.orders")
			w.apply(block + ordersWithRanges("null"))
			return ""
		},
	} {
		updateOrders(t, c, &v1.UpdateTopicRequest{Ranges: new(int32(4))})
		w.wants(w.apply(imported()+ordersWithRanges(2)), "topic orders keeps its 4 ranges")
		wantDepths(t, c, 2, 2, 2, 2)
	}
	w.wants(w.apply(ordersWithRanges(1)), "the 4 ranges of topic orders will be merged into 1")
	wantDepths(t, c, 0)
}

func TestPlanWarnsOfValuesKnownAfterApply(t *testing.T) {
	w, _ := start(t)
	const group = "resource \"malachi_group\" \"g\" {\n  topic = malachi_topic.orders.name\n  group = \"g\"\n" +
		"  start = %s\n}\n"
	w.apply(ordersWithRanges(2) + fmt.Sprintf(group, `"earliest"`))
	w.configure(ordersWithRanges("terraform_data.later.output[0]") +
		fmt.Sprintf(group, "terraform_data.later.output[1]") +
		"resource \"terraform_data\" \"later\" {\n  input = [1, \"latest\"]\n}\n")
	w.wants(w.plan(changes), "a value below 2 merges ranges", `a value other than "earliest" resets the group`)
}

func TestSavedPlanKeepsLaterChanges(t *testing.T) {
	w, c := start(t)
	const hcl = `
resource "malachi_storage_policy" "p" {
  name              = "p"
  retention_max_age = "7d"
  max_ranges        = %d
}
resource "malachi_topic" "orders" {
  name                = "orders"
  labels              = %s
  deletion_protection = false
}`
	w.apply(fmt.Sprintf(hcl, 4, `{ same = "1", changed = "1", removed = "1" }`))
	w.configure(fmt.Sprintf(hcl, 8, `{ same = "1", changed = "2", added = "2" }`))
	w.terraform(0, "plan", "-out=saved")
	updateOrders(t, c, &v1.UpdateTopicRequest{
		DeletionProtection: new(true),
		Labels: &v1.LabelSet{
			Labels: map[string]string{"same": "3", "changed": "1", "removed": "1", "later": "3"},
		},
	})
	const month = 30 * 24 * time.Hour
	if _, err := c.Admin().UpdatePolicy(t.Context(), &v1.UpdatePolicyRequest{
		Name:     "p",
		Settings: &v1.PolicySettings{RetentionMaxAge: &v1.MaxAge{Bound: &v1.MaxAge_Max{Max: durationpb.New(month)}}},
	}); err != nil {
		t.Fatal(err)
	}
	w.terraform(0, "apply", "saved")
	if got := describeOrders(t, c).GetTopic(); !got.GetDeletionProtection() ||
		!maps.Equal(got.GetLabels(), map[string]string{"same": "3", "changed": "2", "added": "2", "later": "3"}) {
		t.Errorf("topic: %v", got)
	}
	found, err := c.Admin().DescribePolicy(t.Context(), &v1.DescribePolicyRequest{Name: "p"})
	if got := found.GetPolicy().GetSettings(); got.GetMaxRanges() != 8 ||
		got.GetRetentionMaxAge().GetMax().AsDuration() != month {
		t.Errorf("policy: %v, %v", got, err)
	}
	w.wants(w.terraform(0, "plan", "-no-color", "-out=saved"), `- "later" = "3"`, `-> "7d"`)

	updateOrders(t, c, &v1.UpdateTopicRequest{DeletionProtection: new(false)})
	if _, err := c.Admin().DeleteTopic(t.Context(), &v1.DeleteTopicRequest{Name: "orders"}); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Admin().CreateTopic(t.Context(), &v1.CreateTopicRequest{
		Name: "orders", DeletionProtection: true,
	}); err != nil {
		t.Fatal(err)
	}
	w.wants(w.terraform(failed, "apply", "-no-color", "saved"), "topic orders was deleted and created again")
	if !describeOrders(t, c).GetTopic().GetDeletionProtection() {
		t.Error("the plan of a deleted topic changed its successor")
	}
}

func TestPlanWarnsOfChangesThatDeleteTogether(t *testing.T) {
	inv.Covers(t, "INV-F1")
	w, _ := start(t)
	const hcl = `
import {
  to = malachi_storage_policy.default
  id = "default"
}
resource "malachi_storage_policy" "default" {
  name               = "default"
  replication_factor = 1
  retention_max_age  = %s
}
resource "malachi_storage_policy" "events" {
  name              = "events"
  retention_max_age = %s
}
resource "malachi_storage_policy" "heir" {
  name = "heir"
}
resource "malachi_topic" "ledger" {
  name                = "ledger"
  policy              = malachi_storage_policy.%s.name
  deletion_protection = %t
}`
	const named = "Topic ledger keeps records for 7d, instead of all records."
	w.apply(fmt.Sprintf(hcl, "null", `"off"`, "events", true))
	w.configure(fmt.Sprintf(hcl, `"7d"`, `"off"`, "events", true))
	if out := w.plan(changes); strings.Contains(out, "Warning") {
		t.Errorf("a warning for a change that affects no topic:\n%s", out)
	}
	w.configure(fmt.Sprintf(hcl, `"7d"`, `"off"`, "heir", true))
	w.wants(w.plan(changes), "with the plan's other changes", named)
	w.configure(fmt.Sprintf(hcl, `"7d"`, "null", "events", true))
	w.wants(w.plan(changes), "with the plan's other changes", named)
	w.wants(w.apply(fmt.Sprintf(hcl, `"7d"`, "null", "events", true)), "The deletion is held for a day")
	w.configure(fmt.Sprintf(hcl, `"7d"`, "null", "events", false))
	if out := w.plan(changes); strings.Contains(out, named) {
		t.Errorf("a warning for removing the protection, which does not end the hold:\n%s", out)
	}
}
