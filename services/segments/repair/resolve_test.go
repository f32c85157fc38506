package repair

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
)

func holds(end storage.End, bytes int64, digest storage.Digest) wire.Prefix {
	return wire.Prefix{Found: true, Recorded: rangelog.Recorded{End: end, Bytes: bytes, Digest: digest}, Fault: "rot"}
}

func offset(n uint64) *storage.Offset {
	o := storage.Offset(n)
	return &o
}

// Every replica must respond, unless an operator has written off its broker.
func TestLossIsRecordedOnlyBeyondLongestReplica(t *testing.T) {
	inv.Covers(t, "INV-R5", "INV-R13")
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.service()
		seg := w.AddSealed(w.AddTopic("t"), brokerA, brokerB, brokerC)
		w.Do(func() {
			w.Brokers[brokerA].Verified = holds(4, 400, 4)
			w.Brokers[brokerB].Verified = holds(6, 600, 6)
			w.Brokers[brokerC].Verified = holds(10, 1000, 77)
		})
		refused := func(from *storage.Offset, why error, says string) {
			t.Helper()
			if _, err := c.Resolve(t.Context(), seg.ID, from, false); !errors.Is(err, why) ||
				!strings.Contains(err.Error(), says) {
				t.Errorf("lost from %d: %v", *from, err)
			}
			if w.Segment(seg.ID).Loss() != nil {
				t.Fatal("a loss was recorded all the same")
			}
		}
		refused(offset(6), storage.ErrConflict, "intact")
		w.Do(func() { w.Brokers[brokerC].Unreachable = true })
		refused(offset(6), storage.ErrConflict, "decommission")
		w.UpdateBroker(brokerC, func(b *root.Broker) { b.State = root.BrokerDecommissioning })
		refused(offset(4), storage.ErrInvalid, "--lost-from 6") // broker B holds more
		refused(offset(7), storage.ErrInvalid, "--lost-from 6") // no replica holds that much
		refused(offset(4), storage.ErrInvalid, "c3 stopped before its decommission was complete")
		w.Do(func() { w.Brokers[brokerB].Verified = holds(10, 1000, 78) })
		refused(offset(6), storage.ErrConflict, "does not match the metadata")

		w.Do(func() {
			w.Brokers[brokerB].Verified = holds(6, 600, 6)
			w.Assembled = rangelog.Recorded{End: 8, Bytes: 800, Digest: 8}
		})
		refused(offset(6), storage.ErrInvalid, "--lost-from 8") // together they hold more than each
		w.Do(func() { w.Assembled = rangelog.Recorded{End: 10, Bytes: 1000, Digest: 77} })
		refused(offset(6), storage.ErrConflict, "together")
		w.Do(func() { w.Assembled = rangelog.Recorded{} })
		plan, err := c.Resolve(t.Context(), seg.ID, nil, false)
		if err != nil || plan.CanLoseFrom == nil || *plan.CanLoseFrom != 6 || len(plan.Replicas) != 3 ||
			plan.Replicas[2].Reached {
			t.Fatalf("plan: %+v, %v", plan, err)
		}
		if _, err := c.Resolve(t.Context(), seg.ID, plan.CanLoseFrom, false); err != nil {
			t.Fatal(err)
		}
		now := w.Segment(seg.ID)
		if end, bytes, digest := now.Remaining(); end != 6 || bytes != 600 || digest != 6 || now.End != 10 {
			t.Errorf("what remains is recorded as %d, %d bytes, %x, of %d", end, bytes, digest, now.End)
		}
	})
}

func TestObjectIsCheckedBeforeRecordingLoss(t *testing.T) {
	inv.Covers(t, "INV-R5", "INV-R13")
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.service()
		topic := w.AddTopic("t")
		seg := w.AddSealed(topic, brokerA, brokerB, brokerC)
		w.Evict(topic, seg)
		for _, step := range []struct {
			holds rangelog.Recorded
			err   error
			says  string
		}{
			{rangelog.Recorded{End: 10, Bytes: 1000, Digest: 77}, nil, "nothing is lost"},
			{rangelog.Recorded{}, storage.ErrUnavailable, "when the bucket is available"},
			{rangelog.Recorded{End: 10, Bytes: 1000, Digest: 78}, nil, "does not match the metadata"},
		} {
			w.Do(func() { w.Assembled, w.AssembleErr = step.holds, step.err })
			if _, err := c.Resolve(t.Context(), seg.ID, offset(0), false); !errors.Is(err, storage.ErrConflict) ||
				!strings.Contains(err.Error(), step.says) {
				t.Errorf("%s: got %v, want ErrConflict and the text %q", step.says, err, step.says)
			}
		}
		w.Do(func() { w.Assembled, w.AssembleErr = rangelog.Recorded{End: 6, Bytes: 600, Digest: 6}, nil })
		if _, err := c.Resolve(t.Context(), seg.ID, offset(0), false); !errors.Is(err, storage.ErrInvalid) {
			t.Error(err)
		}
		if _, err := c.Resolve(t.Context(), seg.ID, offset(6), false); err != nil {
			t.Fatal(err)
		}
		if now := w.Segment(seg.ID); !now.Outdated() || now.WantedReplicas(3) != 3 {
			t.Errorf("what is left is not brought to a disk again: %+v", now)
		}
	})
}

