package repair

import (
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/space"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
)

// addDraining returns a draining topic and its only sealed segment.
func (w *world) addDraining(set ...storage.BrokerID) (*metadata.Topic, storage.SegmentID) {
	t := w.AddTopic("t")
	seg := w.AddSealed(t, set...)
	w.MustApply(&metadata.DeleteTopic{Name: t.Name, UID: t.UID, Nonce: metadata.Nonce{0xde}, Time: 1, Drain: true})
	return w.Topic(t.UID), seg.ID
}

func TestFullBrokerKeepsOnlyTheLastCompleteReplicaOfADrain(t *testing.T) {
	inv.Covers(t, "INV-B8", "INV-B10")
	holding := func(r rangelog.Recorded) func(*world) {
		return func(w *world) { w.Brokers[brokerB].Verified = wire.Prefix{Found: true, Recorded: r} }
	}
	for other, c := range map[string]struct {
		prepare func(*world)
		leaves  bool
	}{
		"complete":    {func(w *world) { w.SetIntact(true, brokerB) }, true},
		"unreachable": {func(w *world) { w.Brokers[brokerB].Unreachable = true }, true},
		"missing":     {func(*world) {}, false},
		"shorter":     {holding(rangelog.Recorded{End: 4}), false},
		"different":   {holding(rangelog.Recorded{End: 10, Bytes: 1000, Digest: 1}), false},
		"lost":        {func(w *world) { w.DeclareLost(brokerB) }, false},
	} {
		w := newWorld(t, brokerA, brokerB, brokerC)
		topic, id := w.addDraining(brokerA, brokerB)
		c.prepare(w)
		isLeaving, err := w.service().GiveUpDrain(t.Context(), topic)
		if hasLeft := !isAssigned(w.Segment(id), brokerA); err != nil || isLeaving != c.leaves || hasLeft != c.leaves {
			t.Errorf("beside a replica that is %s: got %t, %v and the replicas %v; want it to leave: %t",
				other, isLeaving, err, w.Segment(id).Replicas, c.leaves)
		}
	}
}

func TestDrainIsNotCopiedToABrokerThatItWouldLeaveShort(t *testing.T) {
	inv.Covers(t, "INV-B10")
	w := newWorld(t, brokerA, brokerB, brokerC)
	w.SetIntact(true)
	_, id := w.addDraining(brokerA, brokerB)
	w.Disks = map[storage.BrokerID]*space.Report{brokerC: {Free: 3499, Reserve: 1000}} // the segment has 1,000 bytes
	if cmd := w.step(w.service(), id); cmd != nil {
		t.Fatalf("got %+v, want no copy", cmd)
	}
	w.Disks[brokerC].Free++
	if got, want := w.steps(id), []storage.BrokerID{brokerA, brokerB, brokerC}; !slices.Equal(got, want) {
		t.Errorf("got the replicas %v, want %v", got, want)
	}
}
