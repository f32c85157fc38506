package coordinator

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/services/internal/fakecluster"
	"github.com/malachilog/malachi/services/segments/replica"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

// servedUntilFenced is a Local whose segment is served until its replica on brokerA is fenced.
type servedUntilFenced struct {
	Local
	w  *world
	id storage.SegmentID
}

func (s servedUntilFenced) Serving() (loads []replica.Load) {
	s.w.Do(func() {
		if s.w.Brokers[brokerA].Fenced == 0 {
			loads = []replica.Load{{Segment: s.id}}
		}
	})
	return loads
}

func TestHandOverLastsUntilTheNextSegmentIsServed(t *testing.T) {
	for name, c := range map[string]struct {
		script func(*fakecluster.Broker)
		left   int
	}{
		"slow open":    {func(b *fakecluster.Broker) { b.OpenDelay = openTimeout / 4 }, 0},
		"blocked seal": {func(b *fakecluster.Broker) { b.Hangs = b.ID != brokerA }, 1},
	} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t, brokerA, brokerB, brokerC)
			seg, coordinator := w.AddOpen(w.AddTopic("t"), 2, brokerA, brokerB, brokerC), w.coordinator()
			coordinator.deps.Local = servedUntilFenced{w: w, id: seg.ID}
			for _, b := range w.Brokers {
				b.FenceResponse.End, b.FenceResponse.Pos = 1, 100
				c.script(b)
			}
			ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
			defer cancel()
			left := coordinator.HandOver(ctx)
			primary := w.Topic(seg.ID.Range.Topic).Range(seg.ID.Range).Open.Primary()
			w.Do(func() {
				opens := w.Brokers[primary].Opened
				if left != c.left || (left == 0 && (primary == brokerA || opens == 0)) {
					t.Errorf("%s: %d left, and the primary %s has opened %d", name, left, primary, opens)
				}
			})
		})
	}
}

// The new segment would be empty when its primary stops, and no further one follows an empty one.
func TestStoppingBrokerBecomesThePrimaryOfNoRange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c, reason := w.coordinator(), replication.ReasonDrain
		for _, b := range w.Brokers {
			b.FenceResponse.End, b.FenceResponse.Pos = 1, 100
		}
		for i := range 30 {
			id := w.AddOpen(w.AddTopic(fmt.Sprint("t", i)), 2, brokerB, brokerA, brokerC).ID
			if err := c.handleSealRequest(id, reason, brokerB); err != nil {
				t.Fatal(err)
			}
			synctest.Wait()
			if next := w.Topic(id.Range.Topic).Range(id.Range).Open; next.ID == id || next.Primary() == brokerB {
				t.Fatalf("after a seal for the reason %q, %s is open on %v", reason, next.ID, next.Replicas)
			}
			reason = replication.ReasonFenced
		}
	})
}
