package replica

import (
	"testing"

	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/router"
	"github.com/malachilog/malachi/storage"
)

// expectInZone reads through brokers 2 and 4, in whose zone broker 2 is the follower.
func (c *cluster) expectInZone(when string, seg *metadata.Segment, from storage.Offset, committed storage.End) {
	c.t.Helper()
	for _, b := range []*node{c.brokers[1], c.brokers[3]} {
		got, end, err := router.InZone{Router: b.router}.Read(c.t.Context(), seg, from, 1<<20, nil)
		if err != nil || end != committed || len(got) != int(committed.Next()-from) {
			c.t.Errorf("%s, broker %d read %d batches from %d, with end %d: %v", when, b.id, len(got), from, end, err)
		}
	}
}

func TestFollowerServesOnlyCommittedRecords(t *testing.T) {
	c := newCluster(t, 4, Config{})
	seg := c.open(3, 1, 2, 3)
	c.must(c.brokers[0], seg, "committed")
	c.brokers[2].gate.Lock()
	defer c.brokers[2].gate.Unlock()
	c.send(c.brokers[0], seg, "uncommitted")
	testwait.Until(t, "the follower has written both", func() bool {
		info, err := c.brokers[1].store.Info(id)
		return err == nil && info.Written == 2
	})
	c.expectInZone("without a quorum", seg, 0, 1)
	c.expectInZone("at the end", seg, 1, 1)
}

func TestFaultyFollowerHidesNoRecord(t *testing.T) {
	c := newCluster(t, 4, Config{})
	primary, follower, seg := c.brokers[0], c.brokers[1], c.open(2, 1, 2, 3)
	follower.stop()
	c.must(primary, seg, "0")
	c.start(follower, Config{}, 2)
	c.expectInZone("after a restart", seg, 0, 1)
	if _, err := follower.Fence(t.Context(), id, nil); err != nil {
		t.Fatal(err)
	}
	c.expectInZone("after a fence", seg, 0, 1)
}

func TestUnresponsiveFollowerHidesNoRecord(t *testing.T) {
	c := newCluster(t, 4, Config{})
	seg := c.open(2, 1, 2, 3)
	c.brokers[1].gate.Lock() // it lags for itself, and hangs for broker 4
	defer c.brokers[1].gate.Unlock()
	c.must(c.brokers[0], seg, "0")
	c.expectInZone("while it is cut off", seg, 0, 1)
}
