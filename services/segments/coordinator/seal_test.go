package coordinator

import (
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
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/replication"
)

// bubble runs a test in virtual time.
func bubble(t *testing.T, f func(t *testing.T)) {
	t.Helper()
	synctest.Test(t, f)
}

// sealInBackground runs a seal in the background and returns its result channel.
func sealInBackground(c *Coordinator, id storage.SegmentID, why replication.Reason) <-chan error {
	done := make(chan error, 1)
	go func() { done <- c.sealSegment(c.ctx, id, why) }()
	return done
}

// requireSealed fails the test unless the seal succeeded.
func requireSealed(t *testing.T, done <-chan error) {
	t.Helper()
	synctest.Wait()
	select {
	case err := <-done:
		if err != nil {
			t.Fatal(err)
		}
	default:
		t.Fatal("the pass did not stop")
	}
}

// With one of three brokers unreachable, the other two are brought to the same end and one of them
// becomes the next primary.
func TestSealUsesHighestEndOfQuorum(t *testing.T) {
	inv.Covers(t, "INV-S3", "INV-S12")
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.coordinator()
		seg := w.AddOpen(w.AddTopic("t"), 2, brokerA, brokerB, brokerC)
		w.Do(func() {
			w.Brokers[brokerA].FenceResponse = rangelog.FenceResponse{End: 10, Pos: 1000, Digest: 10}
			w.Brokers[brokerB].Unreachable = true
			w.Brokers[brokerC].FenceResponse = rangelog.FenceResponse{End: 12, Pos: 1200, Digest: 12}
		})
		if err := c.sealSegment(t.Context(), seg.ID, replication.ReasonFailed); err != nil {
			t.Fatal(err)
		}
		got := w.Segment(seg.ID)
		if got.State != metadata.SegmentSealed || got.End != 12 || got.DataBytes != 1200 || got.Digest != 12 ||
			got.SealReason != metadata.SealFailedCopy {
			t.Fatalf("recorded %+v", got)
		}
		a, b := w.Brokers[brokerA], w.Brokers[brokerB]
		if a.ExtendedFrom != brokerC || a.Drained != 1 || b.Fenced != 0 {
			t.Errorf("A was extended from %v and drained %d times, B fenced %d times",
				a.ExtendedFrom, a.Drained, b.Fenced)
		}
		next := w.Topic(seg.ID.Range.Topic).Owners()[0].Open
		if next == nil || next.Base != 12 || next.Primary() == brokerB || next.Quorum != 2 || next.N() != 3 {
			t.Fatalf("the next segment is %+v", next)
		}
		if by := c.AllBlocked(); len(by) > 0 {
			t.Errorf("blocked: %v", by)
		}
	})
}

func TestHealthyPrimaryIsNotFenced(t *testing.T) {
	inv.Covers(t, "INV-S7")
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.coordinator()
		seg := w.AddOpen(w.AddTopic("t"), 2, brokerB, brokerA, brokerC)
		w.Do(func() { w.Brokers[brokerB].Serves = true })
		if err := c.sealSegment(t.Context(), seg.ID, replication.ReasonPrimaryGone); err != nil {
			t.Fatal(err)
		}
		if w.Segment(seg.ID).State != metadata.SegmentOpen || w.CountFences() > 0 {
			t.Fatalf("a segment that is served was closed on suspicion; %d brokers fenced", w.CountFences())
		}
		w.Do(func() { w.Brokers[brokerB].Serves = false }) // it is there, and serves something else
		if err := c.sealSegment(t.Context(), seg.ID, replication.ReasonPrimaryGone); err != nil {
			t.Fatal(err)
		}
		if w.Segment(seg.ID).State != metadata.SegmentSealed {
			t.Fatal("a segment without a primary stayed open")
		}
	})
}

