package tier_test

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/segment/segmenttest"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// Under broker crashes and store failures, a manifest always covers every object's range, so all
// recorded uploads are restorable even if no leader wrote a manifest.
func TestNoObjectWithoutAManifest(t *testing.T) {
	inv.Covers(t, "INV-T14")
	for seed := range uint64(5) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			Bubble(t, func(t *testing.T, w *World) {
				rng := rand.New(rand.NewPCG(seed, 3))
				w.Coordinator = 0
				w.StartAll()
				faults := []memstore.FaultKind{
					memstore.Internal500, memstore.LostReply, memstore.HangBefore, memstore.WrongBody,
				}
				all := []storage.BrokerID{BrokerA, BrokerB, BrokerC}
				for i := range 10 {
					topic := w.CreateTopic(fmt.Sprint("t", i), 1+rng.IntN(2))
					w.Store.Inject(memstore.Fault{
						Kind: faults[rng.IntN(len(faults))], Op: memstore.Put, Prefix: manifest.Prefix(ClusterID),
						Times: 1 + rng.IntN(8),
					})
					rng.Shuffle(3, func(i, k int) { all[i], all[k] = all[k], all[i] })
					for range 1 + rng.IntN(3) {
						w.Seal(topic, 0, 1+rng.IntN(3), all...)
					}
					b := w.Brokers[all[rng.IntN(3)]]
					b.Kill()
					for range 25 {
						Pass(time.Duration(rng.IntN(2000)) * time.Millisecond)
						if bad := ListUnexplained(t, w.Store); len(bad) > 0 {
							t.Fatalf("seed %d: no manifest explains %v", seed, bad)
						}
					}
					b.Start()
				}
				w.Store.Heal()
				w.Await("all in the bucket", w.Tiered)
				was := map[storage.TopicUID][]byte{}
				for _, topic := range w.CachedTopics(0) {
					was[topic.UID] = batches(w.Brokers[BrokerA], topic)
				}
				w.KillAll()

				n := NewWorld(t)
				defer n.KillAll()
				n.Cluster, n.Others = storage.ClusterID{8}, map[string]*memstore.Store{"mem:/old": w.Store}
				n.StartAll()
				plans, err := n.Brokers[BrokerA].Service.Restore.Plans(t.Context(), "mem:/old", ClusterID,
					restore.Options{})
				if err != nil || len(plans) != len(was) {
					t.Fatalf("%d of %d topics come back, %v", len(plans), len(was), err)
				}
				for _, p := range plans {
					if _, err := n.Brokers[BrokerA].Service.Restore.Topic(t.Context(), "mem:/old", ClusterID, p.UID,
						restore.Options{}); err != nil {
						t.Fatal(err)
					}
					if got := batches(n.Brokers[BrokerA], n.Topic(p.UID)); !bytes.Equal(got, was[p.UID]) {
						t.Errorf("seed %d, topic %s: %d bytes came back of %d", seed, p.Name, len(got), len(was[p.UID]))
					}
				}
			})
		})
	}
}

// Uploads stop while manifests fail, and resume automatically. One manifest per range and bucket
// suffices.
func TestUploadsWaitForTheirManifest(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		w.Coordinator = 0
		w.Others = map[string]*memstore.Store{"mem:/other": memstore.New(memstore.Config{})}
		topic := w.CreateTopic("orders", 1)
		w.Seal(topic, 0, 2, BrokerA)
		w.Store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Put, Prefix: manifest.Prefix(ClusterID)})
		a := w.Brokers[BrokerA]
		a.Start()
		Pass(time.Hour)
		if st := a.Service.Status(); st.Waiting != 1 || len(st.Buckets) != 1 ||
			!strings.Contains(st.Buckets[0].Failing, "manifest") {
			t.Errorf("got %+v, want Waiting 1, 1 bucket and the text %q", st, "manifest")
		}
		w.Store.Heal()
		w.Await("all in the bucket", w.Tiered)
		manifests := func(s *memstore.Store) int {
			versions, err := manifest.Versions(t.Context(), s, manifest.Ref{Cluster: ClusterID, Topic: topic.UID})
			if err != nil {
				t.Fatal(err)
			}
			return len(versions)
		}
		for range 3 {
			w.Seal(topic, 0, 2, BrokerA)
			w.Await("all in the bucket", w.Tiered)
		}
		if n := manifests(w.Store); n != 1 {
			t.Errorf("%d manifests for one range", n)
		}
		w.Do(func() { w.Policy.Bucket = "mem:/other" })
		w.Seal(topic, 0, 2, BrokerA)
		w.Await("all in the bucket", w.Tiered)
		if n := manifests(w.Others["mem:/other"]); n != 1 || len(ListUnexplained(t, w.Others["mem:/other"])) > 0 {
			t.Errorf("%d manifests in the other bucket", n)
		}
	})
}

// The new object holds less than older manifests describe, so the manifest must be written first.
func TestManifestRecordsLossBeforeUpload(t *testing.T) {
	inv.Covers(t, "INV-T14")
	Bubble(t, func(t *testing.T, w *World) {
		w.Coordinator = 0
		w.Do(func() { w.Root.TieringPaused = true })
		topic := w.CreateTopic("orders", 1)
		seg, a := w.Seal(topic, 0, 5, BrokerA), w.Brokers[BrokerA]
		a.Start()
		if _, err := a.Service.Manifests.WriteTopic(t.Context(), "orders", topic.UID); err != nil {
			t.Fatal(err)
		}
		left := segmenttest.Build(t, seg.ID, seg.Base, 3)
		w.MustApply(&metadata.ResolveSegment{
			TopicName:     "orders",
			Topic:         topic.UID,
			Segment:       seg.ID,
			ExpectVersion: uint64(seg.ReplicaVersion),
			Nonce:         w.NextNonce(),
			LostFrom:      left.End.Next(),
			DataBytes:     uint64(left.Bytes),
			Digest:        left.Digest,
			Time:          5,
		})
		w.Do(func() { a.Disk[seg.ID], w.Made[seg.ID], w.Root.TieringPaused = left.File, left, false })
		w.Await("all in the bucket", w.Tiered)
		m, err := manifest.Newest(t.Context(), w.Store, ClusterID, topic.UID)
		if err != nil {
			t.Fatal(err)
		}
		if l := m.Ranges[0].Segments[0].Loss; l == nil || l.Digest != left.Digest {
			t.Errorf("the loss is %+v", l)
		}
	})
}
