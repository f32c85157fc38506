package tier

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/segment/segmenttest"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// unexplained are the objects of segments in a store whose range no manifest names there.
func unexplained(t *testing.T, s *memstore.Store) (out []string) {
	t.Helper()
	err := objectstore.Each(t.Context(), s, tiering.SegmentPrefix(cluster), func(o objectstore.Info) error {
		n, err := tiering.ParseKey(cluster, o.Key)
		if err != nil {
			return err
		}
		// The store may have spoilt one that was not counted.
		m, _, err := manifest.NewestReadable(t.Context(), s, cluster, n.Segment.Range.Topic)
		if errors.Is(err, objectstore.ErrNotFound) || errors.Is(err, storage.ErrCorrupt) ||
			err == nil && m.Range(n.Segment.Range) == nil {
			out = append(out, o.Key)
			err = nil
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return out
}

// Under broker crashes and store failures, a manifest always covers every object's range, so all
// recorded uploads are restorable even if no leader wrote a manifest.
func TestNoObjectWithoutAManifest(t *testing.T) {
	inv.Covers(t, "INV-T14")
	for seed := range uint64(5) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			bubble(t, func(t *testing.T, w *world) {
				rng := rand.New(rand.NewPCG(seed, 3))
				w.leader = 0
				w.startAll()
				faults := []memstore.FaultKind{
					memstore.Internal500, memstore.LostReply, memstore.HangBefore, memstore.WrongBody,
				}
				all := []storage.BrokerID{brokerA, brokerB, brokerC}
				for i := range 10 {
					topic := w.topic(fmt.Sprint("t", i), 1+rng.IntN(2))
					w.store.Inject(memstore.Fault{
						Kind: faults[rng.IntN(len(faults))], Op: memstore.Put, Prefix: manifest.Prefix(cluster),
						Times: 1 + rng.IntN(8),
					})
					rng.Shuffle(3, func(i, k int) { all[i], all[k] = all[k], all[i] })
					for range 1 + rng.IntN(3) {
						w.seal(topic, 0, 1+rng.IntN(3), all...)
					}
					b := w.brokers[all[rng.IntN(3)]]
					b.kill()
					for range 25 {
						pass(time.Duration(rng.IntN(2000)) * time.Millisecond)
						if bad := unexplained(t, w.store); len(bad) > 0 {
							t.Fatalf("seed %d: no manifest explains %v", seed, bad)
						}
					}
					b.start()
				}
				w.store.Heal()
				w.await("all in the bucket", w.tiered)
				was := map[storage.TopicUID][]byte{}
				for _, topic := range w.CachedTopics(0) {
					was[topic.UID] = w.brokers[brokerA].batches(topic)
				}
				w.killAll()

				n := newWorld(t)
				defer n.killAll()
				n.cluster, n.others = storage.ClusterID{8}, map[string]*memstore.Store{"mem:/old": w.store}
				n.startAll()
				plans, err := n.brokers[brokerA].service.Restore.Plans(t.Context(), "mem:/old", cluster,
					restore.Options{})
				if err != nil || len(plans) != len(was) {
					t.Fatalf("%d of %d topics come back, %v", len(plans), len(was), err)
				}
				for _, p := range plans {
					if _, err := n.brokers[brokerA].service.Restore.Topic(t.Context(), "mem:/old", cluster, p.UID,
						restore.Options{}); err != nil {
						t.Fatal(err)
					}
					if got := n.brokers[brokerA].batches(n.record(p.UID)); !bytes.Equal(got, was[p.UID]) {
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
	bubble(t, func(t *testing.T, w *world) {
		w.leader = 0
		w.others = map[string]*memstore.Store{"mem:/other": memstore.New(memstore.Config{})}
		topic := w.topic("orders", 1)
		w.seal(topic, 0, 2, brokerA)
		w.store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Put, Prefix: manifest.Prefix(cluster)})
		a := w.brokers[brokerA]
		a.start()
		pass(time.Hour)
		if st := a.service.Status(); st.Waiting != 1 || len(st.Buckets) != 1 ||
			!strings.Contains(st.Buckets[0].Failing, "manifest") {
			t.Errorf("%+v", st)
		}
		w.store.Heal()
		w.await("all in the bucket", w.tiered)
		manifests := func(s *memstore.Store) int {
			versions, err := manifest.Versions(t.Context(), s, manifest.Ref{Cluster: cluster, Topic: topic.UID})
			if err != nil {
				t.Fatal(err)
			}
			return len(versions)
		}
		for range 3 {
			w.seal(topic, 0, 2, brokerA)
			w.await("all in the bucket", w.tiered)
		}
		if n := manifests(w.store); n != 1 {
			t.Errorf("%d manifests for one range", n)
		}
		w.do(func() { w.policy.Bucket = "mem:/other" })
		w.seal(topic, 0, 2, brokerA)
		w.await("all in the bucket", w.tiered)
		if n := manifests(w.others["mem:/other"]); n != 1 || len(unexplained(t, w.others["mem:/other"])) > 0 {
			t.Errorf("%d manifests in the other bucket", n)
		}
	})
}

// The new object holds less than older manifests describe, so the manifest must be written first.
func TestManifestRecordsLossBeforeUpload(t *testing.T) {
	inv.Covers(t, "INV-T14")
	bubble(t, func(t *testing.T, w *world) {
		w.leader = 0
		w.do(func() { w.root.TieringPaused = true })
		topic := w.topic("orders", 1)
		seg, a := w.seal(topic, 0, 5, brokerA), w.brokers[brokerA]
		a.start()
		if _, err := a.service.Manifests.WriteTopic(t.Context(), "orders", topic.UID); err != nil {
			t.Fatal(err)
		}
		left := segmenttest.Build(t, seg.ID, seg.Base, 3)
		w.must(&metadata.ResolveSegment{
			TopicName: "orders", Topic: topic.UID, Segment: seg.ID, ExpectVersion: uint64(seg.ReplicaVersion),
			Nonce: w.nonce(), LostFrom: left.End.Next(), DataBytes: uint64(left.Bytes), Digest: left.Digest, Time: 5,
		})
		w.do(func() { a.disk[seg.ID], w.made[seg.ID], w.root.TieringPaused = left.File, left, false })
		w.await("all in the bucket", w.tiered)
		m, err := manifest.Newest(t.Context(), w.store, cluster, topic.UID)
		if err != nil {
			t.Fatal(err)
		}
		if l := m.Ranges[0].Segments[0].Loss; l == nil || l.Digest != left.Digest {
			t.Errorf("the loss is %+v", l)
		}
	})
}