func TestDamagedReplicaDoesNotCountTowardQuorum(t *testing.T) {
	inv.Covers(t, "INV-S17")
	for _, fault := range []error{storage.ErrDamaged, storage.ErrStorageFailed} {
		bubble(t, func(t *testing.T) {
			w := newWorld(t, brokerA, brokerB, brokerC)
			c := w.coordinator()
			seg := w.AddOpen(w.AddTopic("t"), 2, brokerA, brokerB, brokerC)
			w.Do(func() {
				w.Brokers[brokerA].FenceResponse = rangelog.FenceResponse{End: 10, Pos: 1000, Digest: 77}
				w.Brokers[brokerB].Unreachable = true
				w.Brokers[brokerC].FenceErr = fmt.Errorf("a page is gone: %w", fault)
				// This response must be ignored.
				w.Brokers[brokerC].FenceResponse = rangelog.FenceResponse{End: 50, Pos: 5000, Digest: 55}
			})
			done := sealInBackground(c, seg.ID, replication.ReasonFailed)
			after(10 * time.Second)
			if s := w.Segment(seg.ID); s.State != metadata.SegmentOpen {
				t.Fatalf("%v: sealed at %d by one vote", fault, s.End)
			}
			if by := c.Blocked(seg.ID.Range); !strings.Contains(by,
				"1 of 3 replicas confirmed the fence, 2 are needed") || !strings.Contains(by, fault.Error()) {
				t.Errorf("blocked by %q", by)
			}
			w.Do(func() { w.Brokers[brokerB].Unreachable = false })
			after(2 * sealRetryDelay)
			requireSealed(t, done)
			if s := w.Segment(seg.ID); s.State != metadata.SegmentSealed || s.End != 10 || s.Digest != 77 {
				t.Fatalf("recorded %+v", s)
			}
		})
	}
}

func TestBlockedRangeReportsReasonAndRecovers(t *testing.T) {
	inv.Covers(t, "INV-S11", "INV-S6")
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.coordinator()
		seg := w.AddOpen(w.AddTopic("t"), 2, brokerA, brokerB, brokerC)
		w.Do(func() { w.Brokers[brokerB].Unreachable, w.Brokers[brokerC].Unreachable = true, true })
		done := sealInBackground(c, seg.ID, replication.ReasonRestart)
		after(time.Minute)
		by := c.AllBlocked()
		if len(by) != 1 || by[seg.ID.Range] != "1 of 3 replicas are reachable, 2 are needed" {
			t.Fatalf("blocked: %v", by)
		}
		reported, err := NewServer(c).Blocked(t.Context(), nil)
		if err != nil || len(reported.GetRanges()) != 1 || reported.GetRanges()[0].GetBy() != by[seg.ID.Range] {
			t.Errorf("reported %v, %v", reported, err)
		}
		if w.CountFences() > 0 {
			t.Error("a replica was fenced although the answers were not together")
		}
		w.Do(func() { w.Brokers[brokerC].Unreachable = false })
		after(2 * sealRetryDelay)
		requireSealed(t, done)
		if s := w.Segment(seg.ID); s.State != metadata.SegmentSealed {
			t.Fatalf("recorded %+v", s)
		}
		if by := c.AllBlocked(); len(by) > 0 {
			t.Errorf("still blocked: %v", by)
		}
	})
}

func TestBrokerWithoutMetadataContactReportsNoBlockedRange(t *testing.T) {
	w := newWorld(t, brokerA, brokerB, brokerC)
	c := w.coordinator()
	id := w.AddOpen(w.AddTopic("t"), 2, brokerB, brokerA, brokerC).ID.Range
	w.Brokers[brokerB].Degraded = true
	c.setBlocked(id, "a cause")
	for _, w.ReadErr = range []error{nil, storage.ErrUnavailable} {
		if want := w.ReadErr == nil; (c.Blocked(id) != "") != want || (len(c.AllBlocked()) == 1) != want {
			t.Errorf("contact error %v: blocked by %q, all: %v", w.ReadErr, c.Blocked(id), c.AllBlocked())
		}
	}
}

func TestSealEndsWhenAnotherCoordinatorSealsFirst(t *testing.T) {
	inv.Covers(t, "INV-S11")
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.coordinator()
		seg := w.AddOpen(w.AddTopic("t"), 2, brokerA, brokerB, brokerC)
		w.Do(func() { w.Brokers[brokerB].Unreachable, w.Brokers[brokerC].Unreachable = true, true })
		done := sealInBackground(c, seg.ID, replication.ReasonRestart)
		after(time.Minute)
		w.Do(func() { w.Brokers[brokerA].FenceErr, w.Brokers[brokerC].Unreachable = storage.ErrUnavailable, false })
		after(2 * sealRetryDelay) // A and C answer, and A does not vote
		if by := c.AllBlocked(); len(by) != 1 {
			t.Fatalf("blocked: %v", by)
		}
		w.Do(func() { // a competing seal finishes before the retry
			for _, b := range w.Brokers {
				b.FenceErr, b.Unreachable = storage.ErrSealed, false
			}
		})
		nonce, _ := w.NewNonce()
		w.MustApply(&metadata.SealSegment{
			TopicName: "t", Topic: seg.ID.Range.Topic, Segment: seg.ID, Nonce: nonce, End: 10, DataBytes: 1000,
			Digest: 77, Holders: seg.Replicas, Time: 3, Reason: metadata.SealPrimaryRestarted,
		})
		after(2 * sealRetryDelay)
		requireSealed(t, done)
		if by := c.AllBlocked(); len(by) > 0 {
			t.Errorf("still blocked: %v", by)
		}
	})
}

