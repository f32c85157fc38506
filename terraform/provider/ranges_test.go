package provider

import (
	"fmt"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

func TestRaisingRangesKeepsAutomaticallySplitOnes(t *testing.T) {
	inv.Covers(t, "INV-Q9")
	if testing.Short() {
		t.Skip("it takes seconds")
	}
	brokers := testcluster.New(t, 1)
	brokers.Brokers[0].SplitAfter = 300 * time.Millisecond
	brokers.Start()
	w, c := newWorkspace(t, brokers.Brokers[0].URL()), brokers.Client()
	testcluster.Call(t, c.Admin().UpdatePolicy, &v1.UpdatePolicyRequest{Settings: &v1.PolicySettings{
		SplitBytesPerSecond: &v1.MaxBytes{Bound: &v1.MaxBytes_Max{}}, MaxRanges: new(int32(4)),
	}})
	w.apply(ordersWithRanges(1))
	testwait.Until(t, "the topic has split", func() bool {
		for key := range 100 {
			if err := c.Produce(t.Context(), "orders", client.Record{Key: fmt.Append(nil, key)}); err != nil {
				t.Fatal(err)
			}
		}
		return describeOrders(t, c).GetTopic().GetActiveRanges() == 4
	})
	w.apply(ordersWithRanges(4))
	if got := describeOrders(t, c).GetTopic().GetMinRanges(); got != 4 {
		t.Errorf("automatic merges stop at %d ranges, want 4", got)
	}
}
