package provider

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/client/clienttest"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

const original = `
resource "malachi_storage_policy" "week" {
  name              = "week"
  retention_max_age = "7d"
}
resource "malachi_topic" "payments" {
  name             = "payments"
  kafka_partitions = 6
  partitioner      = "crc32"
  policy           = malachi_storage_policy.week.name
  overrides        = { "cleanup.policy" = "compact" }
}
resource "malachi_topic" "undecided" {
  name             = "undecided"
  kafka_partitions = 3
}
resource "malachi_topic" "orders" {
  name                = "orders"
  ranges              = 512
  labels              = { team = "shop" }
  deletion_protection = false
}
resource "malachi_group" "billing" {
  topic = malachi_topic.orders.name
  group = "billing"
}
resource "malachi_schema" "orders" {
  subject       = "orders-value"
  schema        = jsonencode({ type = "record", name = "Order", fields = [{ name = "id", type = "long" }] })
  compatibility = "FULL"
}
resource "malachi_user" "shipping" {
  name         = "shipping"
  read         = ["orders"]
  read_rate    = "20MB"
  certificates = ["CN=shipping,O=Acme"]
}
resource "malachi_acl" "groups" {
  principal     = "User:shipping"
  operation     = "READ"
  resource_type = "GROUP"
  pattern_type  = "PREFIXED"
  resource_name = "a|b"
}`

var importIDs = map[string]string{
	"storage_policy.week": "week", "topic.payments": "payments", "topic.undecided": "undecided",
	"topic.orders": "orders", "group.billing": "orders/billing", "schema.orders": "orders-value",
	"user.shipping": "shipping", "acl.groups": "User:shipping|READ|GROUP|PREFIXED|a|b",
}

// generate imports the resources into a new state, and returns the configuration that Terraform
// writes.
func generate(t *testing.T, s *clienttest.Server) string {
	w := newWorkspace(t, s.URL())
	t.Setenv("MALACHI_KEY", s.AdminKey())
	var imports strings.Builder
	for address, id := range importIDs {
		fmt.Fprintf(&imports, "import {\n  to = malachi_%s\n  id = %q\n}\n", address, id)
	}
	w.configure("provider \"malachi\" {}\n" + imports.String())
	w.wants(
		w.terraform(0, "plan", "-no-color", "-generate-config-out=generated.tf"),
		"8 to import, 0 to add, 0 to change",
	)
	text, err := os.ReadFile(filepath.Join(w.folder, "generated.tf"))
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// listSettings returns the topics and the users of a cluster, without what identifies them.
func listSettings(t *testing.T, c *client.Client) (all []proto.Message) {
	for _, topic := range testcluster.Call(t, c.Admin().ListTopics, &v1.ListTopicsRequest{}).GetTopics() {
		topic.Uid, topic.CreateTime, topic.MetaVersion = "", nil, 0
		all = append(all, topic)
	}
	for _, u := range testcluster.Call(t, c.Access().ListUsers, &v1.ListUsersRequest{}).GetUsers() {
		u.Version = 0
		all = append(all, u)
	}
	return all
}

func TestGeneratedConfigurationCreatesEqualResources(t *testing.T) {
	w, first := startEnforcing(t)
	t.Setenv("MALACHI_KEY", first.AdminKey())
	w.apply(original)
	generated := generate(t, first)

	w, second := startEnforcing(t)
	t.Setenv("MALACHI_KEY", second.AdminKey())
	w.configure(generated)
	// A generated configuration has no references, which would give Terraform the order.
	w.terraform(0, "apply", "-auto-approve", "-target=malachi_storage_policy.week", "-target=malachi_topic.orders")
	w.apply(generated)
	got, want := listSettings(t, second.Client(t)), listSettings(t, first.Client(t))
	if len(got) != len(want) {
		t.Fatalf("got %v, want %v", got, want)
	}
	for i := range want {
		if !proto.Equal(got[i], want[i]) {
			t.Errorf("got %v, want %v", got[i], want[i])
		}
	}
	w.wants(wrapped.ReplaceAllString(generated, " "), `retention_max_age = "7d"`, `compatibility = "FULL"`, `"Order"`)
}

func TestImportLeavesOmittedPartitionsUnmanaged(t *testing.T) {
	w, c := start(t)
	testcluster.Call(t, c.Admin().CreateTopic,
		&v1.CreateTopicRequest{Name: "a", KafkaPartitions: 6, Partitioner: "crc32", DeletionProtection: true})
	w.configure(`resource "malachi_topic" "a" { name = "a" }`)
	w.terraform(0, "import", "malachi_topic.a", "a")
	w.plan(nothing)
	testcluster.Call(t, c.Admin().UpdateTopic, &v1.UpdateTopicRequest{Name: "a", KafkaPartitions: new(int32(8))})
	w.plan(nothing)
}

func TestImportCanMakeATopicElastic(t *testing.T) {
	w, c := start(t)
	testcluster.Call(t, c.Admin().CreateTopic, &v1.CreateTopicRequest{Name: "a", KafkaPartitions: 3})
	w.apply(`
import {
  to = malachi_topic.a
  id = "a"
}
resource "malachi_topic" "a" {
  name             = "a"
  kafka_partitions = 0
}`)
	got := testcluster.Call(t, c.Admin().DescribeTopic, &v1.DescribeTopicRequest{Name: "a"}).GetTopic()
	if got.GetKafkaPartitions() != 0 || got.GetActiveRanges() != 2 {
		t.Errorf("got %v, want an elastic topic with 2 ranges", got)
	}
}
