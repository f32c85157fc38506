package replica

import (
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

// A follower that was partitioned during a rollback has no metadata that shows the reuse of an ID.
func TestReplicaOfALostSegmentConfirmsNothingForItsSuccessor(t *testing.T) {
	inv.Covers(t, "INV-N1")
	for _, isUnary := range []bool{false, true} {
		c := newCluster(t, 3, Config{})
		c.brokers[1].noStream.Store(isUnary)
		seg := c.open(2, 1, 2)
		c.must(c.brokers[0], seg, "old")

		seg.Replicas = []storage.BrokerID{3, 2}
		reused := wire.Open{Header: header(t, time.Unix(1_700_000_060, 0)), Set: seg.Replicas, Quorum: 2, Boot: 1}
		if err := c.brokers[2].Open(t.Context(), reused); err != nil {
			t.Fatal(err)
		}
		result := c.send(c.brokers[2], seg, "new")
		testwait.Until(t, "the follower responds", func() bool {
			c.mu.Lock()
			defer c.mu.Unlock()
			return len(result) > 0 || c.asked[replication.ReasonFenced] > 0
		})
		if len(result) > 0 {
			t.Errorf("a record with one copy has the outcome %+v", <-result)
		}
		if vote, err := c.brokers[1].Fence(t.Context(), id, reused.Header); err == nil {
			t.Errorf("the follower votes in the seal with the end %d", vote.End)
		}
	}
}
