package repair

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/space"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/controlplane/workqueue"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
)

// fillDisk makes broker A full, with a replica that is "missing", "corrupt", "empty" or "partial".
func (w *world) fillDisk(seg *metadata.Segment, replica string) *Service {
	s, a := w.service(), w.Brokers[brokerA]
	a.Full, a.Intact, w.HealErr = true, false, storage.ErrDiskFull
	w.Listed = []storage.SegmentID{seg.ID}
	switch replica {
	case "missing":
		w.Listed, w.CopyErr = nil, storage.ErrUnknownSegment
	case "corrupt":
		w.CopyErr = storage.ErrCorrupt
		s.Upkeep.Damaged(seg.ID)
	case "empty":
		w.LiveSegments, a.SealErr, a.FenceResponse.End = w.Listed, storage.ErrGap, 0
	case "partial":
		w.LiveSegments, a.SealErr, a.FenceResponse.End = w.Listed, storage.ErrGap, 5
	}
	return s
}

func (w *world) runUpkeep(s *Service) {
	s.Upkeep.Finish(w.T.Context())
	s.Upkeep.Heal(w.T.Context(), watch.Changes{All: true})
}

func TestCopyThatAFullBrokerLacksIsCountedAndRebuilt(t *testing.T) {
	inv.Covers(t, "INV-N2")
	for _, replica := range []string{"missing", "corrupt", "empty", "partial"} {
		t.Run(replica, func(t *testing.T) {
			w := newWorld(t, brokerA, brokerB, brokerC, brokerD)
			seg := w.AddSealed(w.AddTopic("t"), brokerB, brokerA, brokerC)
			w.SetIntact(true)
			s := w.fillDisk(seg, replica)
			w.runUpkeep(s)
			if got := s.CountUnderReplicated(false); got != (UnderReplication{Segments: 1, Missing: 1000}) {
				t.Errorf("the status counts %+v", got)
			}
			w.HealErr = nil
			if got := w.steps(seg.ID); !slices.Equal(got, []storage.BrokerID{brokerB, brokerC, brokerD}) {
				t.Errorf("the replicas are %v", got)
			}
		})
	}
}

func TestFullBrokerKeepsRecordsThatTooFewOthersHold(t *testing.T) {
	inv.Covers(t, "INV-N2", "INV-R1")
	for fault, verified := range map[string]wire.Prefix{
		"missing":   {},
		"shorter":   {Found: true, Recorded: rangelog.Recorded{End: 4}},
		"different": {Found: true, Recorded: rangelog.Recorded{End: 10, Bytes: 1000, Digest: 1}},
	} {
		for replica, stays := range map[string]bool{"missing": false, "empty": false, "corrupt": true, "partial": true} {
			synctest.Test(t, func(t *testing.T) {
				w := newWorld(t, brokerA, brokerB, brokerC)
				seg := w.AddSealed(w.AddTopic("t"), brokerB, brokerA, brokerC)
				w.SetIntact(true, brokerB)
				w.Brokers[brokerC].Verified = verified
				s := w.fillDisk(seg, replica)
				w.runUpkeep(s)
				if isAssigned(w.Segment(seg.ID), brokerA) != stays || (stays && len(w.Brokers[brokerA].Dropped) > 0) {
					t.Errorf("%s beside %s: the replicas are %v", replica, fault, w.Segment(seg.ID).Replicas)
				}
				w.SetIntact(true, brokerC)
				<-time.After(refusalInterval)
				w.runUpkeep(s)
				if isAssigned(w.Segment(seg.ID), brokerA) {
					t.Errorf("%s beside %s: it still counts after the other replica was repaired", replica, fault)
				}
			})
		}
	}
}

func TestCopiesGoOnlyToBrokersWithRoom(t *testing.T) {
	inv.Covers(t, "INV-N2")
	const brokerE = 0xe5
	w := newWorld(t, brokerA, brokerB, brokerC, brokerD, brokerE)
	w.SetReplicationFactor(2)
	w.SetIntact(true)
	seg, s := w.AddSealed(w.AddTopic("t"), brokerA, brokerB), w.service()
	w.UpdateBroker(brokerB, func(b *root.Broker) { b.State = root.BrokerDecommissioning })
	w.Brokers[brokerC].Full = true
	w.Disks = map[storage.BrokerID]*space.Report{brokerD: {Free: 1500, Reserve: 800}, brokerE: {Free: 999}}
	if cmd := w.step(s, seg.ID); cmd != nil {
		t.Fatalf("no broker has room, but got %+v", cmd)
	}
	queue := workqueue.NewQueue(w.Watch(), 0)
	defer queue.Close()
	if len(s.takeUnsettled(t.Context(), queue)) != 1 {
		t.Error("the topic is not visited while it waits for room")
	}
	w.Disks[brokerE].Free = 1000
	if got := w.steps(seg.ID); !slices.Equal(got, []storage.BrokerID{brokerA, brokerE}) {
		t.Errorf("the replicas are %v", got)
	}
}

func TestIncomingReplicaWithoutRoomIsCanceled(t *testing.T) {
	inv.Covers(t, "INV-N2")
	for _, by := range []string{"target", "coordinator"} {
		w := newWorld(t, brokerA, brokerB, brokerC)
		seg, s := w.AddSealed(w.AddTopic("t"), brokerB, brokerC), w.service()
		w.step(s, seg.ID)
		// A copy in progress has taken its room.
		w.Disks = map[storage.BrokerID]*space.Report{brokerA: {Free: 1}}
		if cmd := w.step(s, seg.ID); cmd != nil || !isAssigned(w.Segment(seg.ID), brokerA) {
			t.Fatalf("the copy is not in progress: %+v", cmd)
		}
		s = w.fillDisk(seg, "missing")
		if by == "target" {
			w.runUpkeep(s)
		} else {
			w.step(s, seg.ID)
		}
		if isAssigned(w.Segment(seg.ID), brokerA) {
			t.Errorf("the %s has not canceled the copy", by)
		}
	}
}
