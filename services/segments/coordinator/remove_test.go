package coordinator

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

func TestDeletedTopicIsFencedBelowItsQuorum(t *testing.T) {
	inv.Covers(t, "INV-P11")
	for _, c := range []struct {
		quorum int
		hung   []storage.BrokerID
		want   error
	}{
		{2, nil, nil},
		{2, []storage.BrokerID{brokerC}, nil},
		{2, []storage.BrokerID{brokerB, brokerC}, storage.ErrUnavailable},
		{3, []storage.BrokerID{brokerB, brokerC}, nil},
	} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t, brokerA, brokerB, brokerC)
			topic := w.AddTopic("orders")
			w.AddOpen(topic, c.quorum, brokerC, brokerB, brokerA)
			for _, b := range c.hung {
				w.Brokers[b].Hangs = true
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			err := New(Config{Self: brokerA}, w.deps()).FenceTopic(ctx, w.Topic(topic.UID))
			if !errors.Is(err, c.want) || (err == nil && 3-w.CountFences() >= c.quorum) {
				t.Errorf("%+v: %d fences, %v", c, w.CountFences(), err)
			}
		})
	}
}

// The bucket and the replicas do not wait for each other, and the metadata waits for both.
func TestDeletionIsRecordedWhileABrokerIsOffline(t *testing.T) {
	inv.Covers(t, "INV-F3")
	for _, brokerReturnsFirst := range []bool{false, true} {
		bubble(t, func(t *testing.T) {
			w := newWorld(t, brokerA, brokerB, brokerC)
			c := w.coordinator()
			var bucketWorks atomic.Bool
			var recorded atomic.Int32
			c.deps.BeforeTopicRemoval = func(context.Context, *metadata.Topic) error {
				if !bucketWorks.Load() {
					return storage.ErrUnavailable
				}
				recorded.Add(1)
				return nil
			}
			topic := w.AddTopic("t")
			w.AddSealed(topic, brokerA, brokerB, brokerC)
			w.MustApply(&metadata.DeleteTopic{Name: topic.Name, UID: topic.UID, Nonce: metadata.Nonce{9}, Time: 4})
			w.Do(func() { w.Brokers[brokerC].Unreachable = !brokerReturnsFirst })
			bucketWorks.Store(!brokerReturnsFirst)
			c.spawn(c.reconcileLoop)
			after(time.Minute)
			if _, there := w.CachedTopicByUID(topic.UID); !there || (!brokerReturnsFirst && recorded.Load() != 1) {
				t.Errorf("the topic exists: %v; its deletion was recorded %d times", there, recorded.Load())
			}
			w.Do(func() { w.Brokers[brokerC].Unreachable = false })
			bucketWorks.Store(true)
			after(time.Minute)
			if _, there := w.CachedTopicByUID(topic.UID); there || recorded.Load() != 1 {
				t.Errorf("the topic exists: %v; its deletion was recorded %d times", there, recorded.Load())
			}
		})
	}
}
