package client

import (
	"slices"
	"time"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/filter"
	"github.com/malachilog/malachi/internal/core/group/member"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// batchVersion is the newest batch format that pageReader decodes.
const batchVersion = 4

// pageReader decodes the records of a page one at a time.
type pageReader struct {
	topic   string
	ids     bool
	filter  *filter.Filter        // may be nil
	batches []*malachiv1.RawBatch // not opened yet

	// The page of a concurrent member has records instead of batches.
	records []*malachiv1.FetchedRecord
	items   []member.Item // of each record
	order   []int         // the indexes of the unread records

	header    batch.Header
	partition *int32
	base      *int64         // the Kafka offset of the range's offset 0
	markers   []uint64       // the offsets of RawBatch.EraseMarkers
	decoder   *batch.Decoder // one per batch, so that records stay valid; nil between batches
	raw       batch.Record
	from      storage.Offset // the batch's first offset that belongs to the page

	// The current item is a record or a *BatchError. end is the offset after it
	// in the range of header.Slice, or 0 if the batch's header is damaged.
	record Record
	err    error
	end    storage.Offset
	repeat bool // readItem stays at the current item once
}

func (c *Consumer) openPage(page *malachiv1.FetchResponse) *pageReader {
	for _, g := range page.GetGaps() {
		c.reportGap(g)
	}
	reportUndecoded(page.GetDecoding(), c.cfg.OnUndecoded)
	return &pageReader{topic: c.topic, ids: c.cfg.IDs, filter: c.filter, batches: page.GetBatches()}
}

// orderRecords makes p read the page's records, from their ranges in turn.
func (p *pageReader) orderRecords(page *malachiv1.FetchResponse) {
	p.records = page.GetRecords()
	p.items = make([]member.Item, len(p.records))
	rest := p.items
	for _, span := range page.GetSpans() {
		for i := range min(int(span.GetRecords()), len(rest)) {
			end := storage.Offset(span.GetOffset()) + storage.Offset(i) + 1
			rest[0] = member.Item{Slice: decodeSlice(span.GetSlice()), End: end}
			rest = rest[1:]
		}
	}
	p.order = member.Interleave(p.items)
}

// readItem moves to the next item and reports whether there is one.
func (p *pageReader) readItem() bool {
	if p.repeat {
		p.repeat = false
		return true
	}
	if len(p.order) > 0 {
		i := p.order[0]
		p.order = p.order[1:]
		p.record = fromFetched(p.records[i])
		p.header.Slice, p.end = p.items[i].Slice, p.items[i].End
		return true
	}
	for p.err = nil; p.err == nil; {
		switch {
		case p.decoder == nil && len(p.batches) == 0:
			return false
		case p.decoder == nil:
			p.openBatch()
		case !p.decoder.Next(&p.raw):
			p.closeBatch(p.decoder.Err())
		default:
			if p.end = p.decoder.Offset() + 1; p.end > p.from && p.filter.Match(&p.raw, p.decoder.AppendTime()) {
				p.record = toRecord(&p.raw, time.Unix(0, int64(p.decoder.AppendTime())))
				p.record.setPlace(p.partition, p.base, p.end-1)
				if p.ids {
					p.record.ID = p.decoder.ID(&p.raw)
				}
				p.record.EraseMarker = p.raw.Erase || (p.raw.MayBeMarker() && p.isMarker())
				return true
			}
		}
	}
	return true
}

// isMarker reports whether the current record, which has headers, is an erase marker.
func (p *pageReader) isMarker() bool {
	if slices.Contains(p.markers, uint64(p.end-1)) {
		return true
	}
	if p.ids { // the decoder gives out each ID only once
		return batch.IsMarkerID(p.record.ID)
	}
	return batch.IsMarkerID(p.decoder.ID(&p.raw))
}

func (p *pageReader) openBatch() {
	b := p.batches[0]
	p.batches, p.partition, p.base = p.batches[1:], b.Partition, b.KafkaBaseOffset
	p.markers = b.GetEraseMarkers()
	var err error
	if p.header, err = batch.ParseHeader(b.GetData()); err != nil {
		p.header = batch.Header{}
		p.closeBatch(err)
		return
	}
	p.end = p.header.Base
	p.from = p.header.Base + storage.Offset(max(b.GetSkipRecords(), 0))
	// Only the pages of a single partition have shadow tombstones.
	if (!p.header.HasData() && !p.header.IsShadow()) || !p.header.End().Holds(p.from) {
		return
	}
	p.decoder = new(batch.Decoder)
	if _, err := p.decoder.Open(b.GetData()); err != nil {
		p.closeBatch(err)
	}
}

// closeBatch makes damage, if any, the item that stands for the rest of the batch.
func (p *pageReader) closeBatch(damage error) {
	p.decoder = nil
	if damage != nil {
		p.record = Record{}
		p.err = &BatchError{Topic: p.topic, Base: p.header.Base, Records: p.header.Records, Err: damage}
		p.end = p.header.End().Next()
	}
}

// setPlace sets the partition of a record, and its offset, which is ahead of base.
func (r *Record) setPlace(partition *int32, base *int64, ahead storage.Offset) {
	r.Partition = partition
	if base != nil {
		r.Offset = *base + int64(ahead)
	} else if partition != nil {
		r.Offset = -1
	}
}

func toRecord(r *batch.Record, appended time.Time) Record {
	out := Record{
		Key: r.Key, Value: r.Value, Time: time.Unix(0, int64(r.Time)), AppendTime: appended, Tombstone: r.Tombstone,
	}
	if len(r.Headers) > 0 {
		out.Headers = make([]Header, 0, len(r.Headers)) // the decoder reuses its own
		for _, h := range r.Headers {
			out.addHeader(string(h.Key), h.Value, h.Null)
		}
	}
	return out
}
