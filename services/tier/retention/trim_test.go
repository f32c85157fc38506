package retention_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/services/tier/retention"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// The bounds fall at the start, in the middle and at the end of pages, and on a plain entry.
func TestTrimOfFoldedTopicDeletesExactlyTheOlderSegments(t *testing.T) {
	inv.Covers(t, "INV-T19")
	synctest.Test(t, func(t *testing.T) {
		w := NewFoldingWorld(t)
		w.StartAll()
		defer w.KillAll()
		topic := w.FoldedTopic("orders", 10)
		s := w.Brokers[BrokerB].Service
		deleted, start := 0, storage.Offset(0)
		for _, seq := range []int{0, 1, 4, 9, 10} {
			id := topic.Ranges()[0].Sealed[0].ID
			id.Seq = uint32(seq)
			kept, err := s.Buckets.Segment(t.Context(), topic, id)
			if err != nil {
				t.Fatal(err)
			}
			bound := retention.Bound{Offsets: map[storage.RangeID]storage.Offset{id.Range: kept.Base}}
			version := w.Topic(topic.UID).MetaVersion
			planned, err := s.Retention.ExpireBefore(t.Context(), w.Topic(topic.UID), bound, true)
			if err != nil || w.Topic(topic.UID).MetaVersion != version {
				t.Fatalf("the dry run before segment %d failed or changed the topic: %v", seq, err)
			}
			did, err := s.Retention.ExpireBefore(t.Context(), w.Topic(topic.UID), bound, false)
			if err != nil || did != planned || did.Segments != seq-deleted || did.Offsets != uint64(kept.Base-start) {
				t.Fatalf("before segment %d: planned %+v, deleted %+v: %v", seq, planned, did, err)
			}
			if start = w.Topic(topic.UID).Ranges()[0].Start; start != kept.Base {
				t.Fatalf("before segment %d: the range starts at %d, want %d", seq, start, kept.Base)
			}
			deleted = seq
		}
	})
}

func TestConfirmedTrimIsInTheBucket(t *testing.T) {
	inv.Covers(t, "INV-T14")
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		seg := w.Seal(topic, 0, 3, BrokerB)
		w.StartAll()
		s := w.Brokers[BrokerB].Service
		if err := s.Flush(t.Context(), topic.Name, nil); err != nil {
			t.Fatal(err)
		}
		all := tier.Trim{Topic: topic.Name, All: true}
		w.Store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Put, Prefix: manifest.Prefix(ClusterID)})
		if _, err := s.Trim(t.Context(), all); !errors.Is(err, storage.ErrUnavailable) {
			t.Fatalf("a trim that the bucket does not record: %v", err)
		}
		w.Store.Heal()
		if _, err := s.Trim(t.Context(), all); err != nil {
			t.Fatal(err)
		}
		w.KillAll()
		m, _, err := manifest.NewestReadable(t.Context(), w.Store, ClusterID, topic.UID)
		if err != nil || m.Ranges[0].Start != seg.End.Next() {
			t.Errorf("a restore would start from %+v: %v", m, err)
		}
	})
}

func TestTrimByKafkaOffsetSplitsAFoldedPage(t *testing.T) {
	inv.Covers(t, "INV-T19")
	FoldingBubble(t, func(t *testing.T, w *World) {
		w.StartAll()
		topic := w.FoldedTopic("orders", 10)
		for _, n := range []uint32{1, 0, 1} { // so that Kafka's offsets differ from the range's
			convert(w, topic, n)
		}
		s, r := w.Brokers[BrokerB].Service, w.Topic(topic.UID).Ranges()[0]
		for _, seq := range []uint32{0, 1, 4, 9} {
			seg, err := s.Buckets.Segment(t.Context(), topic, storage.SegmentID{Range: r.ID, Seq: seq})
			if err != nil {
				t.Fatal(err)
			}
			base, end := r.Partition.OffsetOf(seg.Base), r.Partition.OffsetOf(seg.End.Next())
			// The segment stays until all its records are trimmed.
			for _, c := range []struct{ before, stored int64 }{{end - 1, base}, {end, end}} {
				_, err := s.Trim(t.Context(), tier.Trim{Topic: topic.Name, KafkaOffsets: map[int32]int64{0: c.before}})
				now := w.Topic(topic.UID)
				start, stored := now.Partition(0).Start(), r.Partition.OffsetOf(now.Range(r.ID).Start)
				if err != nil || start != c.before || stored != c.stored {
					t.Fatalf("%+v: the partition starts at %d, and its segments at %d: %v", c, start, stored, err)
				}
			}
		}
	})
}

func convert(w *World, t *metadata.Topic, partitions uint32) {
	only := []storage.RangeID{w.Topic(t.UID).Owners()[0].ID}
	w.MustApply(&metadata.ReplaceRanges{TopicName: t.Name, Topic: t.UID, Ranges: only, Partitions: &partitions})
}

