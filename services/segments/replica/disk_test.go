package replica

import (
	"context"
	"errors"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
	"github.com/malachilog/malachi/storage/vfs/faultfs"
)

func (c *cluster) passes(why replication.Reason) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.asked[why]
}

func TestPrimaryWithBadDiskRequestsFailover(t *testing.T) {
	inv.Covers(t, "INV-S19")
	back := make(chan struct{})
	release := sync.OnceFunc(func() { close(back) })
	for _, fault := range []struct {
		what string
		do   func() error
		why  replication.Reason
	}{
		{"fails", func() error { return errors.New("input/output error") }, replication.ReasonFailed},
		{"hangs", func() error { <-back; return nil }, replication.ReasonNoQuorum},
	} {
		t.Run(fault.what, func(t *testing.T) {
			c := newCluster(t, 3, Config{ProduceDeadline: 100 * time.Millisecond})
			if fault.why == replication.ReasonNoQuorum {
				t.Cleanup(release) // before the cluster ends, which waits for the disk
			}
			p := c.brokers[0]
			seg := c.open(2, 1, 2, 3)
			c.must(p, seg, "first")
			p.disk.Inject(func(op faultfs.Op) error {
				if op.Kind == faultfs.Write && strings.HasPrefix(op.Name, "journal") {
					return fault.do()
				}
				return nil
			})
			c.must(p, seg, "in flight when it happens")
			if primary := p.findPrimary(id); fault.why == replication.ReasonNoQuorum {
				primary.mu.Lock()
				why := primary.findFailoverReason(time.Now().Add(time.Second))
				primary.mu.Unlock()
				if why != fault.why {
					t.Fatalf("after the produce deadline, the reason for a failover is %q, want %q", why, fault.why)
				}
			}
			testwait.Until(c.t, "it asks for a pass", func() bool { return c.passes(fault.why) > 0 })
			if serving, err := p.Ask(t.Context(), id); serving || err != nil {
				t.Errorf("it says that it serves: %v", err)
			}
		})
	}
}

func TestCanceledFenceStillStopsPrimary(t *testing.T) {
	inv.Covers(t, "INV-S18")
	c := newCluster(t, 3, Config{})
	p := c.brokers[0]
	seg := c.open(2, 1, 2, 3)
	c.must(p, seg, "first")
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := p.Fence(ctx, id, nil); !errors.Is(err, context.Canceled) {
		t.Fatal(err)
	}
	if !p.Fenced(id) || len(p.Serving()) > 0 {
		t.Errorf("fenced %v, serving %v", p.Fenced(id), p.Serving())
	}
}

func TestBufferForDeadFollowerIsBounded(t *testing.T) {
	const most = 64 << 10
	c := newCluster(t, 3, Config{MaxKept: most})
	p, g := c.brokers[0], c.brokers[2]
	seg := c.open(2, 1, 2, 3)
	c.must(p, seg, "first")
	g.gate.Lock()
	for range 200 {
		c.must(p, seg, strings.Repeat("x", 1000))
	}
	testwait.Until(c.t, "little is kept, and no message that it came in", func() bool {
		m := p.findPrimary(id)
		m.mu.Lock()
		defer m.mu.Unlock()
		kept := 0
		for _, r := range m.recent {
			kept += len(r.data)
			if !r.own {
				return false
			}
		}
		return kept <= most
	})
	g.gate.Unlock()
	testwait.Until(c.t, "it has caught up", func() bool { return g.end() == 201 })
}

func TestIdlePrimaryDetectsLostQuorum(t *testing.T) {
	inv.Covers(t, "INV-S18")
	c := newCluster(t, 3, Config{})
	p := c.brokers[0]
	seg := c.open(2, 1, 2, 3)
	c.must(p, seg, "first")
	for _, away := range []bool{false, true, false} {
		for _, b := range c.brokers[1:] {
			if away {
				b.gate.Lock()
			}
		}
		serving, err := p.Ask(t.Context(), id)
		for _, b := range c.brokers[1:] {
			if away {
				b.gate.Unlock()
			}
		}
		if serving == away || err != nil {
			t.Errorf("followers away: %v, and it says that it serves: %v, %v", away, serving, err)
		}
	}
}

// Sealing makes the other replicas readable. Until then, readers are told to retry.
func TestPrimaryWithReadErrorRequestsSeal(t *testing.T) {
	inv.Covers(t, "INV-C14")
	for _, from := range []int{-1, 0, 1} {
		c := newCluster(t, 3, Config{MaxLag: 4 << 10})
		p, follower := c.brokers[0], c.brokers[2]
		seg := c.open(2, 1, 2, 3)
		follower.down.Store(true)
		for range 20 {
			c.must(p, seg, strings.Repeat("x", 1000))
		}
		// An offline follower gets only probes, so its catch-up reads the file after the fault.
		testwait.Until(c.t, "the follower is offline", p.shipperTo(follower.id).offline.Load)
		testwait.Until(c.t, "all is in its file", func() bool {
			info, err := p.store.Info(id)
			p.runMaintenance()
			return err == nil && info.Written == 20 && p.findPrimary(id).tailCache.batches == nil
		})
		p.disk.Inject(func(op faultfs.Op) error {
			if op.Kind == faultfs.Read && strings.HasPrefix(op.Name, "segments") {
				return errors.New("input/output error")
			}
			return nil
		})
		if from >= 0 {
			if _, _, err := c.brokers[from].router.Read(t.Context(), seg, 0, 1<<20, nil); !errors.Is(err,
				storage.ErrUnavailable) {
				t.Errorf("read from broker %d: %v", from+1, err)
			}
			if _, err := c.brokers[from].router.OffsetAt(t.Context(), seg, 1); !errors.Is(err, storage.ErrUnavailable) {
				t.Errorf("look for a time from broker %d: %v", from+1, err)
			}
			if c.passes(replication.ReasonFailed) == 0 {
				t.Errorf("read from broker %d: no pass is asked for", from+1)
			}
		}
		follower.down.Store(false)
		testwait.Until(c.t, "a pass is asked for", func() bool { return c.passes(replication.ReasonFailed) > 0 })
	}
}

// A reader that arrives during the fsync of a new segment finds it empty, and
// does not report its primary as gone.
func TestReadWhileSegmentIsOpened(t *testing.T) {
	c := newCluster(t, 1, Config{})
	p := c.brokers[0]
	writing, resume := make(chan struct{}), make(chan struct{})
	block := sync.OnceFunc(func() { close(writing); <-resume })
	p.disk.Inject(func(op faultfs.Op) error {
		if op.Kind == faultfs.Write && strings.HasPrefix(op.Name, "journal") {
			block()
		}
		return nil
	})
	var opening sync.WaitGroup
	defer opening.Wait()
	defer close(resume)
	opening.Go(func() { c.open(1, 1) })
	<-writing
	testwait.Until(c.t, "the replica exists", func() bool { return len(p.deps.Store.Live()) == 1 })
	if _, err := p.Committed(id); !errors.Is(err, storage.ErrUnknownSegment) {
		t.Errorf("got %v, want the answer for a segment that is not opened yet", err)
	}
}
