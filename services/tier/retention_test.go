package tier

import (
	"fmt"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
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
	bubble(t, func(t *testing.T, w *world) {
		silent, well := memstore.New(memstore.Config{}), memstore.New(memstore.Config{})
		w.others = map[string]*memstore.Store{"mem:/silent": silent, "mem:/well": well}
		w.buckets = map[string]string{}
		var topics []*metadata.Topic
		for i := range 40 {
			name := fmt.Sprintf("t%03d", i)
			w.buckets[name] = []string{"mem:/silent", "mem:/well"}[i%2]
			topic := w.topic(name, 1)
			w.seal(topic, 0, 1, brokerA, brokerB)
			topics = append(topics, topic)
		}
		w.startAll()
		w.await("all in the buckets", w.tiered)
		pass(5 * time.Minute)
		silent.Inject(memstore.Fault{Kind: memstore.HangBefore})
		for _, topic := range topics {
			w.seal(topic, 0, 1, brokerA, brokerB)
		}
		w.killAll()
		w.do(func() {
			w.policy.RetentionAge, w.policy.LocalAge = tiering.Max(4*time.Minute), tiering.Max(time.Duration(0))
		})
		w.startAll()
		pass(2 * time.Minute)
		for i, topic := range topics {
			now := w.record(topic.UID)
			r := now.Ranges()[0]
			if r.Start != r.Closed[0].End.Next() {
				t.Errorf("%s: retention waits for a bucket", topic.Name)
			}
			if i%2 == 0 {
				continue
			}
			if seg := r.Closed[1]; seg.Object == nil {
				t.Errorf("%s: not uploaded", topic.Name)
			}
			if m := newest(t, well, topic.UID); m.Ranges[0].Start != r.Start {
				t.Errorf("%s: its bucket was not notified", topic.Name)
			}
		}
		pass(2 * time.Hour)
		for i, topic := range topics {
			if n := len(w.record(topic.UID).Ranges()[0].Closed); i%2 == 1 && n != 0 {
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
	bubble(t, func(t *testing.T, w *world) {
		w.policy.RetentionAge = tiering.Max(15 * time.Minute)
		topic := w.topic("orders", 1)
		w.brokers[brokerA].start()
		for range 6 * 90 { // the grace is an hour
			w.seal(topic, 0, 1, brokerA)
			for range 10 {
				pass(time.Second)
				w.do(func() { w.root.PolicyVersion++ }) // this test has no watch notifications
			}
		}
		if first := w.record(topic.UID).Ranges()[0].Closed[0].ID.Seq; first == 0 {
			t.Fatal("no segment was forgotten")
		}
		n := 0
		err := objectstore.Each(t.Context(), w.store, manifest.Prefix(cluster)+topic.UID.String(),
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

// A topic at the segment limit accepts writes as soon as some expire, regardless of the grace
// period or a bucket outage.
func TestExpiredSegmentsDoNotBlockWrites(t *testing.T) {
	inv.Covers(t, "INV-T17")
	bubble(t, func(t *testing.T, w *world) {
		most := metadata.MaxSegmentsAt(w.root.Level)
		uid := storage.TopicUID{1}
		from := &metadata.Range{
			ID: storage.RangeID{Topic: uid}, State: metadata.RangeSealed, NextSegment: uint32(most),
			SealedEnd: storage.End(most),
		}
		lies := &metadata.Place{Bucket: "mem:/", Origin: &metadata.Origin{Cluster: storage.ClusterID{4}, Topic: uid}}
		for i := range most {
			seg := metadata.Segment{
				ID: storage.SegmentID{Range: from.ID, Seq: uint32(i)}, State: metadata.SegmentSealed,
				Base: storage.Offset(i), End: storage.End(i + 1), Quorum: 1, ReplicationFactor: 1, DataBytes: 9,
				Digest: 1, SealTime: 5, SealReason: metadata.SealSize,
				Object: &metadata.Object{Attempt: 1, Bytes: 10, Time: 6, Place: lies},
			}
			from.Closed = append(from.Closed, &seg)
		}
		to := &metadata.Range{
			ID: storage.RangeID{Topic: uid, Timeline: 1}, State: metadata.RangeActive,
			Parents: []metadata.Parent{{Range: from.ID, End: from.SealedEnd}},
		}
		topic, err := w.ImportTopic(t.Context(),
			&metadata.Topic{
				UID: uid, Name: "orders", Nonce: w.nonce(), InitialRanges: 1, RestoreTime: 5,
				Policy: root.DefaultPolicy,
			}, []*metadata.Range{from, to}, nil, nil)
		if err != nil {
			t.Fatal(err)
		}
		open := &metadata.OpenSegment{
			TopicName: "orders", Topic: uid, Range: to.ID, Nonce: w.nonce(), Replicas: []storage.BrokerID{brokerA},
			Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1, Header: []byte("header"), Time: 1,
		}
		if _, err := w.command(open); err == nil {
			t.Fatalf("a topic with %d segments takes one more", topic.Segments())
		}
		w.store.Inject(memstore.Fault{Kind: memstore.HangBefore})
		w.brokers[brokerA].start()
		pass(time.Minute)
		w.do(func() { w.policy.RetentionAge, w.root.PolicyVersion = tiering.Max(time.Hour), w.root.PolicyVersion+1 })
		pass(time.Minute)
		w.must(open)
	})
}

// Otherwise a restore would report the expired object as missing.
func TestManifestRecordsExpiryBeforeDelete(t *testing.T) {
	inv.Covers(t, "INV-T14")
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		w.seal(topic, 0, 2, brokerA)
		w.brokers[brokerA].start()
		w.await("all in the bucket", w.tiered)
		pass(2 * time.Minute)
		seg := w.record(topic.UID).Ranges()[0].Closed[0]
		w.store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Put, Prefix: manifest.Prefix(cluster)})
		w.do(func() { w.policy.RetentionAge = tiering.Max(time.Duration(0)) })
		pass(3 * time.Hour)
		if w.object(w.keyOf(seg)) == nil {
			t.Error("it has gone, and the manifest has it")
		}
		w.store.Heal()
		w.await("forgotten", func() bool { return len(w.record(topic.UID).Ranges()[0].Closed) == 0 })
		if w.object(w.keyOf(seg)) != nil {
			t.Error("it is still there")
		}
	})
}
