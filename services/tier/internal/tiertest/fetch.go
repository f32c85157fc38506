package tiertest

import (
	"bytes"
	"context"
	"fmt"
	"hash/crc32"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/storage/timeindex"
)

// FetchAll reads a topic from its start, and describes each batch and gap.
func (b *Broker) FetchAll(topic string) (out []string) {
	req := &v1.FetchRequest{Topic: topic, Encoding: v1.Encoding_RAW, MaxRecords: 100, Start: Earliest()}
	for {
		got, err := b.Fetcher().Fetch(b.T.Context(), req)
		if err != nil {
			b.T.Fatalf("fetch: %v", err)
		}
		for _, batch := range got.GetBatches() {
			out = append(out, fmt.Sprintf("batch %08x", crc32.ChecksumIEEE(batch.GetData())))
		}
		for _, gap := range got.GetGaps() {
			out = append(out, fmt.Sprint("gap ", gap.GetKind(), gap.GetOffsets()))
		}
		if len(got.GetBatches()) == 0 && got.GetCursor() == req.GetCursor() {
			return out
		}
		req.Start, req.Cursor = nil, got.GetCursor()
	}
}

// Fetcher returns the fetch service of a broker that reads all uploaded segments from the bucket.
func (b *Broker) Fetcher() *fetch.Service {
	from := bucketReader{Broker: b}
	return fetch.New(fetch.Deps{
		Self: b.ID, Topics: from, Replicas: from, ReadFolded: b.Service.Buckets.Page, Narrow: b.Narrow,
		Blocked: func(storage.RangeID) string { return "" },
	})
}

// Earliest is the start of a topic.
func Earliest() *v1.StartPosition {
	return &v1.StartPosition{At: &v1.StartPosition_Earliest{Earliest: true}}
}

// bucketReader implements fetch.Topics, and fetch.Replicas for sealed segments.
type bucketReader struct {
	*Broker
	fetch.Replicas // nil: no open segment is read
}

func (r bucketReader) CachedTopic(name string) (*metadata.Topic, bool) {
	t, _ := r.cached().Topic(name)
	return t, t != nil
}

func (bucketReader) CheckContact(string) error { return nil }

func (bucketReader) Changed(storage.TopicUID) (<-chan struct{}, func()) { return nil, func() {} }

func (bucketReader) Watch(*metadata.Segment, storage.End, tasks.Waker) func() { return func() {} }

func (r bucketReader) Read(
	ctx context.Context, seg *metadata.Segment, from storage.Offset, maxBytes int, alloc func(n int) []byte,
) ([]reader.Batch, storage.End, error) {
	end, _, _ := seg.Remaining()
	if seg.Object == nil {
		all := r.MadeBatches(seg.ID)
		return slices.DeleteFunc(all, func(b reader.Batch) bool { return !b.Header.End().Holds(from) }), end, nil
	}
	got, err := r.Service.Buckets.Read(ctx, seg, from, end, maxBytes, alloc)
	return got, end, err
}

// MadeBatches returns the batches with which a segment was sealed.
func (w *World) MadeBatches(id storage.SegmentID) (out []reader.Batch) {
	w.mu.Lock()
	defer w.mu.Unlock()
	made := w.Made[id]
	h, n, err := segment.ParseHeader(made.File)
	if err == nil {
		tally := segment.NewSummary(h, n)
		err = segment.Scan(bytes.NewReader(made.File), &tally, made.Bytes, func(h *batch.Header, raw []byte) error {
			out = append(out, reader.Batch{Header: *h, Data: bytes.Clone(raw)})
			return nil
		})
	}
	if err != nil {
		w.T.Error(err)
	}
	return out
}

func (bucketReader) Committed(_ context.Context, seg *metadata.Segment) (storage.End, error) {
	return storage.EndAfter(seg.Base, 7), nil
}

// OffsetAt finds every time after the first record of an open segment.
func (r bucketReader) OffsetAt(ctx context.Context, seg *metadata.Segment, at storage.Time) (storage.Offset, error) {
	if seg.State == metadata.SegmentOpen {
		return seg.Base + 1, nil
	}
	return r.Service.Buckets.OffsetAt(ctx, seg, at)
}

func (r bucketReader) ReadTimes(ctx context.Context, seg *metadata.Segment) (timeindex.Marks, error) {
	if seg.Object == nil {
		var marks timeindex.Marks
		for _, b := range r.MadeBatches(seg.ID) {
			marks = append(marks, timeindex.Mark{End: b.Header.End(), Max: b.Header.MaxTime})
		}
		return marks, nil
	}
	return r.Service.Buckets.ReadTimes(ctx, seg)
}
