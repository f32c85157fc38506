package coordinator

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/replication"
)

// In development mode, it is opened by the first produce instead.
func TestFirstSegmentIsOpenedWithTheTopic(t *testing.T) {
	for _, eager := range []bool{false, true} {
		bubble(t, func(t *testing.T) {
			w := newWorld(t, brokerA, brokerB, brokerC)
			c := New(Config{Self: brokerA, Boot: 1, EagerHeads: eager}, w.deps())
			ctx, cancel := context.WithCancel(context.WithoutCancel(t.Context()))
			done := make(chan error, 1)
			go func() { done <- c.Run(ctx) }()
			topic := w.AddTopic("t")
			after(5 * time.Second)
			if open := w.Topic(topic.UID).Owners()[0].Open; (open != nil) != eager {
				t.Errorf("eager %v: the open segment is %+v", eager, open)
			}
			cancel()
			if err := <-done; err != nil {
				t.Error(err)
			}
		})
	}
}

// A write that arrives while the next segment is opening waits instead of sealing it.
func TestNextSegmentIsOpenedOnce(t *testing.T) {
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.coordinator()
		seg := w.AddOpen(w.AddTopic("t"), 2, brokerA, brokerB, brokerC)
		w.Do(func() {
			for _, b := range w.Brokers {
				b.FenceResponse = rangelog.FenceResponse{End: 10, Pos: 1000, Digest: 77}
				b.OpenDelay = 100 * time.Millisecond
			}
		})
		done := sealInBackground(c, seg.ID, replication.ReasonSize)
		after(50 * time.Millisecond)
		if s := w.Segment(seg.ID); s.State != metadata.SegmentSealed {
			t.Fatalf("the pass has not come to the next segment: %+v", s)
		}
		head, err := c.ensureOpenLocally(t.Context(), seg.ID.Range)
		if err != nil || head.ID.Seq != seg.ID.Seq+1 {
			t.Errorf("the head is %+v, %v", head, err)
		}
		requireSealed(t, done)
	})
}

// With three brokers every set has the same members; only the primary can change.
func TestPrimaryThatCannotOpenIsReplaced(t *testing.T) {
	inv.Covers(t, "INV-R17")
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.coordinator()
		seg := w.AddOpen(w.AddTopic("t"), 2, brokerB, brokerA, brokerC)
		w.Do(func() { w.Brokers[brokerB].OpenErr = storage.ErrUnavailable })
		if _, err := c.openReplicas(t.Context(), seg); err == nil || c.AllBlocked()[seg.ID.Range] == "" {
			t.Errorf("open: %v; blocked: %v", err, c.AllBlocked())
		}
		c.retryUnconfirmed()
		after(2 * ensureOpenTimeout)
		head := w.Topic(seg.ID.Range.Topic).Owners()[0].Open
		if head == nil || head.Primary() == brokerB || len(c.AllBlocked()) > 0 {
			t.Errorf("head: %+v; blocked: %v", head, c.AllBlocked())
		}
	})
}

func TestUnreachableFollowerIsRetriedForFewSegmentsUntilItResponds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const segments = 10 * maxLateOpens
		w := newWorld(t, brokerA, brokerB, brokerC)
		c, follower := w.coordinator(), w.Brokers[brokerC]
		follower.OpenErr = storage.ErrUnavailable
		for i := range segments {
			seg := w.AddOpen(w.AddTopic(fmt.Sprint("t", i)), 2, brokerA, brokerB, brokerC)
			if _, err := c.openReplicas(t.Context(), seg); err != nil {
				t.Fatal(err)
			}
		}
		countOpens := func(within time.Duration) (n int) {
			synctest.Wait()
			w.Do(func() { follower.Opened = 0 })
			after(within)
			synctest.Wait()
			w.Do(func() { n = follower.Opened })
			return n
		}
		if n := countOpens(openRetryDelay); n == 0 || n > maxLateOpens+1 {
			t.Errorf("%d retries while the follower fails", n)
		}
		w.Do(func() { follower.OpenErr = nil })
		if n := countOpens(time.Minute); n != segments {
			t.Errorf("%d opens of %d segments once it responds", n, segments)
		}
	})
}
