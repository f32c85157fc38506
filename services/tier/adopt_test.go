package tier_test

import (
	"testing"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/services/tier/restore"
)

// manualAdoption keeps the background job from adopting a topic before its test does.
var manualAdoption = restore.Options{WithoutAdoption: true}

func TestAdoptionContinuesAfterAnUnusedReservation(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		w.Store = newSlowStore()
		topic := w.CreateTopic("orders", 1)
		w.Seal(topic, 0, 2, BrokerA)
		second := w.Seal(topic, 0, 2, BrokerA).ID
		w.StartAll()
		if err := w.Brokers[BrokerA].Service.Flush(t.Context(), "orders", nil); err != nil {
			t.Fatal(err)
		}
		w.KillAll()

		n := w.WithSource()
		defer n.KillAll()
		n.StartAll()
		s := n.Brokers[BrokerA].Service.Restore
		if _, err := s.Topic(t.Context(), "mem:/old", ClusterID, topic.UID, manualAdoption); err != nil {
			t.Fatal(err)
		}
		const repeats = 5
		n.Do(func() {
			n.BeforeTier = func(cmd metadata.TierCommand) error {
				if raise, ok := cmd.(*metadata.RaiseAttempt); ok && raise.Segment == second && raise.Expect < repeats {
					n.MustApply(raise) // as if it were proposed twice
				}
				return nil
			}
		})
		err := s.Adopt(t.Context(), "orders", nil)
		seg := n.Topic(topic.UID).Segment(second)
		if err != nil || seg.Object.Origin != nil || seg.Attempt != repeats+1 {
			t.Fatalf("the second segment is %+v: %v", seg, err)
		}
	})
}
