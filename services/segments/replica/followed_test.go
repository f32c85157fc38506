package replica

import (
	"fmt"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// followWithSlowFile makes broker 2 cache a segment, and keeps its file from growing until the
// returned function is called.
func followWithSlowFile(c *cluster, seg *metadata.Segment) (resume func()) {
	follower, back := c.brokers[1], make(chan struct{})
	follower.ReadFollowed(seg, 0, 0, 1)
	follower.late.Store(&back)
	return func() {
		follower.late.Store(nil)
		close(back)
	}
}

func (s *Service) countFollowedBytes() int64 {
	s.followed.mu.Lock()
	defer s.followed.mu.Unlock()
	return s.followed.bytes
}

func TestFollowerServesOnlyCommittedBatchesFromMemory(t *testing.T) {
	inv.Covers(t, "INV-C8")
	c := newCluster(t, 3, Config{})
	seg, follower := c.open(3, 1, 2, 3), c.brokers[1]
	defer followWithSlowFile(c, seg)()
	c.must(c.brokers[0], seg, "committed")
	c.brokers[2].gate.Lock()
	defer c.brokers[2].gate.Unlock()
	c.send(c.brokers[0], seg, "uncommitted")
	testwait.Until(t, "the follower has both records", func() bool {
		end, _ := follower.FindFollowedEnd(seg, 0)
		return end == 2
	})
	if got := follower.ReadFollowed(seg, 0, 1, 1<<20); len(got) != 1 || got[0].Header.Base != 0 {
		t.Errorf("got %d batches, want only the committed one", len(got))
	}
	other := *seg
	other.CreateTime++
	if got := follower.ReadFollowed(&other, 0, 1, 1<<20); len(got) != 0 {
		t.Errorf("got %d batches for another segment with the same ID, want none", len(got))
	}
}

func TestFollowedBatchesLeaveMemory(t *testing.T) {
	const limit = 1000
	c := newCluster(t, 3, Config{MaxFollowed: limit})
	seg, follower := c.open(3, 1, 2, 3), c.brokers[1]
	resume := followWithSlowFile(c, seg)
	for i := range 50 {
		c.must(c.brokers[0], seg, fmt.Sprint(i))
		if cached := follower.countFollowedBytes(); cached > limit || (i == 0 && cached == 0) {
			t.Fatalf("after %d batches, %d bytes are cached, want some, but at most %d", i+1, cached, limit)
		}
	}
	for from := range storage.Offset(50) {
		for i, b := range follower.ReadFollowed(seg, from, 50, 1<<20) {
			if b.Header.Base != from+storage.Offset(i) {
				t.Fatalf("from %d, batch %d has the offset %d", from, i, b.Header.Base)
			}
		}
	}
	resume()
	testwait.Until(t, "the written batches have left", func() bool { return follower.countFollowedBytes() == 0 })
	for i := range 2 {
		follower.trimFollowed(time.Now().Add(time.Duration(i+1) * followedExpiry))
	}
	c.must(c.brokers[0], seg, "unread")
	if follower.countFollowedBytes() > 0 {
		t.Error("a segment that nobody reads is still cached")
	}
}