func TestProduceToBlockedRangeReturnsReason(t *testing.T) {
	inv.Covers(t, "INV-S11")
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.coordinator()
		seg := w.AddOpen(w.AddTopic("t"), 2, brokerB, brokerA, brokerC)
		// It has restarted: the segment is not served any more.
		w.UpdateBroker(brokerB, func(b *root.Broker) { b.Boot = 2 })
		w.Do(func() { w.Brokers[brokerB].Unreachable, w.Brokers[brokerC].Unreachable = true, true })
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		defer cancel()
		_, err := c.EnsureOpenSegment(ctx, seg.ID.Range.Topic, seg.ID.Range)
		if !errors.Is(err, storage.ErrUnavailable) ||
			!strings.Contains(err.Error(), "1 of 3 replicas are reachable, 2 are needed") {
			t.Fatalf("the caller got %v", err)
		}
		after(ensureOpenTimeout) // let the abandoned call finish
		w.Do(func() { w.Brokers[brokerB].Unreachable, w.Brokers[brokerC].Unreachable = false, false })
		head, err := c.EnsureOpenSegment(t.Context(), seg.ID.Range.Topic, seg.ID.Range)
		if err != nil || head.ID.Seq != seg.ID.Seq+1 {
			t.Fatalf("the next head is %+v, %v", head, err)
		}
		if by := c.AllBlocked(); len(by) > 0 {
			t.Errorf("still blocked: %v", by)
		}
	})
}

func TestSealWaitsBrieflyForWriteQuorum(t *testing.T) {
	inv.Covers(t, "INV-S12")
	for _, comesBack := range []bool{false, true} {
		bubble(t, func(t *testing.T) {
			w := newWorld(t, brokerA, brokerB, brokerC)
			c := w.coordinator()
			seg := w.AddOpen(w.AddTopic("t"), 3, brokerA, brokerB, brokerC) // acks: all
			w.Do(func() { w.Brokers[brokerB].Unreachable, w.Brokers[brokerC].Unreachable = true, true })
			done := sealInBackground(c, seg.ID, replication.ReasonRestart)
			after(quorumWait / 2)
			if w.Segment(seg.ID).State != metadata.SegmentOpen || w.CountFences() > 0 {
				t.Fatal("it did not wait")
			}
			if by := c.Blocked(seg.ID.Range); !strings.Contains(by, "waiting up to 5s for more") {
				t.Errorf("blocked by %q", by)
			}
			if comesBack {
				w.Do(func() { w.Brokers[brokerB].Unreachable, w.Brokers[brokerC].Unreachable = false, false })
				after(3 * sealRetryDelay)
				requireSealed(t, done)
				if w.Brokers[brokerC].Fenced != 1 {
					t.Error("the replica that returned was not fenced")
				}
			} else {
				after(quorumWait)
				requireSealed(t, done)
			}
			if s := w.Segment(seg.ID); s.State != metadata.SegmentSealed || s.End != 10 || s.BelowQuorum == comesBack {
				t.Fatalf("recorded %+v", s)
			}
		})
	}
}

// Two of three votes are enough when the primary's disk hangs.
func TestHangingFenceIsNotWaitedFor(t *testing.T) {
	inv.Covers(t, "INV-S12")
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.coordinator()
		seg := w.AddOpen(w.AddTopic("t"), 2, brokerA, brokerB, brokerC)
		w.Do(func() { w.Brokers[brokerA].Hangs = true })
		done := sealInBackground(c, seg.ID, replication.ReasonNoQuorum)
		after(stragglerWait / 2)
		if w.Segment(seg.ID).State != metadata.SegmentOpen {
			t.Error("the third had no chance")
		}
		after(stragglerWait)
		requireSealed(t, done)
		if s := w.Segment(seg.ID); s.State != metadata.SegmentSealed || s.BelowQuorum {
			t.Fatalf("recorded %+v", s)
		}
		after(fenceTimeout)
	})
}

