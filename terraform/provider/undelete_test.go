package provider

import (
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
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
