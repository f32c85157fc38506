package fetch

import (
	"bytes"
	"context"
	"fmt"
	"time"

	"connectrpc.com/connect/v2"
	"google.golang.org/protobuf/proto"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/filter"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

// fetchPage reads a page of the public API, and advances f on success.
func (s *Service) fetchPage(
	ctx context.Context, ticket *admission.Ticket, t *metadata.Topic, f *frontier.Frontier, r request,
) (*v1.FetchResponse, error) {
	page := &protoPage{req: &r, ticket: ticket, binary: codecOf(ctx) == connect.CodecNameProto}
	page.decoding = s.startDecoding(ctx, t.Name, &r)
	r.EnterRange = func(t *metadata.Topic, in *metadata.Range) { page.slice, page.labels = in.Slice, labelsOf(t, in) }
	result, err := s.Read(ctx, ticket, t, f, r.Options, page)
	report := s.finishDecoding(page.decoding, ticket)
	if err != nil {
		return nil, err
	}
	page.out.Decoding = report
	cursor := f.Token
	if r.Part.Cursor != nil {
		cursor = func() (string, error) { return r.Part.Cursor(*f, page.records) }
	}
	page.out.Gaps, page.out.AtTail, page.out.Server = result.Gaps, result.AtTail, result.Server
	if r.Filter != nil {
		page.out.ScannedBytes = new(int64(result.Scanned))
	}
	page.out.Cursor, err = cursor()
	return page.out, err
}

// maxPagesPerBatch limits how far pages shrink, because each of them decodes its whole batch.
const maxPagesPerBatch = 32

// valuesPerHeader is the memory of a header in a response, in units of rpc.ValueBytes.
const valuesPerHeader = 3

// errOldClient stops a client before a batch that it cannot decode. Given the batch, it would
// report damage, and let the application skip the records (INV-C17). No client retries this reason.
var errOldClient = rpc.Fail(v1.Reason_CONFLICT, map[string]string{"batch_version": fmt.Sprint(batch.LargeVersion)},
	"the next batch has a large record, which this client cannot decode: upgrade the Go SDK or the CLI to 0.6.0")

// protoPage is the Sink that builds a FetchResponse.
type protoPage struct {
	req      *request
	ticket   *admission.Ticket
	binary   bool      // the response is binary protobuf
	decoding *decoding // may be nil

	out             *v1.FetchResponse
	began, deadline time.Time // the deadline may be zero
	records, bytes  int
	maxBytes        int  // that of the request, or less while memory is short
	encoded         int  // bytes of the records with json payloads
	decoded         int  // bytes of the batches that were decoded
	values          int  // of json payloads, at most
	prepaid         int  // memory that needs no reservation: see feedPageBytes
	ended           bool // there is no room or time for more
	isMemoryShort   bool // also if a large batch has raised maxBytes again
	lastSlice       storage.Slice
	slice           storage.Slice // of the current range
	labels          rangeLabels   // of the current range
	turn            turn
}

// Reset implements Sink.
func (p *protoPage) Reset(deadline time.Time) {
	*p = protoPage{
		req: p.req, ticket: p.ticket, binary: p.binary, out: &v1.FetchResponse{}, began: time.Now(), deadline: deadline,
		decoding: p.decoding, maxBytes: p.req.MaxBytes,
	}
	p.decoding.renew()
}

func (p *protoPage) shrink(maxBytes int) { p.maxBytes, p.isMemoryShort = maxBytes, true }

// copiesRecords reports whether the page must not refer to its batches. A slow client then holds
// only the records that it was sent, which can be a small part of one batch.
func (p *protoPage) copiesRecords() bool {
	return p.isMemoryShort && p.req.encoding != v1.Encoding_RAW
}

func (p *protoPage) countCopied() (bytes int, ok bool) {
	return p.ticket.CostOf(p.bytes) + (p.values+p.records)*rpc.ValueBytes, p.copiesRecords()
}

// Full implements Sink.
func (p *protoPage) Full() bool {
	return p.ended || p.records >= p.req.records || max(p.bytes, p.encoded) >= p.maxBytes || p.isTurnUsed()
}

// takesWhole reports whether a batch goes on the page as one batch, and not record by record.
func (p *protoPage) takesWhole(h *batch.Header) bool {
	return p.req.encoding == v1.Encoding_RAW && (h.Kind != batch.KindSparse || p.req.batchVersion > 1)
}

// addWhole adds a batch in a version that the client can read.
func (p *protoPage) addWhole(h *batch.Header, data []byte, skip, records uint32) (_ Taken, err error) {
	scanned := len(data)
	if uint32(h.Version) > p.req.batchVersion {
		if h.HasLargeRecord() && p.req.batchVersion < batch.LargeVersion {
			return Taken{}, errOldClient
		}
		scanned = batch.HeaderSize + int(h.PlainBytes)
		if ok, err := p.reserve(h.MaxRebuiltSize()); !ok {
			return Taken{}, err
		}
		convert := batch.Unwrap
		if p.req.batchVersion == 1 {
			convert = batch.Downgrade
		}
		if data, err = convert(data); err != nil {
			return Taken{}, err
		}
	}
	p.out.Batches = append(p.out.Batches, p.labels.newBatch(data, h, skip))
	p.records, p.bytes = p.records+int(records), p.bytes+len(data)
	return Taken{Records: records, Offsets: h.Records - skip, Bytes: len(data), Scanned: scanned}, nil
}

// Add implements Sink.
func (p *protoPage) Add(e *reader.Batch, skip uint32) (Taken, error) {
	h := &e.Header
	if p.takesWhole(h) {
		return p.addWhole(h, e.Data, skip, min(h.Stored(), h.Records-skip))
	}
	taken, err := p.addDecoded(e, skip)
	// A client does not pay for the repeated decoding that shares cause.
	if isPart := taken.Offsets < h.Records; isPart && p.turn.isActive {
		taken.Scanned = max(taken.Scanned/p.turn.parts, taken.Bytes)
	}
	return taken, err
}

// addDecoded adds the records of a batch until the page is full.
func (p *protoPage) addDecoded(e *reader.Batch, skip uint32) (taken Taken, err error) {
	h := &e.Header
	p.maxBytes = min(max(p.maxBytes, int(h.PlainBytes)/maxPagesPerBatch), p.req.MaxBytes)
	if h.Codec != batch.CodecNone {
		plain := int(h.PlainBytes)
		sent := min(plain, p.maxBytes-p.bytes)
		if h.HasLargeRecord() { // a record is sent whole, however small the page is
			sent = plain
		}
		if ok, err := p.reserve(plain + p.ticket.CostOf(sent)); !ok {
			return taken, err
		}
	}
	var d batch.Decoder // records alias its buffer until the page is sent: one each
	if _, err := d.Open(e.Data); err != nil {
		return taken, err
	}
	// A client does not pay for the repeated decoding that a shrunken page causes.
	taken.Scanned = int(h.PlainBytes) * p.maxBytes / p.req.MaxBytes
	p.decoded += int(h.PlainBytes)
	from := h.Base + storage.Offset(skip)
	var m, kept filter.Match
	for d.Next(&m.Record) {
		if m.Offset = d.Offset(); m.Offset < from {
			continue
		}
		m.ID, m.AppendTime = d.ID(&m.Record), d.AppendTime()
		kept = m
		if p.copiesRecords() {
			kept.Record = *m.Clone()
		}
		if ok, err := p.addRecord(h, &kept, &taken); !ok {
			return taken, err
		}
		taken.Offsets = uint32(m.Offset + 1 - from)
	}
	if d.Err() == nil {
		taken.Offsets = h.Records - skip
	}
	return taken, d.Err()
}

// AddMatches implements Sink. RAW passes a damaged batch on, so that the client can report and skip
// it as it does without a filter.
func (p *protoPage) AddMatches(e *reader.Batch, m Matches) (taken Taken, _ error) {
	if p.takesWhole(&e.Header) {
		if ok, err := p.reserve(p.ticket.CostOf(len(e.Data))); !ok {
			return taken, err
		}
		return p.addWhole(&e.Header, bytes.Clone(e.Data), m.Indexes[0], uint32(len(m.Indexes)))
	}
	if m.Damage != nil {
		return taken, m.Damage
	}
	for r := range m.Scanner.Records(m.Scanner.Checked(m.Indexes)) {
		if ok, err := p.addCopy(&e.Header, r, &taken); !ok || p.Full() {
			return taken, err
		}
	}
	return taken, nil
}

// addCopy is addRecord for a record whose bytes the page must not keep. It changes m.
func (p *protoPage) addCopy(h *batch.Header, m *filter.Match, taken *Taken) (bool, error) {
	if ok, err := p.reserve(p.ticket.CostOf(m.Bytes())); !ok {
		return false, err
	}
	m.Record = *m.Clone()
	return p.addRecord(h, m, taken)
}

// addRecord adds a record and counts it as taken, if there is room. Its bytes must not change until
// the page is sent.
func (p *protoPage) addRecord(h *batch.Header, m *filter.Match, taken *Taken) (ok bool, err error) {
	p.ended = p.ended || (p.records > 0 && p.decoding.isSpent())
	if p.Full() {
		return false, nil
	}
	var uses schemaUses
	if p.decoding != nil && p.req.encoding != v1.Encoding_RAW {
		var allocated int
		uses, allocated = p.decoding.apply(m)
		if ok, err = p.reserve(allocated + p.ticket.CostOf(allocated)); !ok {
			return false, err
		}
	}
	r, size := &m.Record, m.Bytes()
	encoding, values := planEncoding(r, p.req.encoding)
	if ok, err = p.reserveValues(values); !ok {
		return false, err
	}
	isJSONText := !p.binary && (encoding == v1.Encoding_TEXT || encoding == v1.Encoding_JSON)
	if isJSONText && size > storage.MaxRecordBytes {
		if ok, err = p.reserve(measureEscapes(r.Value)); !ok {
			return false, err
		}
	}
	if encoding == v1.Encoding_RAW {
		if r.IsLarge() {
			return false, errOldClient
		}
		data, err := batch.DowngradeRecord(r, m.Offset, m.AppendTime, h.Slice)
		if err != nil {
			return false, err
		}
		if ok, err = p.reserve(cap(data)); !ok {
			return false, err
		}
		p.out.Batches, size = append(p.out.Batches, p.labels.newBatch(data, nil, 0)), len(data)
	} else {
		rec := rpc.RecordTo(r, m.AppendTime, encoding)
		p.labels.labelRecord(rec, m)
		uses.label(rec)
		if p.binary && p.req.encoding == v1.Encoding_JSON { // several times the stored size
			rpc.MakePortable(rec, r)
			p.encoded += proto.Size(rec)
		}
		p.out.Records = append(p.out.Records, rec)
		p.addSpan(uint64(m.Offset))
	}
	p.records, p.bytes = p.records+1, p.bytes+size
	taken.Records, taken.Bytes = taken.Records+1, taken.Bytes+size
	return true, nil
}

// addSpan tells a group member where a record is stored. It names the range by its own slice,
// because a batch that was written during a merge has a narrower one.
func (p *protoPage) addSpan(offset uint64) {
	if p.req.Part.Cursor == nil {
		return
	}
	if n := len(p.out.Spans); n > 0 && p.lastSlice == p.slice {
		if last := p.out.Spans[n-1]; last.Offset+uint64(last.Records) == offset {
			last.Records++
			return
		}
	}
	p.lastSlice = p.slice
	p.out.Spans = append(p.out.Spans, &v1.RecordSpan{
		Slice: &v1.KeySlice{Prefix: p.slice.Prefix, Depth: uint32(p.slice.Depth)}, Offset: offset, Records: 1,
	})
}

// planEncoding returns the encoding of a record in a response, and how many values of
// rpc.ValueBytes it takes there besides its bytes.
func planEncoding(r *batch.Record, asked v1.Encoding) (_ v1.Encoding, values int) {
	if len(r.Headers) > storage.MaxHeaders { // empty headers count towards no other limit of a page
		values = valuesPerHeader * len(r.Headers)
	}
	if asked != v1.Encoding_JSON {
		return asked, values
	}
	inPayloads := rpc.JSONValues(r)
	if inPayloads > maxValues && r.IsLarge() { // no budget could hold its parsed form
		return v1.Encoding_TEXT, values
	}
	return asked, values + inPayloads
}

// measureEscapes returns how much the control characters of a text add to it in JSON. The cost of
// a byte in a response does not cover them, which matters only for a large record.
func measureEscapes(text []byte) (bytes int) {
	for _, c := range text {
		if c < ' ' {
			bytes += len(`\u0000`) - 1
		}
	}
	return bytes
}

// reserveValues reports whether there is time and memory for one more record, and reserves the
// memory of its values. The first record needs only memory.
func (p *protoPage) reserveValues(values int) (bool, error) {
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
	if n <= p.prepaid {
		p.prepaid -= n
		return true, nil
	}
	if p.ticket.ReserveResponse(n) {
		return true, nil
	}
	if p.ended = p.records > 0; p.ended {
		return false, nil
	}
	return false, fmt.Errorf("no memory to decode the next record: %w", storage.ErrOverloaded)
}
