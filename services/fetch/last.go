package fetch

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"unicode/utf8"

	"connectrpc.com/connect/v2"
	"google.golang.org/protobuf/proto"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/frontier"
)

// Limits and defaults of ReadLast.
const (
	defaultLastRecords = 100
	maxLastRecords     = 1000
	// maxLastBytes bounds the response, and maxLastDecodedBytes the batches decoded for it. The
	// first record is always returned.
	maxLastBytes        = 2 << 20
	maxLastDecodedBytes = 64 << 20
	maxLastCalls        = 16
)

// lastPage collects the records of a ReadLast response, newest first.
type lastPage struct {
	ticket               *admission.Ticket
	count, maxValueBytes int
	encoding             v1.Encoding
	binary               bool // the response is binary protobuf
	records              []*v1.FetchedRecord
	bytes, decodedBytes  int
	values               int  // of json payloads, at most
	ended                bool // a record did not fit
}

func (p *lastPage) full() bool {
	return p.ended || len(p.records) == p.count || p.decodedBytes >= maxLastDecodedBytes
}

func (s *Service) parseLastRequest(ctx context.Context, req *v1.ReadLastRequest) (*lastPage, error) {
	r, err := s.parseRequest(ctx, &v1.FetchRequest{Encoding: req.GetEncoding()})
	if err != nil {
		return nil, err
	}
	if r.encoding == v1.Encoding_RAW {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "encoding RAW: want TEXT, JSON or DATA")
	}
	p := &lastPage{ticket: admission.From(ctx), encoding: r.encoding, binary: codecOf(ctx) == connect.CodecNameProto}
	if p.count, err = parseLimit("count", req.GetCount(), defaultLastRecords, maxLastRecords); err != nil {
		return nil, err
	}
	p.maxValueBytes, err = parseLimit("max_value_bytes", req.GetMaxValueBytes(),
		storage.MaxRecordBytes, storage.MaxRecordBytes)
	return p, err
}

// ReadLast returns the newest records of a topic, or those before a cursor.
func (s *Service) ReadLast(ctx context.Context, req *v1.ReadLastRequest) (out *v1.ReadLastResponse, err error) {
	page, err := s.parseLastRequest(ctx, req)
	if err != nil {
		return nil, err
	}
	err = page.ticket.WhileHealthy(ctx, func(ctx context.Context) (err error) {
		out, err = s.readLast(ctx, req, page)
		return err
	})
	page.ticket.Charge(page.decodedBytes)
	return out, err
}

func (s *Service) readLast(ctx context.Context, req *v1.ReadLastRequest, page *lastPage) (*v1.ReadLastResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, grace)
	defer cancel()
	t, end, err := s.resolveLastEnd(ctx, req.GetTopic(), req.GetBefore())
	if err != nil {
		return nil, err
	}
	select {
	case s.lastSlots <- struct{}{}:
		defer func() { <-s.lastSlots }()
	case <-ctx.Done():
		return nil, fmt.Errorf("too many concurrent ReadLast calls: %w", storage.ErrOverloaded)
	}
	out, start := &v1.ReadLastResponse{}, end
	for walk := newBackwardReader(s, t, end); ; {
		newest, err := walk.findNewest(ctx, page.count-len(page.records))
		if err != nil {
			return nil, err
		}
		if out.HasOlder = newest != nil; !out.HasOlder {
			out.Gaps = walk.gaps
		}
		if !out.HasOlder || page.full() {
			break
		}
		data, err := walk.readLastBatch(ctx, newest)
		if err != nil {
			return nil, err
		}
		taken, err := page.addBatch(data, newest.offset)
		if err != nil {
			return nil, fmt.Errorf("read topic %s, range %s: %w", t.Name, newest.r.ID, err)
		}
		walk.moveTo(newest, newest.offset-storage.Offset(taken))
		start, out.Gaps = walk.frontier(), walk.gaps
	}
	if len(page.records) > 0 { // the walk may have entered the parents of ranges that are trimmed
		skipExpired(t, &start)
	}
	slices.Reverse(page.records)
	out.Records = page.records
	if out.StartCursor, err = start.Token(); err != nil {
		return nil, err
	}
	out.Cursor, err = end.Token()
	return out, err
}

