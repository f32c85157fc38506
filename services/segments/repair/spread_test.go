package repair

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/cluster/redundancy"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/storage"
)

func TestSealedSegmentSpreadsToAZoneThatHasReturned(t *testing.T) {
	inv.Covers(t, "INV-Z1")
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC, brokerD)
		w.SetZones("a", "b", "c", "a")
		w.SetIntact(true)
		topic := w.AddTopic("t")
		w.Absent[brokerC] = time.Second
		w.Candidates()
		local, uploaded := w.AddSealed(topic, brokerA, brokerB, brokerD), w.AddSealed(topic, brokerA, brokerB, brokerD)
		w.Upload(topic, uploaded)
		w.Absent[brokerC] = 0
		if on := w.steps(local.ID); slices.Contains(on, brokerC) {
			t.Fatal("a replica moved to a broker that has only just returned")
		}
		<-time.After(redundancy.SettleDelay(replaceAfter))
		if cmd := w.step(w.service(), uploaded.ID); cmd != nil {
			t.Errorf("an uploaded segment moves: %+v", cmd)
		}
		if on := w.steps(local.ID); len(on) != 3 || !slices.Contains(on, brokerB) || !slices.Contains(on, brokerC) {
			t.Errorf("replicas %v, want one in each zone", on)
		}
		if n := len(w.Commands); n != 4 || w.Commands[0] != "incoming c3" {
			t.Errorf("commands %v, want one copy and one drop", w.Commands)
		}
	})
}

func TestLostReplicaOfUploadedSegmentIsCopiedOnlyIfNeeded(t *testing.T) {
	inv.Covers(t, "INV-T2")
	offline := func(w *world) { w.Absent[brokerC] = replaceAfter }
	copied, evicted := []storage.BrokerID{brokerA, brokerB, brokerD}, []storage.BrokerID{brokerA, brokerB}
	for name, c := range map[string]struct {
		arrange func(*world)
		want    []storage.BrokerID
	}{
		"verified object":   {offline, evicted},
		"unverified object": {func(w *world) { offline(w); w.ObjectErr = storage.ErrCorrupt }, copied},
		"no spare broker": {
			func(w *world) { offline(w); w.Absent[brokerD] = time.Second }, []storage.BrokerID{brokerA, brokerB, brokerC},
		},
	} {
		w := newWorld(t, brokerA, brokerB, brokerC, brokerD)
		w.SetIntact(true)
		topic := w.AddTopic("t")
		seg, last := w.AddSealed(topic, brokerA, brokerB, brokerC), w.AddSealed(topic, brokerA, brokerB, brokerC)
		w.Upload(topic, seg)
		w.Upload(topic, last)
		c.arrange(w)
		s := w.service()
		w.Self = brokerD
		target := w.service()
		for range 3 {
			s.addReplicas(t.Context(), s.listTopics(true))
			target.Upkeep.Heal(t.Context(), watch.Changes{All: true})
			s.dropReplicas(t.Context(), s.listTopics(true))
		}
		if now := w.Segment(seg.ID); !slices.Equal(now.Replicas, c.want) || now.WantedReplicas(3) != len(c.want) {
			t.Errorf("%s: replicas %v of %d, want %v", name, now.Replicas, now.WantedReplicas(3), c.want)
		}
		if n := len(w.Segment(last.ID).Replicas); n != 3 {
			t.Errorf("%s: the last segment of the range has %d replicas", name, n)
		}
	}
}

func TestSegmentsWithoutAnObjectAreRepairedFirst(t *testing.T) {
	w := newWorld(t, brokerA, brokerB, brokerC)
	topic := w.AddTopic("t")
	uploaded, local := w.AddSealed(topic, brokerA, brokerB), w.AddSealed(topic, brokerA, brokerB)
	w.Upload(topic, uploaded)
	var order []storage.SegmentID
	for _, seg := range listSealedByRisk(w.service().listTopics(true)) {
		order = append(order, seg.ID)
	}
	if want := []storage.SegmentID{local.ID, uploaded.ID}; !slices.Equal(order, want) {
		t.Errorf("order %v, want %v", order, want)
	}
}