// A segment that was opened during an outage has two replicas, and then one of those fails.
func TestUnhealthyReplicaIsSkippedIfSpareBrokerExists(t *testing.T) {
	inv.Covers(t, "INV-R17")
	for _, tc := range []struct{ hangs, offline, spare bool }{
		{hangs: true, spare: true}, {hangs: true, offline: true, spare: true}, {spare: true},
		{offline: true, spare: true}, {hangs: true}, {offline: true},
	} {
		bubble(t, func(t *testing.T) {
			w := newWorld(t, brokerA, brokerB, brokerC)
			c := w.coordinator()
			seg := w.AddOpen(w.AddTopic("t"), 2, brokerA, brokerB)
			w.Do(func() {
				w.Brokers[brokerB].Hangs, w.Brokers[brokerB].Unreachable = tc.hangs, !tc.hangs
				w.Brokers[brokerC].Full = !tc.spare
			})
			done := sealInBackground(c, seg.ID, replication.ReasonNoQuorum)
			after(quorumWait / 2)
			if w.Segment(seg.ID).State != metadata.SegmentOpen {
				t.Fatalf("%+v: sealed before the broker was known to be unhealthy", tc)
			}
			w.Do(func() {
				w.Brokers[brokerB].Degraded = !tc.offline
				if tc.offline {
					w.Absent[brokerB] = time.Second
				}
			})
			after(fenceTimeout / 10)
			if sealed := w.Segment(seg.ID).State == metadata.SegmentSealed; sealed != tc.spare {
				t.Errorf("%+v: sealed %v", tc, sealed)
			}
			after(fenceTimeout)
			requireSealed(t, done)
			if s := w.Segment(seg.ID); s.End != 10 || !s.BelowQuorum {
				t.Errorf("recorded %+v", s)
			}
		})
	}
}

// Pending appends are acknowledged by a seal only if a write quorum holds the sealed end.
func TestThinSealAcknowledgesNothing(t *testing.T) {
	inv.Covers(t, "INV-D1")
	for _, alone := range []bool{false, true} {
		bubble(t, func(t *testing.T) {
			w := newWorld(t, brokerA, brokerB, brokerC)
			c := w.coordinator()
			seg := w.AddOpen(w.AddTopic("t"), 2, brokerA, brokerB)
			w.Do(func() { w.Brokers[brokerB].Unreachable, w.LiveSegments = alone, []storage.SegmentID{seg.ID} })
			if err := c.sealSegment(t.Context(), seg.ID, replication.ReasonNoQuorum); err != nil {
				t.Fatal(err)
			}
			w.repair(c).Upkeep.Finish(t.Context())
			if got := len(w.Doubted) > 0; got != alone || len(w.Brokers[brokerA].Sealed) != 1 {
				t.Errorf("closed by one of two %v, left without an acknowledgement %v", alone, got)
			}
		})
	}
}

func TestAbandonedSegmentRejectsPendingAppends(t *testing.T) {
	inv.Covers(t, "INV-M12")
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.coordinator()
		seg := w.AddOpen(w.AddTopic("t"), 2, brokerA, brokerB, brokerC)
		w.Do(func() {
			for _, b := range w.Brokers {
				b.FenceResponse = rangelog.FenceResponse{End: storage.EndBefore(seg.Base)}
			}
			w.LiveSegments = []storage.SegmentID{seg.ID}
		})
		if err := c.sealSegment(t.Context(), seg.ID, replication.ReasonNoQuorum); err != nil {
			t.Fatal(err)
		}
		if s := w.Segment(seg.ID); s.State != metadata.SegmentAbandoned {
			t.Fatalf("recorded %+v", s)
		}
		w.repair(c).Upkeep.Finish(t.Context())
		if !slices.Contains(w.Doubted, seg.ID) {
			t.Error("what waits is dropped with the segment: of unknown outcome")
		}
	})
}

