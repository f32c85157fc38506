package provider

import (
	"context"
	"log/slog"
	"net/http/httptest"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/api/rpc"
)

// startTiered runs a broker with a bucket.
func startTiered(t *testing.T) (*workspace, *client.Client) {
	t.Helper()
	if testing.Short() {
		t.Skip("it takes seconds")
	}
	bucket := t.TempDir()
	brokers := testcluster.New(t, 1)
	brokers.Brokers[0].Bucket = "dir:" + bucket
	brokers.Start()
	return newWorkspace(t, brokers.Brokers[0].URL()), brokers.Client()
}

func produceOrders(t *testing.T, c *client.Client, n int) {
	t.Helper()
	if err := c.Produce(t.Context(), "orders", make([]client.Record, n)...); err != nil {
		t.Fatal(err)
	}
}

func TestApplyWarnsOfADeletionWithoutAFlush(t *testing.T) {
	w, c := startTiered(t)
	w.apply(ordersWithOverrides("null", false))
	produceOrders(t, c, 3)
	testcluster.Call(t, c.Admin().SetTieringPaused, &v1.SetTieringPausedRequest{Paused: true})
	w.wants(w.apply(""), "topic orders with 3 records was deleted, but not flushed, because tiering is paused",
		"The brokers keep uploading it until 2", "can be undone until 2", "`malachi topic undelete orders`")
}

func TestDeletingAnEmptyTopicWithoutTieringIsSilent(t *testing.T) {
	w, _ := start(t)
	w.apply(ordersWithOverrides("null", false))
	w.wantNoWarning(w.apply(""))
}

const billing = `
resource "malachi_group" "billing" {
  topic = malachi_topic.orders.name
  group = "billing"
  start = "latest"
}`

// findReset returns the position of the command that restores the group billing.
func findReset(t *testing.T, out string) string {
	t.Helper()
	matches := regexp.MustCompile(`group reset orders billing --to (\S+)`).FindAllStringSubmatch(out, -1)
	if len(matches) != 1 {
		t.Fatalf("got the commands %q, want one in:\n%s", matches, out)
	}
	return matches[0][1]
}

func undeleteOrders(t *testing.T, c *client.Client) {
	t.Helper()
	testwait.NoError(t, "the undelete", func() error { // it is refused during the drain
		_, err := c.Admin().UndeleteTopic(t.Context(), &v1.UndeleteTopicRequest{Name: "orders"})
		return err
	})
	testcluster.Call(t, c.Admin().AdoptTopic, &v1.AdoptTopicRequest{Topic: "orders"})
}

func resetBilling(t *testing.T, c *client.Client, cursor string) {
	t.Helper()
	testcluster.Call(t, c.Groups().ResetGroup, &v1.ResetGroupRequest{
		Topic: "orders", Group: "billing", To: &v1.ResetGroupRequest_Cursor{Cursor: cursor},
	})
}

func wantLag(t *testing.T, c *client.Client, want uint64) {
	t.Helper()
	found := testcluster.Call(t, c.Groups().DescribeGroup, &v1.DescribeGroupRequest{Topic: "orders", Group: "billing"})
	if found.GetLag() != want {
		t.Errorf("got a lag of %d, want %d", found.GetLag(), want)
	}
}

func TestWarningOrUndeleteRestoresADeletedGroup(t *testing.T) {
	w, c := startTiered(t)
	orders := ordersWithOverrides("null", false)
	w.apply(orders)
	produceOrders(t, c, 3)
	w.apply(orders + billing)
	produceOrders(t, c, 7)

	w.configure(orders + strings.Replace(billing, `group = "billing"`, `group = "renamed"`, 1))
	w.wants(w.plan(changes), "group billing of topic orders will be deleted with its position")
	w.configure(orders)
	planned := findReset(t, w.terraform(0, "plan", "-no-color", "-out=saved"))
	applied := findReset(t, w.terraform(0, "apply", "-no-color", "saved"))
	if planned != applied {
		t.Errorf("got the cursor %s in the plan, want %s as in the apply", planned, applied)
	}
	resetBilling(t, c, applied)
	wantLag(t, c, 7)

	w.configure(orders + billing)
	w.terraform(0, "import", "malachi_group.billing", "orders/billing")
	w.terraform(0, "plan", "-destroy", "-out=saved")
	w.terraform(0, "apply", "-no-color", "saved")
	undeleteOrders(t, c)
	wantLag(t, c, 7)
	w.terraform(0, "import", "malachi_topic.orders", "orders")
	w.terraform(0, "import", "malachi_group.billing", "orders/billing")
	w.apply(orders + billing)
	wantLag(t, c, 7)
}

