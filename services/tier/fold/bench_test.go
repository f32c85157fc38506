package fold_test

import (
	"bytes"
	"flag"
	"fmt"
	"runtime"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/services/tier/manifests"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
	"github.com/malachilog/malachi/tiering/page"
)

const (
	benchBucket  = "s3://my-logs/malachi?region=eu-central-1"
	benchRecords = 250_000 // of a segment
	benchBytes   = 256 << 20
	benchRun     = 64
)

// history grows a topic of one range with the commands that brokers would propose. It writes no
// segment objects, and only full pages.
type history struct {
	*World
	topic *metadata.Topic
	began storage.Time
	last  page.Page // the newest page
}

func (h *history) rng() *metadata.Range { return h.Topic(h.topic.UID).Ranges()[0] }

func (h *history) growTo(n uint32) {
	t, id, set := h.topic, h.rng().ID, []storage.BrokerID{BrokerA}
	for seq := h.rng().NextSegment; seq < n; seq++ {
		seg, at := storage.SegmentID{Range: id, Seq: seq}, h.began+storage.Time(seq)*storage.Time(time.Second)
		h.MustApply(&metadata.OpenSegment{
			TopicName: t.Name, Topic: t.UID, Range: id, Seq: seq, Base: storage.Offset(seq) * benchRecords,
			Nonce: h.NextNonce(), Replicas: set, Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1, Time: at,
		})
		h.MustApply(&metadata.SealSegment{
			TopicName: t.Name, Topic: t.UID, Segment: seg, Nonce: h.NextNonce(), End: storage.End(seq+1) * benchRecords,
			DataBytes: benchBytes, Digest: 1, Holders: set, Time: at, Reason: metadata.SealSize,
		})
		h.MustApply(&metadata.RaiseAttempt{TopicName: t.Name, Topic: t.UID, Segment: seg})
		h.MustApply(&metadata.MarkTiered{
			TopicName: t.Name, Topic: t.UID, Segment: seg, Attempt: 1, DataBytes: benchBytes, Digest: 1,
			ObjectBytes: benchBytes + 70_000, Bucket: benchBucket, Time: at,
		})
		if seq < benchRun {
			continue
		}
		seg.Seq -= benchRun // the newest keep their replicas
		h.MustApply(&metadata.DropLocal{TopicName: t.Name, Topic: t.UID, Segment: seg})
		h.MustApply(&metadata.UpdateReplicas{
			TopicName: t.Name, Topic: t.UID, Segment: seg, ExpectVersion: 1, Change: metadata.ReplicaDrop,
			Broker: BrokerA,
		})
		if (seg.Seq+1)%benchRun == 0 {
			h.foldRun()
		}
	}
}

func (h *history) foldRun() {
	r := h.rng()
	run := r.Sealed[len(r.Sealed)-2*benchRun : len(r.Sealed)-benchRun]
	for _, seg := range run {
		h.last.Entries = append(h.last.Entries, seg.PageEntry())
	}
	h.last.Range = r.ID
	if len(h.last.Entries) > benchRun {
		run = r.Sealed[len(r.Sealed)-2*benchRun-1 : len(r.Sealed)-benchRun]
	}
	file, ref, err := h.last.Encode()
	if err != nil {
		h.T.Fatal(err)
	}
	h.MustApply(&metadata.Fold{
		TopicName: h.topic.Name, Topic: h.topic.UID, Range: r.ID, Expect: metadata.HashEntries(run...),
		Entry: metadata.NewFolded(r.ID, ref, 0, &metadata.Location{Bucket: benchBucket}, h.last.Entries),
	})
	if len(h.last.Entries) == page.MaxEntries {
		put(h.World, ref.Key(ClusterID, r.ID), file)
		h.last.Entries = nil
	}
}

// BenchmarkLongHistory measures planning, memory and manifests for a topic that has grown to
// 100,000 and 1 million segments. Building it takes about a minute.
func BenchmarkLongHistory(b *testing.B) {
	w := NewFoldingWorld(b)
	w.Fold.Segments, w.Policy.LocalAge = benchRun, tiering.Limit[time.Duration]{}
	h := &history{
		World: w,
		topic: w.CreateTopic("orders", 1),
		began: storage.Time(time.Now().Add(-1000 * time.Hour).UnixNano()),
	}
	for _, n := range []uint32{100_000, 1_000_000} {
		b.Run(fmt.Sprint(n), func(b *testing.B) {
			h.growTo(n)
			measureHistory(b, w, w.Topic(h.topic.UID), true)
		})
	}
}