func TestOnlyCoordinatorSeals(t *testing.T) {
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.coordinator()
		seg := w.AddOpen(w.AddTopic("t"), 2, brokerA, brokerB, brokerC)
		ask := func() error {
			_, err := NewServer(c).RequestPass(t.Context(), &intrav1.RequestPassRequest{
				Segment: rpc.SegmentKey(seg.ID), Reason: string(replication.ReasonFailed), From: uint64(brokerC),
			})
			after(time.Minute)
			return err
		}
		w.Do(func() { w.Self = brokerB })
		if err := ask(); !errors.Is(err, storage.ErrStaleRoute) || w.CountFences() > 0 ||
			w.Segment(seg.ID).State != metadata.SegmentOpen {
			t.Errorf("%v, %d brokers fenced", err, w.CountFences())
		}
		w.Do(func() { w.Self = brokerA })
		if err := ask(); err != nil || w.Segment(seg.ID).State != metadata.SegmentSealed {
			t.Errorf("the coordinator itself: %v", err)
		}
	})
}

func TestSegmentNeverOpensBelowMinReplicas(t *testing.T) {
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		w.Do(func() { w.State.Policy.MinReplicas = 3 })
		c := w.coordinator()
		topic := w.AddTopic("t")
		id := topic.Owners()[0].ID
		w.Do(func() { w.Absent[brokerC] = time.Second })
		if seg, err := c.EnsureOpenSegment(t.Context(), topic.UID, id); !errors.Is(err, storage.ErrUnavailable) ||
			!strings.Contains(err.Error(), "needs 3 brokers and finds 2") {
			t.Errorf("opened %+v, %v", seg, err)
		}
		w.Do(func() { clear(w.Absent) })
		if _, err := c.EnsureOpenSegment(t.Context(), topic.UID, id); err != nil {
			t.Fatal(err)
		}
		w.UpdateBroker(brokerC, func(b *root.Broker) { b.State = root.BrokerDraining })
		if why, _ := c.findSealReason(w.Topic(topic.UID).Owners()[0], c.brokersByID()); why != "" {
			t.Errorf("a head that serves is closed (%s), and no other can be placed", why)
		}
	})
}

func TestReplicaThatCannotSendDataLosesVote(t *testing.T) {
	inv.Covers(t, "INV-S12", "INV-R4")
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.coordinator()
		seg := w.AddOpen(w.AddTopic("t"), 2, brokerA, brokerB, brokerC)
		w.Do(func() {
			w.Brokers[brokerC].FenceResponse = rangelog.FenceResponse{End: 20, Pos: 2000, Digest: 20}
			w.Brokers[brokerA].ExtendErr = fmt.Errorf("read from C: %w", rpc.ErrHolderFailed)
			w.Brokers[brokerB].ExtendErr = fmt.Errorf("read from C: %w", rpc.ErrHolderFailed)
		})
		if err := c.sealSegment(t.Context(), seg.ID, replication.ReasonFailed); err != nil {
			t.Fatal(err)
		}
		if s := w.Segment(seg.ID); s.End != 10 || s.Digest != 77 {
			t.Fatalf("recorded %+v", s)
		}
	})
}

// headed returns a topic whose next primary would be the given broker.
func headed(t *testing.T, w *world, by storage.BrokerID) *metadata.Topic {
	t.Helper()
	for i := range 1000 {
		uid := storage.TopicUID{}
		name := fmt.Sprintf("t%d", i)
		copy(uid[:], name)
		id := storage.SegmentID{Range: storage.RangeID{Topic: uid}, Seq: 1}
		set, err := placement.Choose(placement.KeyOfSegment(id), w.Candidates(), 3, placement.Rules{})
		if err != nil {
			t.Fatal(err)
		}
		if set[0] == by {
			topic := w.AddTopic(name)
			if topic.Owners()[0].ID != id.Range {
				t.Fatalf("range %v, want %v", topic.Owners()[0].ID, id.Range)
			}
			return topic
		}
	}
	t.Fatal("no such topic")
	return nil
}

