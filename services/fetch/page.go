package fetch

import (
	"bytes"
	"context"
	"fmt"
	"time"

	"connectrpc.com/connect/v2"
	"google.golang.org/protobuf/proto"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/frontier"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

// fetchPage reads a page of the public API, and advances f on success.
func (s *Service) fetchPage(
	ctx context.Context, ticket *admission.Ticket, t *metadata.Topic, f *frontier.Frontier, r request,
) (*v1.FetchResponse, error) {
	page := &protoPage{req: &r, ticket: ticket, binary: codecOf(ctx) == connect.CodecNameProto}
	result, err := s.Read(ctx, ticket, t, f, r.Options, page)
	if err != nil {
		return nil, err
	}
	cursor := f.Token
	if r.Part.Cursor != nil {
		cursor = func() (string, error) { return r.Part.Cursor(*f) }
	}
	page.out.Gaps, page.out.AtTail, page.out.Server = result.Gaps, result.AtTail, result.Server
	if r.Filter != nil {
		page.out.ScannedBytes = new(int64(result.Scanned))
	}
	page.out.Cursor, err = cursor()
	return page.out, err
}

// protoPage is the Sink that builds a FetchResponse.
type protoPage struct {
	req    *request
	ticket *admission.Ticket
	binary bool // the response is binary protobuf

	out             *v1.FetchResponse
	began, deadline time.Time // the deadline may be zero
	records, bytes  int
	encoded         int  // bytes of the records with json payloads
	values          int  // of json payloads, at most
	ended           bool // there is no room or time for more
	lastSlice       storage.Slice
}

// Reset implements Sink.
func (p *protoPage) Reset(deadline time.Time) {
	*p = protoPage{
		req: p.req, ticket: p.ticket, binary: p.binary, out: &v1.FetchResponse{}, began: time.Now(), deadline: deadline,
	}
}

// Full implements Sink.
func (p *protoPage) Full() bool {
	return p.ended || p.records >= p.req.records || max(p.bytes, p.encoded) >= p.req.MaxBytes
}

// Add implements Sink. A batch is cut between records where the page is full, except in RAW.
func (p *protoPage) Add(e *reader.Batch, skip uint32) (taken Taken, err error) {
	h := &e.Header
	if p.req.encoding == v1.Encoding_RAW {
		p.out.Batches = append(p.out.Batches, &v1.RawBatch{Data: e.Data, SkipRecords: int32(skip)})
		p.records, p.bytes = p.records+int(h.Records-skip), p.bytes+len(e.Data)
		return Taken{Records: h.Records - skip, Bytes: len(e.Data), Scanned: len(e.Data)}, nil
	}
	if plain := int(h.PlainBytes); h.Codec != batch.CodecNone {
		if ok, err := p.reserve(plain + p.ticket.CostOf(min(plain, p.req.MaxBytes-p.bytes))); !ok {
			return taken, err
		}
	}
	defer func() { p.addSpan(h, skip, taken.Records) }()
	var d batch.Decoder // records alias its buffer until the page is sent: one each
	if _, err := d.Open(e.Data); err != nil {
		return taken, err
	}
	taken.Scanned = int(h.PlainBytes)
	var r batch.Record
	names := batch.NewIdentities(h)
	for i := uint32(0); !p.Full() && d.Next(&r); i++ {
		id := names.Next(&r)
		if i < skip {
			continue
		}
		if ok, err := p.reserveRecord(&r); !ok {
			return taken, err
		}
		p.addRecord(&r, id, h.AppendTime)
		taken.Records, taken.Bytes = taken.Records+1, taken.Bytes+r.Bytes()
	}
	return taken, d.Err()
}

// AddMatches implements Sink. RAW passes a damaged batch on, so that the client can report and skip
// it as it does without a filter.
func (p *protoPage) AddMatches(e *reader.Batch, m Matches) (taken Taken, _ error) {
	if p.req.encoding == v1.Encoding_RAW {
		if ok, err := p.reserve(p.ticket.CostOf(len(e.Data))); !ok {
			return taken, err
		}
		p.out.Batches = append(p.out.Batches, &v1.RawBatch{Data: bytes.Clone(e.Data), SkipRecords: int32(m.Indexes[0])})
		p.records, p.bytes = p.records+len(m.Indexes), p.bytes+len(e.Data)
		return Taken{Records: uint32(len(m.Indexes)), Bytes: len(e.Data)}, nil
	}
	if m.Damage != nil {
		return taken, m.Damage
	}
	for r := range m.Scanner.Records(m.Indexes) {
		ok, err := p.reserve(p.ticket.CostOf(r.Bytes()))
		if ok {
			ok, err = p.reserveRecord(&r.Record)
		}
		if !ok {
			return taken, err
		}
		p.addRecord(r.Clone(), r.ID, e.Header.AppendTime)
		if taken.Records, taken.Bytes = taken.Records+1, taken.Bytes+r.Bytes(); p.Full() {
			break
		}
	}
	return taken, nil
}

// addRecord adds a record, whose bytes must not change until the page is sent.
func (p *protoPage) addRecord(r *batch.Record, id string, appended storage.Time) {
	rec := rpc.RecordTo(r, appended, p.req.encoding)
	rec.Id = id
	if p.binary && p.req.encoding == v1.Encoding_JSON { // several times the stored size
		rpc.MakePortable(rec, r)
		p.encoded += proto.Size(rec)
	}
	p.out.Records = append(p.out.Records, rec)
	p.records, p.bytes = p.records+1, p.bytes+r.Bytes()
}

// addSpan tells a group member where the records that were taken from a batch are stored.
func (p *protoPage) addSpan(h *batch.Header, skip, records uint32) {
	if p.req.Part.Cursor == nil || records == 0 {
		return
	}
	offset := uint64(h.Base) + uint64(skip)
	if n := len(p.out.Spans); n > 0 && p.lastSlice == h.Slice {
		if last := p.out.Spans[n-1]; last.Offset+uint64(last.Records) == offset {
			last.Records += int32(records)
			return
		}
	}
	p.lastSlice = h.Slice
	p.out.Spans = append(p.out.Spans, &v1.RecordSpan{
		Slice: &v1.KeySlice{Prefix: h.Slice.Prefix, Depth: uint32(h.Slice.Depth)}, Offset: offset,
		Records: int32(records),
	})
}

// reserveRecord reports whether there is time and memory for one more record, and reserves the
// memory. The first record needs only memory.
func (p *protoPage) reserveRecord(r *batch.Record) (bool, error) {
	values := 0
	if p.req.encoding == v1.Encoding_JSON {
		values = rpc.JSONValues(r)
	}
	if p.records > 0 {
		// Encoding takes about as long as building did.
		late := !p.deadline.IsZero() && time.Until(p.deadline) < time.Since(p.began)
		if p.ended = late || p.values+values > maxValues; p.ended {
			return false, nil
		}
	}
	p.values += values
	return p.reserve(values * rpc.ValueBytes)
}

// reserve takes memory for the response. Without it, the page ends, or fails if it is empty.
func (p *protoPage) reserve(n int) (bool, error) {
	if p.ticket.ReserveResponse(n) {
		return true, nil
	}
	if p.ended = p.records > 0; p.ended {
		return false, nil
	}
	return false, fmt.Errorf("no memory to decode the next record: %w", storage.ErrOverloaded)
}