func TestTrimByKafkaOffsetWritesEachManifestOnce(t *testing.T) {
	inv.Covers(t, "INV-T14")
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		end := int64(w.Seal(topic, 0, 3, BrokerB).End)
		convert(w, topic, 1)
		w.StartAll()
		w.Await("uploaded", w.Tiered)
		trim := func(before int64, want error) {
			t.Helper()
			_, err := w.Brokers[BrokerB].Service.Trim(t.Context(),
				tier.Trim{Topic: topic.Name, KafkaOffsets: map[int32]int64{0: before}})
			if !errors.Is(err, want) {
				t.Fatalf("got %v, want %v", err, want)
			}
		}
		trim(end-1, nil)
		w.Store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Put, Prefix: manifest.Prefix(ClusterID)})
		trim(end-1, nil)
		trim(end, storage.ErrUnavailable)
		trim(end, storage.ErrUnavailable)
		w.Store.Heal()
		trim(end, nil)
	})
}

func TestTrimOfAllKeepsTheRecordsThatArriveDuringIt(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		const committed = 7 // in every open segment of a World
		topic := w.CreateTopic("orders", 1)
		w.LeaveOpen(topic, topic.Ranges()[0], w.BuildBatch(batch.Options{}, make([]batch.Record, committed)...))
		w.StartAll()
		time.AfterFunc(time.Second, func() { w.SealBatches(topic, 0, w.BuildBatch(batch.Options{}, batch.Record{})) })
		for _, want := range []struct {
			offsets        uint64
			start, trimmed storage.Offset
		}{{committed, 0, committed}, {1, committed + 1, 0}} {
			did, err := w.Brokers[BrokerB].Service.Trim(t.Context(), tier.Trim{Topic: topic.Name, All: true})
			r := w.Topic(topic.UID).Ranges()[0]
			if err != nil || did.Offsets != want.offsets || r.Start != want.start || r.Trimmed != want.trimmed {
				t.Fatalf("deleted %+v, which leaves %+v, want %+v: %v", did, r, want, err)
			}
		}
	})
}

func TestDryRunOfATrimFailsIfAPageIsUnreadable(t *testing.T) {
	FoldingBubble(t, func(t *testing.T, w *World) {
		w.StartAll()
		topic := w.FoldedTopic("orders", 4)
		convert(w, topic, 1)
		first := w.Brokers[BrokerA].LiveSegments(topic)[1].Base
		DeleteKeysWith(t, w.Store, AllPages)
		s := w.Restart().Service
		trim := tier.Trim{Topic: topic.Name, KafkaOffsets: map[int32]int64{0: int64(first)}, DryRun: true}
		if planned, err := s.Trim(t.Context(), trim); !errors.Is(err, storage.ErrUnavailable) {
			t.Errorf("a dry run counts only %d segments, and returns %v", planned.Segments, err)
		}
		trim.DryRun = false
		_, err := s.Trim(t.Context(), trim)
		if start := w.Topic(topic.UID).Partition(0).Start(); start != int64(first) {
			t.Errorf("the partition starts at %d, want %d: %v", start, first, err)
		}
	})
}

func TestTrimFreesOlderSegmentsOfARangeThatCannotBeSearched(t *testing.T) {
	FoldingBubble(t, func(t *testing.T, w *World) {
		w.StartAll()
		topic := w.FoldedTopic("orders", 4)
		last, s := topic.Ranges()[0].LastWithData(), w.Restart().Service
		w.Store.Inject(memstore.Fault{Kind: memstore.HangBefore, Op: memstore.Get, Prefix: w.KeyOf(last)})
		preview, err := s.Trim(t.Context(), tier.Trim{Topic: topic.Name, Before: last.SealTime, DryRun: true})
		if !errors.Is(err, storage.ErrUnavailable) {
			t.Errorf("a dry run counts only %d offsets, and returns %v", preview.Offsets, err)
		}
		_, err = s.Trim(t.Context(), tier.Trim{Topic: topic.Name, Before: last.SealTime})
		r := w.Topic(topic.UID).Ranges()[0]
		if !errors.Is(err, storage.ErrUnavailable) || r.Start != last.Base || r.Trimmed != 0 {
			t.Errorf("the range starts at %d and %d, want %d and an error: %v", r.Start, r.Trimmed, last.Base, err)
		}
	})
}

func TestHiddenSegmentIsDeletedWhenItsProducersHaveExpired(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 2)
		whole, part := w.Seal(topic, 0, 3, BrokerA), w.Seal(topic, 1, 3, BrokerA)
		w.MustApply(&metadata.TrimRange{TopicName: topic.Name, Range: whole.ID.Range, Before: whole.End.Next()})
		w.MustApply(&metadata.TrimRange{TopicName: topic.Name, Range: part.ID.Range, Before: part.End.Next() - 1})
		w.StartAll()
		for _, want := range []storage.Offset{0, whole.End.Next()} {
			Pass(31 * time.Minute)
			if r := w.Topic(topic.UID).Owners(); r[0].Start != want || r[1].Start != 0 {
				t.Fatalf("the ranges start at %d and %d, want %d and 0", r[0].Start, r[1].Start, want)
			}
		}
	})
}