// For 30 seconds, such a broker is never the primary, and is a follower only if there is no
// alternative.
func TestPlacementAvoidsRecentlyFailedBrokers(t *testing.T) {
	inv.Covers(t, "INV-S10")
	faults := map[string]func(w *world, c *Coordinator, seg *metadata.Segment) replication.Reason{
		"silent": func(w *world, _ *Coordinator, _ *metadata.Segment) replication.Reason {
			w.Brokers[brokerB].Unreachable = true
			return replication.ReasonFailed
		},
		"its disk failed": func(w *world, _ *Coordinator, _ *metadata.Segment) replication.Reason {
			w.Brokers[brokerB].FenceErr = storage.ErrStorageFailed
			return replication.ReasonFailed
		},
		"without a quorum": func(_ *world, c *Coordinator, seg *metadata.Segment) replication.Reason {
			_ = c.handleSealRequest(seg.ID, replication.ReasonNoQuorum, brokerB)
			return replication.ReasonNoQuorum
		},
		"stops": func(_ *world, c *Coordinator, seg *metadata.Segment) replication.Reason {
			_ = c.handleSealRequest(seg.ID, replication.ReasonDrain, brokerB)
			return replication.ReasonDrain
		},
	}
	for name, fault := range faults {
		for _, ids := range [][]storage.BrokerID{{brokerA, brokerB, brokerC}, {brokerA, brokerB, brokerC, brokerD}} {
			t.Run(fmt.Sprintf("%s, of %d", name, len(ids)), func(t *testing.T) {
				bubble(t, func(t *testing.T) {
					w := newWorld(t, ids...)
					c := w.coordinator()
					topic := headed(t, w, brokerB)
					seg := w.AddOpen(topic, 2, brokerB, brokerA, brokerC)
					if err := c.sealSegment(t.Context(), seg.ID, fault(w, c, seg)); err != nil {
						t.Fatal(err)
					}
					synctest.Wait()
					next := w.Topic(topic.UID).Owners()[0].Open
					switch {
					case next == nil:
						t.Fatal("no next segment")
					case next.Primary() == brokerB:
						t.Error("the broker that failed heads the next segment")
					case slices.Contains(next.Replicas, brokerB) != (len(ids) == 3):
						t.Errorf("the next set is %v", next.Replicas)
					}
					after(avoidFor + time.Second)
					if len(c.listAvoided(seg.ID.Range)) > 0 {
						t.Error("it is avoided permanently")
					}
				})
			})
		}
	}
}

// One unresponsive follower is tolerated.
func TestUnconfirmedOpenIsPlacedElsewhere(t *testing.T) {
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC, brokerD)
		c := w.coordinator()
		topic := headed(t, w, brokerB)
		seg := w.AddOpen(topic, 2, brokerB, brokerA, brokerC)
		w.Do(func() {
			w.Brokers[brokerC].Unreachable, w.Brokers[brokerC].FenceResponse = true, rangelog.FenceResponse{}
		})
		head, err := c.EnsureOpenSegment(t.Context(), topic.UID, seg.ID.Range)
		if err != nil || head.ID != seg.ID {
			t.Fatalf("one of three is silent: %v, %v", head, err)
		}
		w.Do(func() {
			for _, b := range w.Brokers {
				b.FenceResponse = rangelog.FenceResponse{End: storage.EndBefore(seg.Base)} // nothing was written
			}
			w.Brokers[brokerB].OpenErr = storage.ErrDiskFull
		})
		head, err = c.EnsureOpenSegment(t.Context(), topic.UID, seg.ID.Range)
		if err != nil || head.ID.Seq != 1 || head.Primary() == brokerB {
			t.Fatalf("the primary cannot open it: %+v, %v", head, err)
		}
		if s := w.Segment(seg.ID); s.State != metadata.SegmentAbandoned {
			t.Errorf("recorded %+v", s)
		}
		w.Do(func() { w.Brokers[brokerC].Unreachable = false }) // so that it receives the late open
		after(openRetryDelay)
	})
}

// A range with no earlier segment is blocked instead.
func TestMissingPolicyReusesLastSegmentSettings(t *testing.T) {
	inv.Covers(t, "INV-O2")
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.coordinator()
		written, fresh := w.AddTopic("written"), w.AddTopic("fresh")
		seg := w.AddOpen(written, 3, brokerA, brokerB, brokerC) // acks: all, where "default" has a quorum
		gone := "gone"
		for _, topic := range []*metadata.Topic{written, fresh} {
			w.MustApply(&metadata.UpdateTopic{
				Name: topic.Name, UID: topic.UID, Nonce: metadata.Nonce{9},
				ExpectVersion: w.Topic(topic.UID).MetaVersion, Policy: &gone,
			})
		}
		if err := c.sealSegment(t.Context(), seg.ID, replication.ReasonSize); err != nil {
			t.Fatal(err)
		}
		next := w.Topic(written.UID).Owners()[0].Open
		if next == nil || next.ReplicationFactor != seg.ReplicationFactor || next.Quorum != seg.Quorum {
			t.Fatalf("after %+v comes %+v", seg, next)
		}
		r := w.Topic(fresh.UID).Owners()[0]
		if _, err := c.ensureOpenLocally(t.Context(), r.ID); !errors.Is(err, storage.ErrPolicyUnresolved) {
			t.Fatalf("the first segment: %v", err)
		}
		if why := c.Blocked(r.ID); !strings.Contains(why, "POLICY_UNRESOLVED") {
			t.Fatalf("it waits for %q", why)
		}
	})
}

