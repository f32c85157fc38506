package tier

import (
	"context"
	"strings"
	"testing"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/recovery"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// recoverOrders recovers the cluster from an old state and a bucket, and reports the result.
func (w *backupTwin) recoverOrders(from *metadata.View, bucket *memstore.Store, report func(...any)) {
	store, root := w.store, w.root
	defer func() { w.store, w.root = store, root }()
	w.store = copyOf(w.t.(*testing.T), bucket)
	old := recovery.Metadata{Root: w.CachedState(), Vnodes: map[uint32]*metadata.View{0: from}}
	merged := w.recoverFrom(old, restore.Survivor{Disk: w.diskAt(from)}, nil)
	a := w.brokers[brokerA]
	a.start()
	defer a.kill()
	report(merged.Skipped, merged.Notes, a.describeSegments(w, w.orders.UID))
	for _, added := range merged.Added {
		report(added)
	}
}

// The survivor stopped before the topic existed, or after any of its segments.
func TestFoldedTopicIsRecovered(t *testing.T) {
	compareBackupTwins(t, func(w *backupTwin, report func(...any)) {
		for i, state := range append(w.states, w.view(), newWorld(w.t).view()) {
			report("state", i)
			w.recoverOrders(state, w.store, report)
		}
	})
}

// The old object is deleted once its replacement is recorded, which no manifest may show.
func TestRecoveryFindsLaterUploadOfFoldedSegment(t *testing.T) {
	compareBackupTwins(t, func(w *backupTwin, report func(...any)) {
		key := keysWith(w.t, w.store, objectOfSeq5)[0]
		content, later := objectstore.ContentOf(w.object(key)), strings.Replace(key, objectOfSeq5, "-5-2.seg", 1)
		if _, err := w.store.Put(w.t.Context(), later, content, objectstore.PutOptions{}); err != nil {
			w.t.Fatal(err)
		}
		deleteKeysWith(w.t, w.store, key)
		w.recoverOrders(w.view(), w.store, report)
	})
}

// A clone sealed other records under the same seqs, and only a page shows that.
func TestRecoveryDetectsDifferentFoldedHistory(t *testing.T) {
	compareBackupTwins(t, func(w *backupTwin, report func(...any)) {
		other := newWorld(w.t)
		other.topic("orders", 1)
		r := w.orders.Ranges()[0].ID
		other.must(&metadata.OpenSegment{
			TopicName: "orders", Topic: w.orders.UID, Range: r, Nonce: other.nonce(), Time: 1,
			Replicas: []storage.BrokerID{brokerA}, Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1, Header: []byte("h"),
		})
		first := w.made[storage.SegmentID{Range: r}]
		other.must(&metadata.SealSegment{
			TopicName: "orders", Topic: w.orders.UID, Segment: storage.SegmentID{Range: r}, Nonce: other.nonce(),
			End: first.End, DataBytes: uint64(first.Bytes), Digest: first.Digest, Time: 1, Reason: metadata.SealSize,
			Votes: []storage.BrokerID{brokerA},
		})
		other.seal(w.orders, 0, 1, brokerA) // the bucket has two batches here
		old := recovery.Metadata{Root: w.CachedState(), Vnodes: map[uint32]*metadata.View{0: other.view()}}
		open := func(context.Context, string) (objectstore.Bucket, error) { return w.store, nil }
		merged, err := restore.SurveyBuckets(w.t.Context(), old, "mem:/", open).
			Merge(restore.Survivor{Self: brokerA, Timeline: 0x77, Nonce: metadata.Nonce{0x77}, Now: 1})
		if err != nil || len(merged.Skipped) != 1 {
			w.t.Fatalf("skipped %v: %v", merged.Skipped, err)
		}
		report(merged.Skipped)
	})
}
