package keys

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/recovery"
	"github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/storage/keyindex"
	"github.com/malachilog/malachi/storage/segment/segmenttest"
	"github.com/malachilog/malachi/tiering/objectstore"
)

func TestLargeTablesAreWrittenOutWhenMemoryIsShort(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		seg := w.MustApply(&metadata.OpenSegment{
			TopicName: w.topic.Name, Topic: w.topic.UID, Range: w.id, Nonce: w.NextNonce(), Replicas: brokers[:1],
			Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1, Header: []byte("header"), Time: 1,
		}).Segment
		w.Made[seg.ID] = segmenttest.BuildKeyed(t, seg.ID, 0, 3, w.RecordKey)
		w.start(brokers...)
		tiertest.Pass(time.Minute)
		local := w.service(brokers[0]).local
		held := local.entries.Load()
		for _, c := range []struct {
			others, share int64
			files         int
		}{{maxEntries - held, 0, 0}, {maxEntries, held, 0}, {maxEntries, held - 1, 1}} {
			local.entries.Store(held + c.others)
			local.step(t.Context(), seg.ID, int(c.share))
			if len(w.listFiles(brokers[0])) != c.files {
				t.Fatalf("%+v: the files are %v", c, w.listFiles(brokers[0]))
			}
		}
		if local.entries.Load() != maxEntries || !w.lookUp(brokers[1], w.RecordKey(9), keyindex.Span{To: 21}, true) {
			t.Fatal("the table still counts as memory, or its run is not used")
		}
	})
}

func TestRecoveryReplacesAllRuns(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.CompleteRoot()
		policies := w.Root.Policies
		w.setIndex(true)
		w.sealIndexed(4)
		survivor := w.View()
		w.sealIndexed(4)
		w.stop(brokers...)
		before := tiertest.KeysWith(t, w.Store, "/k1/")
		w.Root.Policies = policies // those of setIndex cannot be reloaded
		tiertest.DeleteKeysWith(t, w.Store, "/m1/cluster/")
		open := func(context.Context, string) (objectstore.Bucket, error) { return w.Store, nil }
		old := recovery.Metadata{Root: w.CachedState(), Vnodes: map[uint32]*metadata.View{0: survivor}}
		merged, err := restore.SurveyBuckets(t.Context(), old, "mem:/", open).Merge(restore.Survivor{
			Self: brokers[0], Now: storage.Time(time.Now().UnixNano()), Timeline: 7, Nonce: w.NextNonce(),
		})
		if err != nil {
			t.Fatal(err)
		}
		var image bytes.Buffer
		if err := errors.Join(merged.Metadata.Vnodes[0].WriteSnapshot(&image), w.Machine.Restore(&image)); err != nil {
			t.Fatal(err)
		}
		w.Root = *merged.Metadata.Root
		w.setIndex(true)
		w.start(brokers...)
		tiertest.Pass(5 * time.Minute)
		w.MustSweep()
		after := tiertest.KeysWith(t, w.Store, "/k1/")
		if len(before) == 0 || len(after) == 0 ||
			slices.ContainsFunc(after, func(key string) bool { return slices.Contains(before, key) }) {
			t.Fatalf("the runs were %v, and are %v", before, after)
		}
	})
}

func TestRunIsRebuiltOnceCompactionHasRemovedMostOfItsRecords(t *testing.T) {
	run := metadata.KeyRun{Run: keyindex.Run{Span: keyindex.Span{To: 1e6}, Root: keyindex.Block{At: 10e6}}}
	for records, want := range map[uint64]action{1000: actionBuild, 500_000: actionNone} {
		seg := metadata.Segment{
			State:  metadata.SegmentSealed,
			End:    1e6,
			Object: &metadata.Object{Location: &metadata.Location{}},
		}
		r := &metadata.Range{SealedEnd: seg.End, Keys: metadata.KeyRuns{Runs: []metadata.KeyRun{run}}}
		r.Sealed = append(r.Sealed, seg.With(metadata.Details{Compacted: &compaction.Segment{Records: records}}))
		r.Compaction.Clean = seg.End.Next()
		if got := planChange(r, assumeReadable); got.action != want {
			t.Errorf("with %d records, the change is %+v", records, got)
		}
	}
}
