package tier_test

import (
	"testing"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

func TestBacklogIncludesADrainingTopic(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		topic, _ := w.FlushedTopic(t)
		w.Store.Inject(memstore.Fault{Kind: memstore.Internal500, Op: memstore.Put})
		seg := w.Seal(topic, 0, 10, BrokerA)
		w.MustApply(&metadata.DeleteTopic{
			Name: topic.Name, Nonce: w.NextNonce(), Time: storage.Time(time.Now().UnixNano()),
			Grace: storage.Time(time.Hour), Drain: true,
		})
		Pass(time.Minute)
		s := w.Brokers[BrokerA].Service
		if got := s.Status(); got.Waiting != 1 || got.Bytes != seg.DataBytes || got.Oldest < time.Minute {
			t.Errorf("got %+v, want a segment of %d bytes that has waited for a minute", got, seg.DataBytes)
		}
		w.Store.Heal()
		w.Await("the backlog is uploaded", func() bool { return s.Status().Waiting == 0 })
	})
}