// resolveLastEnd returns the position from which to read backwards. It always rereads the topic,
// because stale metadata could lack the segments before a cursor.
func (s *Service) resolveLastEnd(ctx context.Context, name, before string) (*metadata.Topic, frontier.Frontier, error) {
	t, f, err := s.resolveStart(ctx, name, "", &v1.StartPosition{At: &v1.StartPosition_Latest{Latest: before == ""}})
	if err != nil || before == "" {
		return t, f, err
	}
	if f, err = s.ParseCursor(t, before); err != nil {
		return nil, f, err
	}
	for _, p := range f.Positions {
		if r := t.Range(p.Range); r == nil || r.Slice != p.Slice {
			return nil, f, rpc.Fail(v1.Reason_INVALID_CURSOR, nil,
				"before: cannot read backwards from this cursor: use start_cursor of an earlier response")
		}
	}
	return t, f, s.CheckOffsets(ctx, t, f)
}

// addBatch adds the records of a batch that precede an offset, newest first, while they fit. It
// returns how many it added.
func (p *lastPage) addBatch(data []byte, before storage.Offset) (taken int, _ error) {
	var d batch.Decoder
	h, err := d.Open(data)
	if err != nil {
		return 0, err
	}
	p.decodedBytes += int(h.PlainBytes)
	type candidate struct {
		record batch.Record
		id     string
	}
	var candidates []candidate
	var r batch.Record
	last, ids := int(before-h.Base), batch.NewIdentities(&h)
	for i := 0; i < last && d.Next(&r); i++ {
		if id := ids.Next(&r); last-i <= p.count-len(p.records) {
			c := candidate{r, id}
			c.record.Headers = slices.Clone(r.Headers) // the decoder reuses the slice
			candidates = append(candidates, c)
		}
	}
	if err := d.Err(); err != nil {
		return 0, err
	}
	for _, c := range slices.Backward(candidates) {
		if err := p.addRecord(&c.record, c.id, h.AppendTime); err != nil || p.ended {
			return taken, err
		}
		taken++
	}
	return taken, nil
}

// addRecord adds a copy of a record, so that the page does not retain whole batches. It sets ended
// instead if the record does not fit.
func (p *lastPage) addRecord(r *batch.Record, id string, appended storage.Time) error {
	size := len(r.Value)
	r.Key, r.Value = bytes.Clone(r.Key), bytes.Clone(truncateText(r.Value, p.maxValueBytes))
	for i, h := range r.Headers {
		r.Headers[i].Value = bytes.Clone(h.Value)
	}
	values := 0
	if p.encoding == v1.Encoding_JSON {
		values = rpc.JSONValues(r)
	}
	p.values += values
	if p.ended = len(p.records) > 0 && p.values > maxValues; p.ended {
		return nil
	}
	if !p.ticket.ReserveResponse(values*rpc.ValueBytes + p.ticket.CostOf(r.Bytes())) {
		return fmt.Errorf("no memory for the response: %w", storage.ErrOverloaded)
	}
	out := rpc.RecordTo(r, appended, p.encoding)
	out.Id = id
	if len(r.Value) < size {
		if out.ValueBytes = new(int32(size)); p.encoding == v1.Encoding_JSON {
			out.Value = rpc.Payload(r.Value, v1.Encoding_TEXT) // "123" cut from "12345" is not the value 123
		}
	}
	if p.binary && p.encoding == v1.Encoding_JSON {
		rpc.MakePortable(out, r)
	}
	p.bytes += proto.Size(out)
	if p.ended = len(p.records) > 0 && p.bytes > maxLastBytes; !p.ended {
		p.records = append(p.records, out)
	}
	return nil
}

// truncateText returns at most n bytes of b, without cutting a UTF-8 character.
func truncateText(b []byte, n int) []byte {
	if len(b) <= n {
		return b
	}
	for cut := n; cut >= 0 && cut > n-utf8.UTFMax; cut-- {
		if utf8.RuneStart(b[cut]) {
			return b[:cut]
		}
	}
	return b[:n]
}
