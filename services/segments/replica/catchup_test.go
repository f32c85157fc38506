package replica

import (
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/storage/vfs/faultfs"
)

// openMany opens n segments with the replicas 1, 2 and 3, but only on the given brokers.
func (c *cluster) openMany(n int, on ...*node) (ids []storage.SegmentID) {
	for i := range n {
		h := segment.Header{
			ID:    storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{byte(i + 1)}}},
			Topic: "t",
		}
		raw, err := h.Encode()
		for _, b := range on {
			if err == nil {
				err = b.Open(
					c.t.Context(),
					wire.Open{Header: raw, Set: []storage.BrokerID{1, 2, 3}, Quorum: 2, Boot: 1},
				)
			}
		}
		if err != nil {
			c.t.Fatal(err)
		}
		ids = append(ids, h.ID)
	}
	return ids
}

// appendToEach commits n batches of 20 KB to each segment, and returns their total size.
func (c *cluster) appendToEach(ids []storage.SegmentID, n int) (bytes int64) {
	for _, id := range slices.Repeat(ids, n) {
		raw, done := c.batch(strings.Repeat("x", 20_000)), make(chan error, 1)
		bytes += int64(len(raw))
		err := c.brokers[0].Append(id, raw, func(_ wire.Appended, err error) { done <- err })
		if err == nil {
			err = <-done
		}
		if err != nil {
			c.t.Fatal(err)
		}
	}
	return bytes
}

// awaitCalls waits until b has received n more unary Ship calls, and returns their bytes.
func (c *cluster) awaitCalls(b *node, n int64) (bytes int64) {
	calls, bytes := b.ships.Load(), b.shipBytes.Load()
	testwait.Until(c.t, "the follower is called", func() bool { return b.ships.Load() >= calls+n })
	return b.shipBytes.Load() - bytes
}

func (b *node) bufferedBytes() (n int64) {
	for _, p := range b.listPrimaries() {
		n += p.compactRecent()
	}
	return n
}

func TestOfflineFollowerCostsOnlyProbesAndThenWhatItMissed(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-Z4")
	c := newCluster(t, 3, Config{})
	p, f, g := c.brokers[0], c.brokers[1], c.brokers[2]
	g.noStream.Store(true) // so that every byte is counted
	g.down.Store(true)
	ids := c.openMany(16, g, f, p)
	missing := c.appendToEach(ids, 8)
	testwait.Until(c.t, "nothing is buffered for the follower", func() bool { return p.bufferedBytes() == 0 })
	testwait.Until(c.t, "all segments are behind", func() bool { return len(p.Behind()) == len(ids) })
	if n := len(p.Behind(g.id)); n > 0 {
		t.Errorf("%d segments are behind without the offline follower", n)
	}

	var reads atomic.Int64
	p.disk.Inject(func(op faultfs.Op) error {
		if op.Kind == faultfs.Read && strings.HasPrefix(op.Name, "segments") {
			reads.Add(1)
		}
		return nil
	})
	calls := g.ships.Load()
	for _, id := range ids {
		if err := p.ConfirmQuorum(t.Context(), id); err != nil {
			t.Fatal(err)
		}
	}
	if bytes := c.awaitCalls(g, 1); bytes > 100 || reads.Load() > 0 || g.ships.Load()-calls >= int64(len(ids)) {
		t.Errorf("%d calls, %d bytes and %d reads for an offline follower", g.ships.Load()-calls, bytes, reads.Load())
	}

	g.shipBytes.Store(0)
	g.down.Store(false)
	testwait.Until(c.t, "it has caught up", func() bool { return len(p.Behind()) == 0 && p.Lags()[g.id] == 0 })
	if sent := g.shipBytes.Load(); sent < missing || sent > missing*13/10 {
		t.Errorf("%d bytes were sent, %d were missing", sent, missing)
	}
}

func TestFollowerWithoutTheReplicaGetsNoDataUntilItHasOne(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-Z4")
	c := newCluster(t, 3, Config{OpenGrace: time.Hour})
	p, f, g := c.brokers[0], c.brokers[1], c.brokers[2]
	g.noStream.Store(true)
	ids := c.openMany(4, f, p)
	c.appendToEach(ids, 4)
	testwait.Until(c.t, "all segments are behind", func() bool { return len(p.Behind()) == len(ids) })
	if bytes := c.awaitCalls(g, 1); bytes > 1000 {
		t.Errorf("%d bytes were sent for replicas that do not exist", bytes)
	}
	if _, err := p.Fence(t.Context(), ids[3], nil); err != nil || p.Behind()[ids[3]] {
		t.Errorf("a fenced segment is still behind: %v", err)
	}
	c.openMany(3, g)
	testwait.Until(c.t, "it has caught up", func() bool { return len(p.Behind()) == 0 && p.Lags()[g.id] == 0 })
}

func TestPrimaryRepeatsTheOpensThatAFollowerHasMissed(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, Config{OpenGrace: time.Nanosecond})
	p, f, g := c.brokers[0], c.brokers[1], c.brokers[2]
	c.appendToEach(c.openMany(4, f, p), 4)
	testwait.Until(c.t, "it has caught up", func() bool { return len(p.Behind()) == 0 && p.Lags()[g.id] == 0 })
}

func TestFailedFollowerStaysBehind(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, Config{})
	p, f, g := c.brokers[0], c.brokers[1], c.brokers[2]
	ids := c.openMany(2, g, f, p)
	if _, err := g.Fence(t.Context(), ids[0], nil); err != nil {
		t.Fatal(err)
	}
	c.appendToEach(ids, 1)
	testwait.Until(c.t, "only its segment is behind", func() bool { return p.Behind()[ids[0]] && !p.Behind()[ids[1]] })
}

// The follower that was unreachable has returned, and the primary does not know that yet.
func TestQuorumCheckFallsBackToAnOfflineFollower(t *testing.T) {
	c := newCluster(t, 3, Config{})
	p, f, g := c.brokers[0], c.brokers[1], c.brokers[2]
	ids := c.openMany(1, g, f, p)
	sh := p.shipperTo(g.id)
	f.down.Store(true)
	sh.mu.Lock() // keeps catchUpLoop from correcting it
	defer sh.mu.Unlock()
	sh.offline.Store(true)
	if err := p.ConfirmQuorum(t.Context(), ids[0]); err != nil {
		t.Error(err)
	}
}

func TestBackgroundExtendUsesSmallReads(t *testing.T) {
	c := newCluster(t, 3, Config{})
	p, f, g := c.brokers[0], c.brokers[1], c.brokers[2]
	g.down.Store(true)
	ids := c.openMany(1, g, f, p)
	size := c.appendToEach(ids, 50)
	want, err := f.Fence(t.Context(), ids[0], nil)
	if err == nil {
		_, err = g.Fence(t.Context(), ids[0], nil)
	}
	if err != nil {
		t.Fatal(err)
	}
	first, err := g.Puller(f.id).ReadFenced(t.Context(), ids[0], 0, want.End)
	if err != nil || len(first) == 0 || len(first) > 25 {
		t.Errorf("the first read of %d bytes over an unknown link has %d of 50 batches: %v", size, len(first), err)
	}
	end, digest, err := Background{g.Service}.Extend(t.Context(), ids[0], f.id, want.End)
	if err != nil || end != want.End || digest != want.Digest {
		t.Errorf("extended to %d, %x, %v; want %d, %x", end, digest, err, want.End, want.Digest)
	}
}
