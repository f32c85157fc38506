package kafka

import (
	"context"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/services/internal/fakecluster"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/timeindex"
)

// oldReplicas serve the open segment, which has one batch. They serve no index of timestamps, and
// sealed segments are in a bucket that is down.
type oldReplicas struct {
	fetch.Replicas
	only reader.Batch
}

func (oldReplicas) ReadTimes(context.Context, *metadata.Segment) (timeindex.Marks, error) {
	return nil, storage.ErrUnavailable
}

func (r oldReplicas) Committed(context.Context, *metadata.Segment) (storage.End, error) {
	return r.only.Header.End(), nil
}

func (r oldReplicas) OffsetAt(_ context.Context, seg *metadata.Segment, at storage.Time) (storage.Offset, error) {
	if at > r.only.Header.AppendTime {
		return r.only.Header.End().Next(), nil
	}
	return seg.Base, nil
}

func (r oldReplicas) Read(
	_ context.Context, seg *metadata.Segment, from storage.Offset, _ int, _ func(int) []byte,
) (got []reader.Batch, end storage.End, _ error) {
	if seg.State != metadata.SegmentOpen {
		return nil, 0, storage.ErrUnavailable
	}
	if end = r.only.Header.End(); end.Holds(from) {
		got = append(got, r.only)
	}
	return got, end, nil
}

func TestSearchBelowTheIndexLevelNeedsNoOldSegment(t *testing.T) {
	brokers := []storage.BrokerID{fakecluster.BrokerA, fakecluster.BrokerB, fakecluster.BrokerC}
	w := fakecluster.New(t, brokers...)
	topic := w.AddTopic("t")
	w.AddSealed(topic, brokers...) // ten offsets
	w.MustApply(&metadata.ReplaceRanges{
		TopicName: "t", Topic: topic.UID, Ranges: []storage.RangeID{topic.Owners()[0].ID}, Partitions: new(uint32(1)),
	})
	w.AddOpen(w.Topic(topic.UID), 2, brokers...)
	topic = w.Topic(topic.UID)

	appended := time.Now().Add(time.Hour)
	times := []time.Time{appended, appended.Add(3 * time.Hour)} // the second clock is ahead
	var b batch.Builder
	for _, at := range times {
		b.Add(&batch.Record{Time: storage.Time(at.UnixNano())}, 0)
	}
	data, _ := b.Build(nil, batch.Options{})
	batch.Stamp(data, 0, storage.Time(appended.UnixNano()), storage.Slice{})
	header, _ := batch.ParseHeader(data)
	s := newServer()
	s.deps.Fetch = fetch.New(fetch.Deps{
		Replicas: oldReplicas{only: reader.Batch{Header: header, Data: data}},
		Blocked:  func(storage.RangeID) string { return "" },
	})
	for i, at := range times {
		l := &lookup{topic: topic, millis: at.UnixMilli()}
		l.response = &kmsg.ListOffsetsResponseTopicPartition{Offset: -1}
		// With a start in the future, the search never runs out of time.
		shared := &search{Call: &Call{Ticket: admission.Internal()}, server: s, began: appended, maxBytes: 1 << 20}
		if err := shared.findOffset(t.Context(), l); err != nil || l.response.Offset != int64(10+i) {
			t.Errorf("record %d is at offset %d: %v", i, l.response.Offset, err)
		}
	}
}