func TestUndeleteRestoresADestroyedKafkaGroup(t *testing.T) {
	w, c := startTiered(t)
	w.apply(ordersWithRanges("null\n  kafka_partitions = 1\n  deletion_protection = false") + billing)
	produceOrders(t, c, 10)
	testcluster.Call(t, c.Groups().DeleteGroup, &v1.DeleteGroupRequest{Topic: "orders", Group: "billing"})
	resetBilling(t, c, "0@3")
	w.wants(w.terraform(0, "plan", "-no-color", "-destroy", "-out=saved"), "group reset orders billing --to 0@3")
	w.terraform(0, "apply", "-no-color", "saved")
	undeleteOrders(t, c)
	wantLag(t, c, 7)
}

func TestPlanRefusesToDeleteErasuresThatATableNeeds(t *testing.T) {
	w, c := startTiered(t)
	w.apply(ordersWithRanges("1\n  deletion_protection = false"))
	testcluster.Call(t, c.Groups().ResetGroup, &v1.ResetGroupRequest{
		Topic: "orders", Group: "iceberg-1",
		To: &v1.ResetGroupRequest_Start{Start: &v1.StartPosition{At: &v1.StartPosition_Earliest{Earliest: true}}},
	})
	testcluster.Call(t, c.Compaction().EraseKey, &v1.EraseKeyRequest{
		Topic: "orders", Key: &v1.Payload{Form: &v1.Payload_Text{Text: "ann"}},
	})
	w.wants(w.terraform(failed, "plan", "-no-color", "-destroy"), "iceberg-1", `accept = ["unread-erasures"]`)
	w.apply(ordersWithRanges("1\n  deletion_protection = false\n  accept = [\"unread-erasures\"]"))
	w.terraform(0, "destroy", "-auto-approve")
}

func TestPlanWarnsOfTakingTheNameOfADeletedTopic(t *testing.T) {
	w, c := startTiered(t)
	const policy = "resource \"malachi_storage_policy\" \"week\" {\n  name = \"week\"\n}\n"
	const taken = "a new topic orders takes the name of a deleted topic that can be undeleted until 2"
	orders := policy + ordersWithRanges("1\n  policy = malachi_storage_policy.week.name\n  deletion_protection = false")
	w.wantNoWarning(w.apply(orders))
	produceOrders(t, c, 3)
	w.terraform(0, "destroy", "-auto-approve")
	w.wants(w.plan(changes), taken)

	w.terraform(0, "apply", "-auto-approve", "-target=malachi_storage_policy.week")
	w.wantNoWarning(w.apply(strings.Replace(orders, `name = "orders"`, `name = "renamed"`, 1)))
	w.configure(orders)
	w.wants(w.plan(changes), taken)

	w.terraform(0, "state", "rm", "malachi_topic.orders")
	undeleteOrders(t, c)
	w.terraform(0, "import", "malachi_topic.orders", "orders")
	w.wantNoWarning(w.plan(nothing))
}

// deletions is a broker without topics, which refuses to list the deleted ones.
type deletions struct {
	malachiv1connect.UnimplementedAdminServiceHandler
	calls atomic.Int32
}

func (*deletions) DescribeTopic(context.Context, *v1.DescribeTopicRequest) (*v1.DescribeTopicResponse, error) {
	return nil, rpc.Fail(v1.Reason_TOPIC_NOT_FOUND, nil, "not found")
}

func (d *deletions) ListDeletedTopics(
	context.Context, *v1.ListDeletedTopicsRequest,
) (*v1.ListDeletedTopicsResponse, error) {
	d.calls.Add(1)
	return nil, rpc.Fail(v1.Reason_PERMISSION_DENIED, nil, "needs view")
}

func TestPlanListsDeletedTopicsOnceAndIgnoresARefusal(t *testing.T) {
	broker := &deletions{}
	web := httptest.NewServer(rpc.Handler(rpc.Services{Admin: broker}, rpc.Deps{Logger: slog.New(slog.DiscardHandler)}))
	t.Cleanup(web.Close)
	w := newWorkspace(t, web.URL)
	w.configure("resource \"malachi_topic\" \"t\" {\n  count = 5\n  name = \"t${count.index}\"\n}\n")
	w.wantNoWarning(w.plan(changes))
	if got := broker.calls.Load(); got != 1 {
		t.Errorf("got %d calls, want 1", got)
	}
}