func TestKafkaTrimNeedsNoBucket(t *testing.T) {
	FoldingBubble(t, func(t *testing.T, w *World) {
		w.StartAll()
		topic := w.FoldedTopic("orders", 4)
		convert(w, topic, 1)
		second := w.Brokers[BrokerA].LiveSegments(topic)[1]
		s, first := w.Restart().Service, second.Base+1
		w.Store.Inject(memstore.Fault{Kind: memstore.HangBefore})
		ctx, cancel := context.WithTimeout(t.Context(), 6*time.Second)
		defer cancel()
		trim := tier.Trim{Topic: topic.Name, KafkaOffsets: map[int32]int64{0: int64(first)}, BucketOptional: true}
		did, err := s.Trim(ctx, trim)
		start := w.Topic(topic.UID).Partition(0).Start()
		if err != nil || ctx.Err() != nil || start != int64(first) || did.Hidden != uint64(first) {
			t.Fatalf("deleted %+v, and the partition starts at %d: %v, %v", did, start, err, ctx.Err())
		}
		w.Store.Heal()
		w.Await("freed and recorded", func() bool {
			m, _, err := manifest.NewestReadable(t.Context(), w.Store, ClusterID, topic.UID)
			return err == nil && m.Ranges[0].Start == second.Base && m.Ranges[0].Trimmed == first
		})
	})
}

func TestRangesAreTrimmedConcurrentlyAfterTheirParents(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		const ranges = 64
		w.Policy.Tiering = false
		topic := w.CreateTopic("orders", ranges)
		parent := w.Seal(topic, 0, 1, BrokerA).ID.Range
		w.MustApply(&metadata.ReplaceRanges{TopicName: topic.Name, Topic: topic.UID, Ranges: []storage.RangeID{parent}})
		for i := range ranges + 1 {
			w.Seal(topic, i, 1, BrokerA)
		}
		w.BeforeTier = func(cmd metadata.TierCommand) error {
			<-time.After(time.Second)
			if _, id := cmd.Of(); id == parent {
				return storage.ErrUnavailable
			}
			return nil
		}
		w.StartAll()
		began := time.Now()
		did, err := w.Brokers[BrokerB].Service.Trim(t.Context(), tier.Trim{Topic: topic.Name, All: true})
		if took := time.Since(began); err == nil || did.Segments != ranges-1 || took > 2*time.Second {
			t.Errorf("deleted %+v in %v, want all but the parent and its children: %v", did, took, err)
		}
	})
}

func TestTrimNeverEndsInTheOpenSegmentOfAnElasticRange(t *testing.T) {
	inv.Covers(t, "INV-K2")
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		w.LeaveOpen(topic, topic.Ranges()[0], w.BuildBatch(batch.Options{}, make([]batch.Record, 7)...))
		w.StartAll()
		trim := func(want error, first storage.Offset) {
			t.Helper()
			_, err := w.Brokers[BrokerB].Service.Trim(t.Context(),
				tier.Trim{Topic: topic.Name, Before: storage.Time(time.Now().UnixNano())})
			if got := w.Topic(topic.UID).Ranges()[0].FirstVisible(); !errors.Is(err, want) || got != first {
				t.Fatalf("got offset %d and %v, want %d and %v", got, err, first, want)
			}
		}
		trim(storage.ErrUnavailable, 0) // a World ignores requests to seal
		time.AfterFunc(time.Second, func() { w.SealBatches(topic, 0, w.BuildBatch(batch.Options{}, batch.Record{})) })
		trim(nil, 1)
	})
}

func TestTrimOfAllFreesSpaceWithoutOnePrimary(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 2)
		w.Unreachable = w.Seal(topic, 0, 3, BrokerA).ID.Range
		w.Seal(topic, 1, 3, BrokerA)
		w.LeaveOpen(topic, w.Topic(topic.UID).Range(w.Unreachable), w.BuildBatch(batch.Options{}, batch.Record{}))
		w.StartAll()
		did, err := w.Brokers[BrokerB].Service.Trim(t.Context(), tier.Trim{Topic: topic.Name, All: true})
		if !errors.Is(err, storage.ErrUnavailable) || did.Segments != 2 || did.Hidden != 0 {
			t.Errorf("deleted %+v, want both sealed segments and an error: %v", did, err)
		}
	})
}

func TestOnlyAHungBucketIsSkippedByLaterTrims(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		w.Seal(topic, 0, 3, BrokerB)
		convert(w, topic, 1)
		w.StartAll()
		w.Await("uploaded", w.Tiered)
		w.Store.Inject(memstore.Fault{Kind: memstore.HangBefore})
		trim := tier.Trim{Topic: topic.Name, KafkaOffsets: map[int32]int64{0: 1}, BucketOptional: true}
		for i, timeout := range []time.Duration{time.Second, time.Minute, time.Minute} {
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			began := time.Now()
			_, err := w.Brokers[BrokerB].Service.Trim(ctx, trim)
			cancel()
			if tried := time.Since(began) > 0; err != nil || tried != (i < 2) {
				t.Errorf("trim %d has tried the bucket: %v: %v", i, tried, err)
			}
		}
		w.Store.Heal()
	})
}
