package tier_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// Retention continues for all topics, and topics in other buckets are unaffected.
func TestUnresponsiveBucketDoesNotBlockOthers(t *testing.T) {
	if testing.Short() {
		t.Skip("long simulation; make test ALL=1 runs it")
	}
	inv.Covers(t, "INV-T9")
	Bubble(t, func(t *testing.T, w *World) {
		silent, well := memstore.New(memstore.Config{}), memstore.New(memstore.Config{})
		w.Others = map[string]*memstore.Store{"mem:/silent": silent, "mem:/well": well}
		w.Buckets = map[string]string{}
		var topics []*metadata.Topic
		for i := range 40 {
			name := fmt.Sprintf("t%03d", i)
			w.Buckets[name] = []string{"mem:/silent", "mem:/well"}[i%2]
			topic := w.CreateTopic(name, 1)
			w.Seal(topic, 0, 1, BrokerA, BrokerB)
			topics = append(topics, topic)
		}
		w.StartAll()
		w.Await("all in the buckets", w.Tiered)
		Pass(5 * time.Minute)
		silent.Inject(memstore.Fault{Kind: memstore.HangBefore})
		for _, topic := range topics {
			w.Seal(topic, 0, 1, BrokerA, BrokerB)
		}
		w.KillAll()
		w.Do(func() {
			w.Policy.RetentionAge, w.Policy.LocalAge = tiering.Max(4*time.Minute), tiering.Max(time.Duration(0))
		})
		w.StartAll()
		Pass(2 * time.Minute)
		for i, topic := range topics {
			now := w.Topic(topic.UID)
			r := now.Ranges()[0]
			if r.Start != r.Sealed[0].End.Next() {
				t.Errorf("%s: retention waits for a bucket", topic.Name)
			}
			if i%2 == 0 {
				continue
			}
			if seg := r.Sealed[1]; seg.Object == nil {
				t.Errorf("%s: not uploaded", topic.Name)
			}
			if m := newest(t, well, topic.UID); m.Ranges[0].Start != r.Start {
				t.Errorf("%s: its bucket was not notified", topic.Name)
			}
		}
		Pass(2 * time.Hour)
		for i, topic := range topics {
			if n := len(w.Topic(topic.UID).Ranges()[0].Sealed); i%2 == 1 && n != 0 {
				t.Errorf("%s: %d segments that have expired are still there", topic.Name, n)
			}
		}
	})
}

// TestManifestWritesAreRateLimited: however many segments a topic gets and loses, its manifest is
// written once a minute at most.
func TestManifestWritesAreRateLimited(t *testing.T) {
	if testing.Short() {
		t.Skip("long simulation; make test ALL=1 runs it")
	}
	Bubble(t, func(t *testing.T, w *World) {
		w.Policy.RetentionAge = tiering.Max(15 * time.Minute)
		topic := w.CreateTopic("orders", 1)
		w.Brokers[BrokerA].Start()
		for range 6 * 90 { // the grace is an hour
			w.Seal(topic, 0, 1, BrokerA)
			for range 10 {
				Pass(time.Second)
				w.Do(func() { w.Root.PolicyVersion++ }) // this test has no watch notifications
			}
		}
		if first := w.Topic(topic.UID).Ranges()[0].Sealed[0].ID.Seq; first == 0 {
			t.Fatal("no segment was forgotten")
		}
		n := 0
		err := objectstore.Each(t.Context(), w.Store, manifest.Prefix(ClusterID)+topic.UID.String(),
			func(o objectstore.Info) error {
				if time.Since(o.Modified) < 30*time.Minute {
					n++
				}
				return nil
			})
		if err != nil || n == 0 || n > 31 {
			t.Errorf("%d manifests in 30 minutes, %v", n, err)
		}
	})
}

// The store rejects one topic's storage class.
func TestRejectedTopicDoesNotBlockOthers(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		refused, other := w.CreateTopic("refused", 1), w.CreateTopic("other", 1)
		w.Store.Inject(memstore.Fault{
			Kind: memstore.Invalid400, Op: memstore.Put, Prefix: tiering.TopicPrefix(ClusterID, refused.UID),
		})
		for range 3 {
			w.Seal(refused, 0, 2, BrokerA)
		}
		Pass(time.Second)
		for range 20 {
			w.Seal(other, 0, 2, BrokerA)
		}
		w.StartAll()
		Pass(time.Minute)
		for _, seg := range w.Topic(other.UID).Ranges()[0].Sealed {
			if seg.Object == nil {
				t.Fatalf("segment %d is not in the bucket after a minute", seg.ID.Seq)
			}
		}
		w.Store.Heal()
		w.Await("all in the bucket", w.Tiered)
	})
}