// A broker that stops responding during the check prevents the declaration.
func TestOnlyUnrecoverableBatchesAreDeclaredLost(t *testing.T) {
	inv.Covers(t, "INV-R5", "INV-R13")
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.service()
		topic := w.AddTopic("t")
		seg := w.AddSealed(topic, brokerA, brokerB, brokerC)
		w.Evict(topic, seg)
		places := []metadata.LostRegion{
			{Pos: 300, Bytes: 200, Base: 3, Records: 2, Appended: 1},
			{Pos: 700, Bytes: 200, Base: 7, Records: 1, Appended: 1},
		}
		w.Do(func() {
			w.Assembled = rangelog.Recorded{End: 10, Bytes: 1000, Digest: 5}
			w.Lost = places[1:]
			w.Silent = []storage.BrokerID{brokerB}
		})
		if _, err := c.Resolve(t.Context(), seg.ID, offset(7), false); !errors.Is(err, storage.ErrConflict) ||
			!strings.Contains(err.Error(), "may hold more") {
			t.Errorf("a broker was silent: %v", err)
		}
		w.Do(func() { w.Silent = nil })
		plan, err := c.Resolve(t.Context(), seg.ID, nil, false)
		if err != nil || plan.CanLoseFrom == nil || *plan.CanLoseFrom != 7 ||
			!strings.HasPrefix(plan.Advice, "1 offsets, starting at 7") ||
			!strings.Contains(plan.Advice, "2 later offsets") {
			t.Fatalf("got %+v, %v; want one lost offset at 7, and 2 later ones", plan, err)
		}
		if _, err := c.Resolve(t.Context(), seg.ID, offset(7), false); err != nil {
			t.Fatal(err)
		}
		now := w.Segment(seg.ID)
		if end, bytes, digest := now.Remaining(); end != 10 || bytes != 1000 || digest != 5 ||
			!slices.Equal(now.Loss().Regions, places[1:]) || !now.Outdated() {
			t.Errorf("what remains is recorded as %d, %d bytes, %x, %+v", end, bytes, digest, now.Loss())
		}
		if plan, err = c.Resolve(t.Context(), seg.ID, nil, false); err != nil || plan.CanLoseFrom != nil {
			t.Errorf("nothing more is lost: %+v, %v", plan, err)
		}
		// With placeholders the digest matches; a restore knows the digest but not the lost
		// regions.
		w.Do(func() { w.Lost = places })
		if plan, err = c.Resolve(t.Context(), seg.ID, nil, false); err != nil || plan.CanLoseFrom == nil ||
			*plan.CanLoseFrom != 3 {
			t.Errorf("data that no broker holds was reported as present: %+v, %v", plan, err)
		}
		w.Do(func() { w.Assembled.Digest = 6 })
		if _, err := c.Resolve(t.Context(), seg.ID, offset(3), false); err != nil ||
			!slices.Equal(w.Segment(seg.ID).Loss().Regions, places) {
			t.Errorf("more was lost: %v, %+v", err, w.Segment(seg.ID).Loss())
		}
	})
}

func TestRestartOfADecommissioningBrokerIsNoLoss(t *testing.T) {
	w := newWorld(t, brokerA, brokerB, brokerC)
	c := w.service()
	for _, id := range w.AddSealed(w.AddTopic("t"), brokerB, brokerC).Replicas {
		w.UpdateBroker(id, func(b *root.Broker) { b.State = root.BrokerDecommissioning })
	}
	w.AddSealed(w.AddTopic("u"), brokerB, brokerC)
	for absent, want := range map[time.Duration]int{time.Second: 0, replaceAfter + time.Second: 2} {
		w.Do(func() { w.Absent[brokerB], w.Absent[brokerC] = absent, absent })
		if found := c.FindIncomplete(t.Context()); len(found) != want {
			t.Errorf("after %v offline, the incomplete segments are %v", absent, found)
		}
	}
}