// BenchmarkImportedHistory is BenchmarkLongHistory for 100 million segments. It imports the folded
// entries, and their pages do not exist.
func BenchmarkImportedHistory(b *testing.B) {
	const pages = 100_000_000/page.MaxEntries + 1
	w := NewFoldingWorld(b)
	t := &metadata.Topic{UID: storage.TopicUID{1}, Name: "orders", Nonce: w.NextNonce(), InitialRanges: 1}
	r := &metadata.Range{ID: storage.RangeID{Topic: t.UID}, State: metadata.RangeSealed}
	at := storage.Time(time.Now().Add(-pages * time.Hour).UnixNano())
	for range pages {
		ref := page.Ref{First: r.NextSegment, Last: r.NextSegment + page.MaxEntries - 1, Hash: [32]byte{1}}
		span := page.Span{
			Page: ref, Last: ref.Last, Entries: page.MaxEntries, Segments: page.MaxEntries,
			ObjectBytes: page.MaxEntries * benchBytes, FirstSeal: at,
		}
		at += storage.Time(time.Hour)
		seg := metadata.Segment{
			ID: storage.SegmentID{Range: r.ID, Seq: ref.First}, State: metadata.SegmentFolded, Base: r.SealedEnd.Next(),
			End: r.SealedEnd + page.MaxEntries*benchRecords, DataBytes: span.ObjectBytes, CreateTime: 1, SealTime: at,
		}.With(metadata.Details{
			Folded: &metadata.Folded{Span: span, Location: &metadata.Location{Bucket: benchBucket}},
		})
		r.Sealed, r.SealedEnd, r.NextSegment = append(r.Sealed, seg), seg.End, ref.Last+1
	}
	t, err := w.ImportTopic(b.Context(), t, []*metadata.Range{r, {
		ID: storage.RangeID{Topic: t.UID, Timeline: 1}, State: metadata.RangeActive,
		Parents: []metadata.Parent{{Range: r.ID, End: r.SealedEnd}},
	}}, nil, nil)
	if err != nil {
		b.Fatal(err)
	}
	measureHistory(b, w, t, false)
}

// measureHistory times one planning round. With expire, it times a preview instead, which plans
// twice, with a size limit that expires half of the topic and ends within a page.
func measureHistory(b *testing.B, w *World, t *metadata.Topic, expire bool) {
	broker := w.Brokers[BrokerC]
	broker.Start()
	defer broker.Kill()
	for b.Loop() {
		broker.Service.Topics.Plan(t, true)
	}
	if expire {
		p := w.Policy
		p.RetentionBytes = tiering.Max(uint64(t.CountSegments()) / 2 * benchBytes)
		const rounds = 100
		began := time.Now()
		for range rounds {
			if plan, err := broker.Service.Retention.Preview(b.Context(), t, p); err != nil || len(plan.Expired) != 1 {
				b.Fatal(plan.Expired, err)
			}
		}
		b.ReportMetric(float64(time.Since(began).Nanoseconds())/rounds, "ns/preview")
	}
	file, err := manifests.FromTopic(ClusterID, t).Encode()
	var image bytes.Buffer
	if err == nil {
		err = w.View().WriteSnapshot(&image)
	}
	before, loaded := heapBytes(), metadata.New(storage.CurrentLevel)
	if err == nil {
		err = loaded.Restore(bytes.NewReader(image.Bytes()))
	}
	if err != nil {
		b.Fatal(err)
	}
	b.ReportMetric(float64(heapBytes()-before), "B/memory")
	b.ReportMetric(float64(len(file)), "B/manifest")
	b.ReportMetric(float64(image.Len()), "B/snapshot")
	b.ReportMetric(float64(t.Segments()), "entries")
	b.ReportMetric(float64(t.CountSegments()), "segments")
	runtime.KeepAlive(loaded)
}

func heapBytes() int64 {
	runtime.GC()
	runtime.GC()
	var s runtime.MemStats
	runtime.ReadMemStats(&s)
	return int64(s.HeapAlloc)
}

var countQuiet = flag.Bool("count-requests", false, "run TestQuietTopicRequests, which takes minutes")

// TestQuietTopicRequests counts the bucket requests of three brokers with default settings, idle
// and with topics that seal a small segment an hour. It is a benchmark on a simulated clock.
func TestQuietTopicRequests(t *testing.T) {
	if !*countQuiet {
		t.Skip("needs -count-requests")
	}
	ops := []memstore.Op{memstore.Put, memstore.List, memstore.Uploads, memstore.Get, memstore.Head, memstore.Delete}
	count := func(topics, hours int) (perHour []float64) {
		synctest.Test(t, func(t *testing.T) {
			w := NewWorld(t)
			defer w.KillAll()
			w.Grace, w.SweepInterval = 24*time.Hour, time.Hour
			for i := range topics {
				topic := w.CreateTopic(fmt.Sprint("t", i, "-"), 1)
				for range 2*benchRun + i*benchRun/topics { // the topics fold at evenly spread times
					w.Seal(topic, 0, 1, BrokerA, BrokerB, BrokerC)
				}
			}
			w.StartAll()
			run := func(hours int) (calls []float64) {
				for range hours {
					for _, topic := range w.CachedTopics(0) {
						w.Seal(topic, 0, 1, BrokerA, BrokerB, BrokerC)
					}
					for range 20 {
						rescan(w)
						Pass(time.Second)
					}
					Pass(time.Hour - 20*time.Second)
				}
				for _, op := range ops {
					calls = append(calls, float64(w.Store.Calls(op)))
				}
				return calls
			}
			before := run(3)
			for i, after := range run(hours) {
				perHour = append(perHour, (after-before[i])/float64(hours))
			}
		})
		return perHour
	}
	const topics = 8
	idle, busy := count(0, 4), count(topics, 48) // whole cycles of the daily checks
	for i, op := range ops {
		t.Logf("%-12s %7.1f an hour when idle, and %.3f more for each segment", op, idle[i], (busy[i]-idle[i])/topics)
	}
}
