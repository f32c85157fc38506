package coordinator

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/internal/fakecluster"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

// all does the same to every broker.
func (w *world) all(f func(b *fakecluster.Broker)) {
	w.Do(func() {
		for _, b := range w.Brokers {
			f(b)
		}
	})
}

func TestBlockedRangesDoNotDelayOtherSeals(t *testing.T) {
	inv.Covers(t, "INV-S18")
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC, brokerD)
		c := w.coordinator()
		for i := range c.cfg.Workers + 1 {
			w.AddOpen(w.AddTopic(fmt.Sprintf("a%03d", i)), 2, brokerB, brokerC, brokerD)
		}
		w.Do(func() {
			for _, b := range []storage.BrokerID{brokerB, brokerC} {
				w.Brokers[b].Unreachable, w.Absent[b] = true, time.Minute
			}
		})
		c.spawn(c.reconcileLoop)
		after(3 * time.Second)
		fine := w.AddOpen(w.AddTopic("z"), 2, brokerB, brokerA, brokerD)
		c.reconcileChanges(t.Context(), watch.Changes{Topics: []storage.TopicUID{fine.ID.Range.Topic}})
		after(3 * time.Second)
		if s := w.Segment(fine.ID); s.State != metadata.SegmentSealed {
			t.Errorf("the range that can be closed is %v after 3 s; blocked are %d", s.State, len(c.AllBlocked()))
		}
	})
}

// The coordinator fenced the replicas but never committed the seal, and no client is writing.
func TestUnrecordedSealIsResumed(t *testing.T) {
	inv.Covers(t, "INV-S18")
	for _, primary := range []storage.BrokerID{brokerA, brokerB} {
		bubble(t, func(t *testing.T) {
			w := newWorld(t, brokerA, brokerB, brokerC)
			c := w.coordinator()
			set := []storage.BrokerID{primary, brokerC, brokerA + brokerB - primary}
			seg := w.AddOpen(w.AddTopic("t"), 2, set...)
			w.Do(func() { w.LiveSegments = []storage.SegmentID{seg.ID} })
			c.spawn(w.repair(c).Upkeep.FinishLoop)
			c.spawn(c.reconcileLoop)
			after(time.Second)
			for _, b := range set {
				if _, err := w.Brokers[b].Fence(t.Context(), seg.ID, nil); err != nil {
					t.Fatal(err)
				}
			}
			after(10 * time.Second)
			if s := w.Segment(seg.ID); s.State != metadata.SegmentSealed {
				t.Errorf("primary %s: after 10 s the record says %v", primary, s.State)
			}
		})
	}
}

// heads requests open segments concurrently and retries, as producers do.
func heads(t *testing.T, w *world, c *Coordinator, topics []*metadata.Topic) {
	t.Helper()
	done := make(chan error, len(topics))
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	for _, topic := range topics {
		go func() {
			for {
				_, err := c.ensureOpenLocally(ctx, w.Topic(topic.UID).Owners()[0].ID)
				if err == nil || ctx.Err() != nil {
					done <- err
					return
				}
				_ = pause.For(ctx, 100*time.Millisecond)
			}
		}()
	}
	for range topics {
		if err := <-done; err != nil {
			t.Error(err)
		}
	}
}

// Opening elsewhere after a timeout would be just as slow.
func TestSlowDisksOpenEachSegmentOnce(t *testing.T) {
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.coordinator()
		w.all(func(b *fakecluster.Broker) { b.OpenDelay = time.Second })
		var topics []*metadata.Topic
		for i := range 20 {
			topics = append(topics, w.AddTopic(fmt.Sprintf("a%03d", i)))
		}
		heads(t, w, c, topics)
		for _, topic := range topics {
			if r := w.Topic(topic.UID).Owners()[0]; r.NextSegment != 1 {
				t.Errorf("%s has opened %d segments", topic.Name, r.NextSegment)
			}
		}
	})
}

func TestFullDisksAreReportedAsFull(t *testing.T) {
	inv.Covers(t, "INV-R7")
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.coordinator()
		topic := w.AddTopic("t")
		r := w.Topic(topic.UID).Owners()[0].ID
		w.all(func(b *fakecluster.Broker) { b.OpenErr = storage.ErrDiskFull })
		for range 10 {
			if _, err := c.ensureOpenLocally(t.Context(), r); !errors.Is(err, storage.ErrDiskFull) ||
				errors.Is(err, storage.ErrUnavailable) {
				t.Fatal(err)
			}
			after(time.Second)
		}
		w.all(func(b *fakecluster.Broker) { b.OpenErr = nil })
		if seg, err := c.ensureOpenLocally(t.Context(), r); err != nil || seg.ID.Seq != 0 {
			t.Errorf("with room the head is %+v, %v", seg, err)
		}
	})
}

