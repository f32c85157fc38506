package produce

import (
	"context"
	"maps"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

func TestStoredPartOfAFailedBatchGetsShadowTombstones(t *testing.T) {
	var b batch.Builder
	for _, key := range []string{"refused", "stored", "resent"} {
		if err := b.Add(&batch.Record{Key: []byte(key), Tombstone: true, Time: 1}, 0); err != nil {
			t.Fatal(err)
		}
	}
	data, err := b.Build(nil, batch.Options{})
	if err != nil {
		t.Fatal(err)
	}
	for _, indexes := range [][]int32{nil, {2, 5, 9}} { // a client's batch, and plain records
		w := &write{data: data, indexes: indexes, mayDelete: true}
		parts, err := divideWrite(w, w.resend.nextPurpose, func(i int32, _ *batch.Record) []int32 { return []int32{i} })
		if err != nil {
			t.Fatal(err)
		}
		w.adoptParts(parts, 0)
		parts[0].state, parts[0].err = rejected, storage.ErrUnavailable
		parts[1].state, parts[1].appendTime = written, 20
		parts[2].state, parts[2].appendTime = written, 10
		got, _ := listStoredTombstones(&Request{}, []*write{w})
		if want := (map[string]storage.Time{"stored": 20, "resent": 10}); !maps.Equal(got, want) {
			t.Errorf("with indexes %v: got %v, want %v", indexes, got, want)
		}
	}
}

// newConvertedWorld has two partitions, and returns a segment from before the conversion.
func newConvertedWorld(t *testing.T) (*world, *metadata.Segment) {
	w := newWorld(t, 1)
	seg := w.roll(w.rangeAt(0))
	w.must(&metadata.SealSegment{
		TopicName: "t", Topic: topicUID, Segment: seg.ID, Nonce: w.nonce(), End: storage.EndAfter(seg.Base, 1),
		DataBytes: 100, Digest: 1, Holders: seg.Replicas, Time: 3, Reason: metadata.SealSize,
	})
	for _, n := range []uint32{1, 2} {
		w.must(&metadata.ReplaceRanges{
			TopicName: "t", Topic: topicUID, Ranges: []storage.RangeID{w.rangeAt(0)}, Partitions: &n,
		})
	}
	return w, seg
}

// The first attempt has stored the tombstone, but failed before it wrote the shadow tombstone.
func TestRetryOfAForgottenProducerGetsItsShadowTombstone(t *testing.T) {
	w, seg := newConvertedWorld(t)
	key, shadows := w.keyIn(1), 0
	old := w.batch("old", key)
	batch.Stamp(old, 0, 5, storage.Slice{})
	w.append = func(a appending) error { shadows++; a.done(nil); return nil }
	s := New(Deps{
		Self: self, Topics: w, SegmentOpener: w, Router: w,
		Cluster: staleCluster{true},
		Scan: func(
			_ context.Context, _ *metadata.Topic, r *metadata.Range, _ storage.Offset, _ []storage.Position,
			visit func([]byte, storage.End, bool) bool,
		) error {
			if r.ID == seg.ID.Range {
				visit(old, storage.EndAfter(0, 1), false)
			}
			return nil
		},
		AppendIf: func(
			_ context.Context, _ *metadata.Segment, req *intrav1.AppendIfRequest,
		) (*intrav1.AppendIfResponse, error) {
			ids, err := listIDs(req.GetBatch(), nil, storage.Slice{})
			return &intrav1.AppendIfResponse{Outcome: &intrav1.AppendIfResponse_LastId{LastId: ids[0]}}, err
		},
	})
	req := newIfAbsent([]byte(key))
	req.Producer, req.Records[0].Tombstone = "a-forgotten-producer", true
	if res, err := s.ProduceIf(t.Context(), req); !res.GetDuplicate() || shadows != 1 {
		t.Errorf("%d shadow tombstones were written, want 1: %v, %v", shadows, res, err)
	}
}

// endlessTopic is a converted topic whose search cannot finish.
type endlessTopic struct {
	inHistory      bool // its elastic range is endless, instead of its active ones
	damaged, named bool
	writesValue    bool // instead of a tombstone, while the topic is marked
}

// deleteKey deletes a key of partition 1, and returns the number of batches that this has appended.
// The endless ranges have other keys of that partition.
func (e endlessTopic) deleteKey(t *testing.T) (appended int, res *v1.ProduceResponse, err error) {
	synctest.Test(t, func(t *testing.T) {
		w, _ := newConvertedWorld(t)
		if e.named {
			w.must(&metadata.UpdateTopic{
				Name: "t", UID: topicUID, Nonce: w.nonce(), ExpectVersion: w.view().TopicByUID(topicUID).MetaVersion,
				Partitioner: new(partition.XXHash), Choice: partition.Chosen,
			})
		}
		if e.writesValue {
			w.must(&metadata.AddMisfits{Name: "t", UID: topicUID, Partitions: 2, Misfits: 1 << partition.XXHash})
		}
		key, other := w.keyIn(1), "other"
		for (partition.Topic{Count: 2}).HomeOf([]byte(other)) != 1 {
			other += "r"
		}
		data := w.batch("v", other)
		w.append = func(a appending) error { appended++; a.done(nil); return nil }
		s := New(Deps{
			Self: self, Topics: w, SegmentOpener: w, Router: w, Cluster: staleCluster{true},
			Scan: func(
				ctx context.Context, _ *metadata.Topic, r *metadata.Range, _ storage.Offset, _ []storage.Position,
				visit func([]byte, storage.End, bool) bool,
			) error {
				endless := (e.inHistory && !r.Partition.Pinned) || (!e.inHistory && r.State == metadata.RangeActive)
				for endless && pause.For(ctx, 10*time.Millisecond) == nil {
					visit(data, 0, false)
					if e.damaged {
						return storage.ErrCorrupt
					}
				}
				return ctx.Err()
			},
		})
		record := &v1.Record{Key: &v1.Payload{Form: &v1.Payload_Text{Text: key}}, Tombstone: !e.writesValue}
		res, err = s.Produce(t.Context(), &v1.ProduceRequest{Topic: "t", Records: []*v1.Record{record}})
	})
	return appended, res, err
}

func TestUnfinishedSearchSplitsNoKeyUnderAGuessedPartitioner(t *testing.T) {
	n, _, err := endlessTopic{writesValue: true}.deleteKey(t)
	if err == nil || !rpc.Retryable(err) || n > 0 {
		t.Errorf("%d batches were appended: %v; want none, and a retryable error", n, err)
	}
}

func TestUnfinishedSearchLeavesNoKeyBehind(t *testing.T) {
	for e, want := range map[endlessTopic]string{
		{}:                "turn on the topic's key index",
		{named: true}:     "turn on the topic's key index",
		{inHistory: true}: "turn on the topic's key index",
		{damaged: true}:   "segment resolve",
	} {
		if n, _, err := e.deleteKey(t); err == nil || !strings.Contains(err.Error(), want) || n > 0 {
			t.Errorf("%+v: %d batches were appended: %v; want none, and %q", e, n, err, want)
		}
	}
}