// Restored segments record a replication factor of 1, whatever their source had.
func TestTopicWithoutAPolicyDoesNotInheritASingleReplica(t *testing.T) {
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c, topic := w.coordinator(), w.AddTopic("t")
		w.SetReplicationFactor(1)
		if _, err := c.ensureOpenLocally(t.Context(), topic.Owners()[0].ID); err != nil {
			t.Fatal(err)
		}
		w.SetReplicationFactor(3)
		nonce, _ := w.NewNonce()
		w.MustApply(&metadata.UpdateTopic{
			Name: "t", UID: topic.UID, Nonce: nonce, ExpectVersion: w.Topic(topic.UID).MetaVersion, Policy: new("gone"),
		})
		if next, err := c.NextPolicy(w.Topic(topic.UID).Owners()[0]); err != nil || next.ReplicationFactor != 3 {
			t.Errorf("the next segment gets %d replicas: %v", next.ReplicationFactor, err)
		}
	})
}

func TestBlockedStatusRefreshesWithoutWrites(t *testing.T) {
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.coordinator()
		topic := w.AddTopic("t")
		bind := func(policy string) {
			nonce, _ := w.NewNonce()
			w.MustApply(&metadata.UpdateTopic{
				Name: "t", UID: topic.UID, Nonce: nonce, ExpectVersion: w.Topic(topic.UID).MetaVersion, Policy: &policy,
			})
		}
		id := topic.Owners()[0].ID
		bind("gone")
		if _, err := c.ensureOpenLocally(t.Context(), id); !errors.Is(err, storage.ErrPolicyUnresolved) {
			t.Fatal(err)
		}
		w.Do(func() { w.Absent[brokerB], w.Absent[brokerC] = time.Second, time.Second })
		bind("")
		if by := c.AllBlocked()[id]; !strings.HasPrefix(by, "place ") {
			t.Errorf("without brokers it waits for %q", by)
		}
		w.Do(func() { clear(w.Absent) })
		if by := c.AllBlocked(); len(by) > 0 {
			t.Errorf("still blocked: %v", by)
		}
	})
}

func TestSealReasonNamesMatchInMetadataAndLog(t *testing.T) {
	for why, recorded := range sealReasons {
		if recorded.String() != string(why) {
			t.Errorf("the log says %s, the record %s", why, recorded)
		}
	}
	if len(sealReasons) < 12 {
		t.Errorf("only %d reasons are recorded", len(sealReasons))
	}
}