func TestBrokerWithFailedStorageIsExcluded(t *testing.T) {
	inv.Covers(t, "INV-S19")
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.coordinator()
		quiet := w.AddOpen(w.AddTopic("quiet"), 2, brokerB, brokerA, brokerC)
		w.AddSealed(w.AddTopic("sealed"), brokerA, brokerB, brokerC)
		if s := w.repair(c).CountUnderReplicated(false); s.Segments != 0 {
			t.Fatalf("all is well: %+v", s)
		}
		w.Do(func() { w.Brokers[brokerB].Failed = true })
		c.spawn(c.reconcileLoop)
		after(5 * time.Second)
		r := w.Topic(quiet.ID.Range.Topic).Owners()[0]
		if r.Open == nil || slices.Contains(r.Open.Replicas, brokerB) ||
			w.Segment(quiet.ID).State != metadata.SegmentSealed {
			t.Errorf("the range has %+v", r.Open)
		}
		if s := w.repair(c).CountUnderReplicated(false); s.Segments != 2 || s.Missing == 0 {
			t.Errorf("copies on it count: %+v", s)
		}
	})
}

func TestFullPrimaryIsReplacedIfAnotherHasSpace(t *testing.T) {
	inv.Covers(t, "INV-S19", "INV-R7")
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.coordinator()
		seg := w.AddOpen(w.AddTopic("t"), 2, brokerB, brokerA, brokerC)
		w.all(func(b *fakecluster.Broker) { b.Full = true })
		c.spawn(c.reconcileLoop)
		after(time.Minute)
		if s := w.Segment(seg.ID); s.State != metadata.SegmentOpen {
			t.Fatalf("closed as %s though no disk has room", s.SealReason)
		}
		if by := c.AllBlocked()[seg.ID.Range]; !strings.Contains(by, "full") {
			t.Errorf("it waits for %q", by)
		}
		w.all(func(b *fakecluster.Broker) { b.Full = b.ID == brokerB })
		after(5 * time.Second)
		if r := w.Topic(seg.ID.Range.Topic).Owners()[0]; r.Open == nil || r.Open.Primary() == brokerB {
			t.Errorf("the range is headed by %+v", r.Open)
		}
	})
}

func TestSealCanceledAtAnyStepIsResumed(t *testing.T) {
	inv.Covers(t, "INV-S18")
	for _, why := range []replication.Reason{replication.ReasonSize, replication.ReasonPrimaryGone} {
		ends := 0
		for over := false; !over; ends++ {
			bubble(t, func(t *testing.T) {
				w := newWorld(t, brokerA, brokerB, brokerC)
				c := w.coordinator()
				seg := w.AddOpen(w.AddTopic("t"), 2, brokerB, brokerA, brokerC)
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				w.Do(func() {
					w.LiveSegments = []storage.SegmentID{seg.ID}
					w.OnCall = func(n int) {
						if n == ends+1 {
							cancel()
						}
					}
				})
				over = c.sealSegment(ctx, seg.ID, why) == nil && ctx.Err() == nil
				c.spawn(w.repair(c).Upkeep.FinishLoop)
				c.spawn(c.reconcileLoop)
				after(15 * time.Second)
				if s := w.Segment(seg.ID); s.State == metadata.SegmentOpen && w.CountFences() > 0 {
					t.Errorf("a pass for %s that ended at call %d leaves fenced replicas under an open record",
						why, ends+1)
				}
			})
		}
		if ends < 8 {
			t.Errorf("a pass for %s was over after %d calls: the fault did not happen everywhere", why, ends)
		}
	}
}

func TestDeletionWaitsQuietlyForOfflineBroker(t *testing.T) {
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.coordinator()
		var log bytes.Buffer
		c.log = slog.New(slog.NewTextHandler(&log, nil))
		topic := w.AddTopic("t")
		w.AddSealed(topic, brokerA, brokerB, brokerC)
		w.MustApply(&metadata.DeleteTopic{
			Name: topic.Name, UID: topic.UID, Nonce: metadata.Nonce{9}, ExpectVersion: w.Topic(topic.UID).MetaVersion,
			Time: 4,
		})
		w.Do(func() { w.Brokers[brokerC].Unreachable = true })
		c.spawn(c.reconcileLoop)
		after(5*time.Minute - time.Second)
		synctest.Wait()
		if n := strings.Count(log.String(), "failed to remove the data"); n != 5 {
			t.Errorf("reported %d times in five minutes", n)
		}
		w.Do(func() { w.Brokers[brokerC].Unreachable = false })
		after(removeRetryDelay)
		if _, ok := w.CachedTopicByUID(topic.UID); ok {
			t.Error("the topic is still there")
		}
	})
}
