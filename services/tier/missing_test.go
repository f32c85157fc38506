package tier_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// Flush re-uploads missing objects and manifests, on any broker. An object without a replica is an
// error but does not block the rest.
func TestFlushVerifiesObjectsExist(t *testing.T) {
	inv.Covers(t, "INV-T1")
	Bubble(t, func(t *testing.T, w *World) {
		w.ScrubInterval = 10_000 * time.Hour
		topic := w.CreateTopic("orders", 1)
		gone := w.Seal(topic, 0, 2, BrokerA)
		for range 3 {
			w.Seal(topic, 0, 2, BrokerB, BrokerA)
		}
		w.StartAll()
		flush := func() error { return w.Brokers[BrokerC].Service.Flush(t.Context(), "orders", nil) }
		if err := flush(); err != nil {
			t.Fatal(err)
		}
		w.EmptyBucket()
		if err := flush(); err != nil {
			t.Fatal(err)
		}
		w.CheckBucket(true)
		if _, err := manifest.Newest(t.Context(), w.Store, ClusterID, topic.UID); err != nil {
			t.Error(err)
		}
		if _, err := manifest.NewestCluster(t.Context(), w.Store, ClusterID); err != nil {
			t.Error(err)
		}

		seg := w.Topic(topic.UID).Segment(gone.ID)
		w.MustApply(&metadata.DropLocal{
			TopicName: "orders", Topic: topic.UID, Segment: seg.ID, ExpectVersion: uint64(seg.ReplicaVersion),
		})
		w.Await("one evicted", func() bool { return len(w.Topic(topic.UID).Segment(gone.ID).Replicas) == 0 })
		w.EmptyBucket()
		if err := flush(); !errors.Is(err, storage.ErrCorrupt) ||
			!strings.Contains(err.Error(), "1 objects are missing") {
			t.Errorf("flush with a lost object: %v", err)
		}
		for _, seg := range w.Topic(topic.UID).Ranges()[0].Sealed {
			if seg.ID != gone.ID && w.Object(w.KeyOf(seg)) == nil {
				t.Errorf("segment %s is not in the bucket", seg.ID)
			}
		}
		if n := w.Brokers[BrokerC].Service.Status().Missing; n != 1 {
			t.Errorf("status tells of %d missing objects", n)
		}
		w.Store.Inject(memstore.Fault{Kind: memstore.Internal500, Op: memstore.List})
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		if err := w.Brokers[BrokerA].Service.Flush(ctx, "orders", nil); !errors.Is(err, storage.ErrUnavailable) {
			t.Errorf("flush while the store does not answer: %v", err)
		}
	})
}

func TestRemountedDirectoryIsReopened(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		w.Seal(topic, 0, 2, BrokerA)
		w.StartAll()
		w.Await("all in the bucket", w.Tiered)
		over := memstore.New(memstore.Config{})
		w.Mounted.Store(over)
		Pass(30 * time.Second)
		seg := w.Seal(topic, 0, 2, BrokerA)
		w.Await("all in the bucket", w.Tiered)
		if _, err := over.Head(t.Context(), w.KeyOf(w.Topic(topic.UID).Segment(seg.ID))); err != nil {
			t.Errorf("it went where the old directory is: %v", err)
		}
	})
}
