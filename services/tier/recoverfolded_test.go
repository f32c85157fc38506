package tier_test

import (
	"context"
	"strings"
	"testing"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/recovery"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// recoverOrders recovers the cluster from an old state and a bucket, and reports the result.
func recoverOrders(w *BackupTwin, from *metadata.View, bucket *memstore.Store, report func(...any)) {
	store, root := w.Store, w.Root
	defer func() { w.Store, w.Root = store, root }()
	w.Store = CopyOf(w.T.(*testing.T), bucket)
	old := recovery.Metadata{Root: w.CachedState(), Vnodes: map[uint32]*metadata.View{0: from}}
	merged := recoverFrom(w.World, old, restore.Survivor{Disk: diskAt(w.World, from)}, nil)
	a := w.Brokers[BrokerA]
	a.Start()
	defer a.Kill()
	report(merged.Skipped, merged.Notes, a.DescribeSegments(w, w.Orders.UID))
	for _, added := range merged.Added {
		report(added)
	}
}

// The survivor stopped before the topic existed, or after any of its segments.
func TestFoldedTopicIsRecovered(t *testing.T) {
	compareBackupTwins(t, func(w *BackupTwin, report func(...any)) {
		for i, state := range append(w.States, w.View(), NewWorld(w.T).View()) {
			report("state", i)
			recoverOrders(w, state, w.Store, report)
		}
	})
}

// The old object is deleted once its replacement is recorded, which no manifest may show.
func TestRecoveryFindsLaterUploadOfFoldedSegment(t *testing.T) {
	compareBackupTwins(t, func(w *BackupTwin, report func(...any)) {
		key := KeysWith(w.T, w.Store, ObjectOfSeq5)[0]
		content, later := objectstore.ContentOf(w.Object(key)), strings.Replace(key, ObjectOfSeq5, "-5-2.seg", 1)
		if _, err := w.Store.Put(w.T.Context(), later, content, objectstore.PutOptions{}); err != nil {
			w.T.Fatal(err)
		}
		DeleteKeysWith(w.T, w.Store, key)
		recoverOrders(w, w.View(), w.Store, report)
	})
}

// A clone sealed other records under the same seqs, and only a page shows that.
func TestRecoveryDetectsDifferentFoldedHistory(t *testing.T) {
	compareBackupTwins(t, func(w *BackupTwin, report func(...any)) {
		other := NewWorld(w.T)
		other.CreateTopic("orders", 1)
		r := w.Orders.Ranges()[0].ID
		other.MustApply(&metadata.OpenSegment{
			TopicName: "orders", Topic: w.Orders.UID, Range: r, Nonce: other.NextNonce(), Time: 1,
			Replicas: []storage.BrokerID{BrokerA}, Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1, Header: []byte("h"),
		})
		first := w.Made[storage.SegmentID{Range: r}]
		other.MustApply(&metadata.SealSegment{
			TopicName: "orders", Topic: w.Orders.UID, Segment: storage.SegmentID{Range: r}, Nonce: other.NextNonce(),
			End: first.End, DataBytes: uint64(first.Bytes), Digest: first.Digest, Time: 1, Reason: metadata.SealSize,
			Holders: []storage.BrokerID{BrokerA},
		})
		other.Seal(w.Orders, 0, 1, BrokerA) // the bucket has two batches here
		old := recovery.Metadata{Root: w.CachedState(), Vnodes: map[uint32]*metadata.View{0: other.View()}}
		open := func(context.Context, string) (objectstore.Bucket, error) { return w.Store, nil }
		merged, err := restore.SurveyBuckets(w.T.Context(), old, "mem:/", open).
			Merge(restore.Survivor{Self: BrokerA, Timeline: 0x77, Nonce: metadata.Nonce{0x77}, Now: 1})
		if err != nil || len(merged.Skipped) != 1 {
			w.T.Fatalf("skipped %v: %v", merged.Skipped, err)
		}
		report(merged.Skipped)
	})
}
