package tier_test

import (
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/storage"
)

func TestSweepKeepsFoldedDataThatARestoredTopicReads(t *testing.T) {
	inv.Covers(t, "INV-T19")
	FoldingBubble(t, func(t *testing.T, w *World) {
		w.Grace = time.Minute
		w.StartAll()
		topic := w.FoldedTopic("orders", 4)
		folded := *topic.Ranges()[0].Sealed[0]
		// The state of a restore under a new name, before it has copied anything.
		restored := &metadata.Topic{
			UID: storage.TopicUID{
				9,
			},
			Name:          "copy",
			Nonce:         w.NextNonce(),
			InitialRanges: 1,
			RestoreTime:   folded.SealTime,
		}
		folded.ID.Range.Topic, folded.CreateTime = restored.UID, 0
		from := &metadata.Location{Bucket: "mem:/", Origin: &metadata.Origin{Cluster: ClusterID, Topic: topic.UID}}
		old := &metadata.Range{
			ID: folded.ID.Range, State: metadata.RangeSealed, SealedEnd: folded.End, NextSegment: 4, Restored: true,
			Sealed: []*metadata.Segment{
				folded.With(metadata.Details{Folded: &metadata.Folded{Span: folded.Folded().Span, Location: from}}),
			},
		}
		next := &metadata.Range{
			ID: storage.RangeID{Topic: restored.UID, Timeline: 1}, State: metadata.RangeActive,
			Parents: []metadata.Parent{{Range: old.ID, End: old.SealedEnd}},
		}
		if _, err := w.ImportTopic(t.Context(), restored, []*metadata.Range{old, next}, nil, nil); err != nil {
			t.Fatal(err)
		}
		w.MustApply(&metadata.DeleteTopic{Name: "orders", Nonce: w.NextNonce(), Time: 1})
		Pass(3 * w.Grace)
		w.MustSweep()
		if n := len(w.Restart().FetchAll("copy")); n != 4*3 {
			t.Errorf("the restored topic has %d batches", n)
		}
	})
}

// A vnode that cannot be read may hold a restored topic that reads the object.
func TestNoObjectIsDeletedWhileAVnodeIsUnknown(t *testing.T) {
	inv.Covers(t, "INV-C15")
	Bubble(t, func(t *testing.T, w *World) {
		w.Grace = time.Minute
		topic, seg := w.FlushedTopic(t)
		key := w.Brokers[BrokerA].Service.Buckets.Key(seg)
		w.VnodeDown.Store(true)
		w.MustApply(&metadata.AdvanceStart{
			TopicName: "orders", Topic: topic.UID, Range: seg.ID.Range, Start: seg.End.Next(),
			Time: storage.Time(time.Now().UnixNano()),
		})
		Pass(25 * time.Minute)
		if w.Object(key) == nil {
			t.Fatal("the object was deleted")
		}
		w.VnodeDown.Store(false)
		w.Await("the object is deleted", func() bool { return w.Object(key) == nil })
	})
}
