package tiertest

import (
	"context"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/produce/holders"
	"github.com/malachilog/malachi/services/tier/compactor"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/storage/segment/segmenttest"
)

// SealBatches is like Seal for the range that owns a position, with a replica on every broker.
func (w *World) SealBatches(t *metadata.Topic, at storage.Position, batches ...[]byte) *metadata.Segment {
	w.sealing.Lock()
	defer w.sealing.Unlock()
	r := w.Topic(t.UID).RangeAt(at)
	batches = append(w.unsealed[r.ID], batches...)
	delete(w.unsealed, r.ID)
	var controls uint8
	for _, b := range batches {
		h, err := batch.ParseHeader(b)
		if w.CountsControls && err == nil && h.Kind == batch.KindControl {
			controls++
		}
	}
	return w.sealWith(
		t,
		r,
		[]storage.BrokerID{BrokerA, BrokerB, BrokerC},
		controls,
		func(seg *metadata.Segment) segmenttest.Sealed {
			return segmenttest.FromBatches(w.T, seg.ID, seg.Base, seg.CreateTime, r.Slice, batches)
		},
	)
}

// LeaveOpen opens a segment with batches. They become readable when SealBatches seals it.
func (w *World) LeaveOpen(t *metadata.Topic, r *metadata.Range, batches ...[]byte) {
	w.sealing.Lock()
	defer w.sealing.Unlock()
	at := storage.Time(time.Now().Add(w.Ahead).UnixNano())
	w.openSegment(t, r, []storage.BrokerID{BrokerA, BrokerB, BrokerC}, at)
	if w.unsealed == nil {
		w.unsealed = map[storage.RangeID][][]byte{}
	}
	w.unsealed[r.ID] = batches
}

// BuildBatch returns a batch of records.
func (w *World) BuildBatch(o batch.Options, records ...batch.Record) []byte {
	var b batch.Builder
	for r := range slices.Values(records) {
		if err := b.Add(&r, o.Slice.First()); err != nil {
			w.T.Fatal(err)
		}
	}
	raw, err := b.Build(nil, o)
	if err != nil {
		w.T.Fatal(err)
	}
	return raw
}

// AppendMarker implements compactor.Appender with a segment of its own.
func (w *World) AppendMarker(
	_ context.Context,
	t *metadata.Topic,
	r *metadata.Range,
	key []byte,
	headers ...batch.RecordHeader,
) (compaction.Appended, error) {
	marker := batch.Record{Key: key, Headers: headers, Tombstone: true, Erase: len(headers) == 0}
	at, o := storage.PositionOfKey(key), batch.Options{}
	if r.Partition.Pinned {
		at, o = r.Slice.First(), batch.Options{Pinned: true, Slice: r.Slice}
	}
	seg := w.SealBatches(t, at, w.BuildBatch(o, marker))
	return compaction.Appended{Range: seg.ID.Range, Offset: seg.Base, Time: seg.CreateTime}, nil
}

// Checkpoint implements compactor.Appender with a segment of its own.
func (w *World) Checkpoint(
	_ context.Context, t *metadata.Topic, r *metadata.Range,
) (compaction.Appended, error) {
	seg := w.SealBatches(t, r.Slice.First(), w.BuildBatch(batch.Options{Kind: batch.KindControl}, batch.Record{}))
	return compaction.Appended{Range: seg.ID.Range, Offset: seg.Base, Time: seg.CreateTime}, nil
}

// FindHolders implements compactor.Appender.
func (w *World) FindHolders(ctx context.Context, t *metadata.Topic, key []byte) (partition.Holders, error) {
	t = w.View().TopicByUID(t.UID)
	found, err := holders.New(w.Brokers[BrokerA].Fetcher().ScanRange).Find(ctx, t,
		holders.Query{Keys: [][]byte{key}, Limit: time.Minute})
	return found.Keys[string(key)], err
}

// Live implements compactor.Store. All replicas are sealed.
func (*Broker) Live() []storage.SegmentID { return nil }

// Busy implements compactor.Store.
func (b *Broker) Busy() (ids []storage.SegmentID) {
	b.Do(func() { ids = b.Copying })
	return ids
}

// ScrubJournal implements compactor.Store.
func (b *Broker) ScrubJournal(context.Context) error {
	b.Scrubs.Add(1)
	return nil
}

func (w *World) findPeer(id storage.BrokerID) (compactor.Peer, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.Brokers[id].Service == nil {
		return nil, storage.ErrUnavailable
	}
	return w.Brokers[id].Service.Compact, nil
}