// Offsets that may have been lost are never reused.
func TestForcedSealRequiresDecommissionedBrokers(t *testing.T) {
	inv.Covers(t, "INV-R5", "INV-S5")
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.coordinator()
		topic := w.AddTopic("t")
		seg := w.AddOpen(topic, 2, brokerA, brokerB, brokerC)
		blocked := make(chan error, 1)
		w.Do(func() { w.Brokers[brokerB].Unreachable, w.Brokers[brokerC].Unreachable = true, true })
		go func() { blocked <- c.sealSegment(c.ctx, seg.ID, replication.ReasonFailed) }()
		synctest.Wait() // the seal has seen that both are offline
		giveUp := func(why error) {
			t.Helper()
			if _, err := w.repair(c).Resolve(t.Context(), seg.ID, nil, true); !errors.Is(err, why) ||
				w.Segment(seg.ID).State != metadata.SegmentOpen {
				t.Errorf("given up: %v, %s", err, w.Segment(seg.ID).State)
			}
		}
		giveUp(storage.ErrConflict)
		w.UpdateBroker(brokerC, func(b *root.Broker) { b.State = root.BrokerDecommissioning })
		giveUp(storage.ErrConflict) // broker B is only offline
		w.Do(func() { w.Brokers[brokerB].Unreachable = false })
		giveUp(storage.ErrConflict) // two of three vote: nothing is lost
	})
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.coordinator()
		topic := w.AddTopic("t")
		seg := w.AddOpen(topic, 2, brokerA, brokerB, brokerC)
		blocked := make(chan error, 1)
		w.Do(func() { w.Brokers[brokerB].Unreachable, w.Brokers[brokerC].Unreachable = true, true })
		go func() { blocked <- c.sealSegment(c.ctx, seg.ID, replication.ReasonFailed) }()
		for _, b := range []storage.BrokerID{brokerB, brokerC} {
			w.UpdateBroker(b, func(b *root.Broker) { b.State = root.BrokerDecommissioning })
		}
		if _, err := w.repair(c).Resolve(t.Context(), seg.ID, nil, true); err != nil {
			t.Fatal(err)
		}
		now := w.Segment(seg.ID)
		if end, _, digest := now.Remaining(); end != 10 || digest != 77 || now.LossKnown() {
			t.Errorf("closed at %d with digest %x, loss known: %v", end, digest, now.LossKnown())
		}
		if err := <-blocked; err != nil {
			t.Errorf("the pass that waited for votes: %v", err)
		}
		if r := w.Topic(topic.UID).Owners()[0]; r.SealedEnd <= 10+1<<32 {
			t.Errorf("the range resumes at %d: a consumer of the lost records would skip the reused offsets",
				r.SealedEnd)
		}
	})
}

func TestBrokersDeclaredLostDoNotBlockSeals(t *testing.T) {
	inv.Covers(t, "INV-R5")
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.coordinator()
		topic := w.AddTopic("t")
		seg := w.AddOpen(topic, 2, brokerA, brokerB, brokerC)
		w.DeclareLost(brokerC)
		if err := c.sealSegment(t.Context(), seg.ID, replication.ReasonFailed); err != nil {
			t.Fatal(err)
		}
		if now := w.Segment(seg.ID); now.Loss() != nil {
			t.Errorf("closed with a loss although two of three voted: %+v", now.Loss())
		}
		topic = w.AddTopic("u")
		seg = w.AddOpen(topic, 2, brokerA, brokerB, brokerC)
		w.DeclareLost(brokerB)
		if err := c.sealSegment(t.Context(), seg.ID, replication.ReasonRestart); err != nil {
			t.Fatal(err)
		}
		if end, _, digest := w.Segment(seg.ID).Remaining(); end != 10 || digest != 77 ||
			w.Segment(seg.ID).Loss() == nil {
			t.Errorf("closed at %d with digest %x: %+v", end, digest, w.Segment(seg.ID).Loss())
		}
	})
}

func TestSealRecordsControlBatches(t *testing.T) {
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.coordinator()
		seg := w.AddOpen(w.AddTopic("t"), 2, brokerA, brokerB, brokerC)
		w.Do(func() {
			w.Brokers[brokerA].FenceResponse = rangelog.FenceResponse{End: 10, Pos: 1000, Digest: 10, Controls: 1}
			w.Brokers[brokerB].Unreachable = true
			w.Brokers[brokerC].FenceResponse = rangelog.FenceResponse{End: 12, Pos: 1200, Digest: 12, Controls: 2}
		})
		if err := c.sealSegment(t.Context(), seg.ID, replication.ReasonFailed); err != nil {
			t.Fatal(err)
		}
		if got := w.Segment(seg.ID).CountControls(); got != 2 {
			t.Errorf("recorded %d control batches, want 2", got)
		}
	})
}

func TestSealTimerExpiresDespitePanics(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		supervisor := jobs.NewSupervisor(jobs.Config{}, jobs.Deps{Logger: slog.New(slog.DiscardHandler)})
		p := &sealRun{c: &Coordinator{ctx: supervisor.Attach(t.Context())}}
		p.c.deps.Brokers = func() []placement.Broker { panic("injected") }
		began, expired := time.Now(), make(chan time.Duration)
		p.afterTimeout(t.Context(), time.Second, func() { expired <- time.Since(began) })
		if after := <-expired; after != time.Second || len(supervisor.ListJobs()) != 1 {
			t.Errorf("it expired after %v, and reported %+v", after, supervisor.ListJobs())
		}
	})
}
