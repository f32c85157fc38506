package coordinator

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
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
			if !errors.Is(err, c.want) || err == nil && 3-w.CountFences() >= c.quorum {
				t.Errorf("%+v: %d fences, %v", c, w.CountFences(), err)
			}
		})
	}
}
