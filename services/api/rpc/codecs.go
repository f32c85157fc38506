package rpc

import (
	"bytes"
	"context"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"fmt"
	"io"
	"math"
	"strconv"
	"strings"
	"unicode/utf8"

	"connectrpc.com/connect/v2/connectproto"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/structpb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/codec"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// Two bytes of JSON can decode to a 100-byte message. To bound memory, the fields of a large
// request are counted first, records are decoded one at a time, and json payloads are converted
// directly to their stored bytes.

const (
	// largeRequestBytes is the size from which fields are counted. Smaller requests cannot expand
	// past the request limit.
	largeRequestBytes = 64 << 10
	// ValueBytes estimates the memory of a decoded JSON value.
	ValueBytes = 100
)

// produceRequest is a ProduceRequest, a ProduceIfRequest or a TopicWrite. All have their records in
// field 2.
type produceRequest interface {
	proto.Message
	GetRecords() []*v1.Record
}

// jsonCodec is Connect's, with large requests bounded, and with faster code for records.
type jsonCodec struct {
	*connectproto.JSONCodec
	gunzip gunzip
}

func newJSONCodec(g gunzip) jsonCodec {
	c := connectproto.NewJSONCodec()
	c.UnmarshalOptions.DiscardUnknown = false // a misspelt field is an error, not a default
	return jsonCodec{c, g}
}

// UnmarshalRead implements connect.Codec.
func (c jsonCodec) UnmarshalRead(ctx context.Context, src io.Reader, msg any) error {
	err := c.decodeBounded(ctx, src, msg)
	_, produces := msg.(produceRequest)
	_, transacts := msg.(*v1.TransactRequest)
	if (produces || transacts) && err != nil && strings.Contains(err.Error(), "unexpected token") {
		// Mostly "value":"x".
		return fmt.Errorf(`%w: a record looks like {"key":{"text":"k"},"value":{"text":"x"}}`, err)
	}
	return err
}

func (c jsonCodec) decodeBounded(ctx context.Context, src io.Reader, msg any) error {
	buf, err := c.gunzip.openMessage(ctx, src)
	if err != nil {
		return err
	}
	if bytes.HasPrefix(buf.Bytes(), []byte("\ufeff")) { // a byte order mark, as some editors write it
		buf.Next(len("\ufeff"))
	}
	if !utf8.Valid(buf.Bytes()) || bytes.IndexByte(buf.Bytes(), 0) >= 0 {
		return errors.New("the request is not UTF-8 text: convert UTF-16 or Windows-1252 with iconv, " +
			`or send the bytes as base64 in {"data":"..."}`)
	}
	small := buf.Len() < largeRequestBytes
	if hasRecords, err := c.decodeRecords(buf.Bytes(), msg); hasRecords {
		// protojson explains the faults of a small request, with their line and column.
		if err == nil || !small || mayHoldJSON(buf.Bytes()) || errors.Is(err, ErrNullValue) {
			return err
		}
	}
	if small {
		return c.JSONCodec.UnmarshalRead(ctx, buf, msg)
	}
	if bytes.Count(buf.Bytes(), []byte{','}) > storage.LimitFields.Max {
		return tooLarge(storage.LimitFields)
	}
	return c.JSONCodec.UnmarshalRead(ctx, buf, msg)
}

// decodeRecords decodes a request, if it is of a kind that has records.
func (c jsonCodec) decodeRecords(data []byte, msg any) (hasRecords bool, _ error) {
	switch req := msg.(type) {
	case produceRequest:
		return true, c.decodeProduce(data, req, storage.MaxBatchRecords)
	case *v1.TransactRequest:
		return true, c.decodeTransact(data, req)
	}
	return false, nil
}

// binaryCodec bounds large binary requests in the same way, because an empty message also takes
// only two bytes.
type binaryCodec struct {
	*codec.Codec
	gunzip gunzip
}

// UnmarshalRead implements connect.Codec.
func (c binaryCodec) UnmarshalRead(ctx context.Context, src io.Reader, msg any) error {
	buf, err := c.gunzip.openMessage(ctx, src)
	if err != nil {
		return err
	}
	if m, ok := msg.(*emptypb.Empty); ok && bodyOf(ctx).ofMethod {
		return keepUndecoded(buf, m)
	}
	if buf.Len() >= largeRequestBytes {
		if err := countFields(buf.Bytes(), msg); err != nil {
			return err
		}
	}
	return c.Codec.UnmarshalRead(ctx, buf, msg)
}

// keepUndecoded makes the message in buf the unknown fields of m. It takes over the buffer, because
// a copy would need more memory than is reserved.
func keepUndecoded(buf *bytes.Buffer, m *emptypb.Empty) error {
	data := buf.Bytes()
	if err := (proto.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(data, m); err != nil {
		return err
	}
	if cap(data) > bufferGrowth*len(data) { // a large buffer from Connect's pool
		data = bytes.Clone(data)
	} else {
		*buf = bytes.Buffer{}
	}
	m.ProtoReflect().SetUnknown(data)
	return nil
}

// countFields rejects a message, or a record of a produce request, with too many fields. It leaves
// syntax errors to the codec.
func countFields(data []byte, msg any) error {
	fields := func(b []byte, limit storage.Limit, others int, each func(protowire.Number, []byte) error) error {
		for n := 0; len(b) > 0; n++ {
			num, typ, size := protowire.ConsumeField(b)
			if size < 0 {
				return nil
			}
			if n == limit.Max+others {
				return tooLarge(limit)
			}
			if typ == protowire.BytesType && each != nil {
				if err := each(num, b[:size]); err != nil {
					return err
				}
			}
			b = b[size:]
		}
		return nil
	}
	valueOf := func(field []byte) []byte {
		_, _, tag := protowire.ConsumeTag(field)
		value, _ := protowire.ConsumeBytes(field[tag:])
		return value
	}
	records := 0
	countRecords := func(request []byte) error {
		// Four single fields, and as many records as a batch may have.
		return fields(request, storage.LimitRecords, 4, func(num protowire.Number, field []byte) error {
			if num != 2 {
				return nil
			}
			if records++; records > storage.LimitRecords.Max+4 {
				return tooLarge(storage.LimitRecords)
			}
			return fields(valueOf(field), storage.LimitLargeHeaders, 7, nil)
		})
	}
	switch msg.(type) {
	case produceRequest:
		return countRecords(data)
	case *v1.TransactRequest:
		const writes = 3
		return fields(data, storage.LimitTransactionTopics, 3, func(num protowire.Number, field []byte) error {
			if num == writes {
				return countRecords(valueOf(field))
			}
			return fields(valueOf(field), storage.LimitFields, 0, nil)
		})
	}
	return fields(data, storage.LimitFields, 0, nil)
}

// decodeProduce decodes up to limit records, one at a time.
func (c jsonCodec) decodeProduce(data []byte, req produceRequest, limit int) error {
	var records []*v1.Record
	reader := recordReader{input: data}
	err := c.decodeWithList(data, req, "records", func(dec *jsontext.Decoder) error {
		reader.dec = dec
		r, raw, err := reader.readNext()
		if err != nil {
			return err
		}
		if len(records) == limit {
			return tooLarge(storage.LimitRecords)
		}
		if r == nil {
			r, err = c.decodeRecord(raw)
		}
		if _, typed := errors.AsType[*Error](err); typed || errors.Is(err, storage.ErrTooLarge) {
			return InRecord(len(records), err)
		}
		if err != nil {
			return fmt.Errorf("record %d: %w", len(records), err)
		}
		records = append(records, r)
		return nil
	})
	switch req := req.(type) {
	case *v1.ProduceRequest:
		req.Records = records
	case *v1.ProduceIfRequest:
		req.Records = records
	case *v1.TopicWrite:
		req.Records = records
	}
	return err
}

func (c jsonCodec) decodeTransact(data []byte, req *v1.TransactRequest) error {
	var writes []*v1.TopicWrite
	room := storage.MaxBatchRecords
	err := c.decodeWithList(data, req, "writes", func(dec *jsontext.Decoder) error {
		raw, err := dec.ReadValue()
		if err != nil {
			return err
		}
		if len(writes) == storage.LimitTransactionTopics.Max {
			return tooLarge(storage.LimitTransactionTopics)
		}
		w := &v1.TopicWrite{}
		err = c.decodeProduce(raw, w, room)
		writes, room = append(writes, w), room-len(w.Records)
		return err
	})
	req.Writes = writes
	return err
}

// decodeWithList has add read each element of one list, and leaves the other fields to the protobuf
// library.
func (c jsonCodec) decodeWithList(
	data []byte, req proto.Message, list string, add func(*jsontext.Decoder) error,
) error {
	dec := jsontext.NewDecoder(bytes.NewBuffer(data))
	if dec.PeekKind() != jsontext.KindBeginObject {
		return c.UnmarshalOptions.Unmarshal(data, req)
	}
	var rest bytes.Buffer
	others := jsontext.NewEncoder(&rest)
	for first := true; first || dec.StackDepth() > 0; first = false {
		if k := dec.PeekKind(); k == jsontext.KindBeginObject || k == jsontext.KindEndObject {
			if err := copyToken(others, dec); err != nil {
				return err
			}
			continue
		}
		name, err := dec.ReadValue()
		if err != nil {
			return err
		}
		isList := nameEquals(name, list)
		if err := others.WriteValue(name); err != nil {
			return err
		}
		if isList && dec.PeekKind() == jsontext.KindBeginArray {
			if err = readElements(dec, add); err == nil {
				err = others.WriteValue(jsontext.Value("[]"))
			}
			if err != nil {
				return err
			}
			continue
		}
		value, err := dec.ReadValue()
		if err == nil {
			err = others.WriteValue(value)
		}
		if err != nil {
			return err
		}
	}
	if _, err := dec.ReadToken(); err != io.EOF {
		return errors.New("unexpected data after the request")
	}
	if bytes.Count(rest.Bytes(), []byte{','}) > storage.LimitFields.Max {
		return tooLarge(storage.LimitFields)
	}
	return c.UnmarshalOptions.Unmarshal(rest.Bytes(), req)
}

func copyToken(to *jsontext.Encoder, from *jsontext.Decoder) error {
	t, err := from.ReadToken()
	if err != nil {
		return err
	}
	return to.WriteToken(t)
}

func readElements(dec *jsontext.Decoder, add func(*jsontext.Decoder) error) error {
	_, err := dec.ReadToken()
	for err == nil && dec.PeekKind() != jsontext.KindEndArray {
		err = add(dec)
	}
	if err == nil {
		_, err = dec.ReadToken()
	}
	return err
}

// ParseRecord decodes a record in the JSON request format. The result may alias text.
func ParseRecord(text []byte) (*v1.Record, error) {
	if !jsontext.Value(text).IsValid() {
		return nil, errors.New("not one JSON value")
	}
	return newJSONCodec(nil).decodeRecord(text)
}

// mayHoldJSON reports whether text may contain a "json" field, possibly spelled with escapes.
func mayHoldJSON(text []byte) bool {
	return bytes.Contains(text, []byte("json")) || bytes.Contains(text, []byte(`\u`))
}

// decodeRecord decodes one record. Its json payloads are replaced by indexes during decoding and
// restored as bytes afterwards.
func (c jsonCodec) decodeRecord(raw jsontext.Value) (*v1.Record, error) {
	text, payloads, err := extractJSONPayloads(raw)
	if err != nil {
		return nil, err
	}
	r := &v1.Record{}
	if err := c.UnmarshalOptions.Unmarshal(text, r); err != nil {
		return nil, err
	}
	if r.GetValue().GetForm() == nil && !r.Tombstone && hasNullValue(text) {
		return nil, ErrNullValue
	}
	put := func(p *v1.Payload) {
		if j, ok := p.GetForm().(*v1.Payload_Json); ok && len(payloads) > 0 { // without payloads, nothing was replaced
			p.Form = &v1.Payload_Data{Data: payloads[int(j.Json.GetNumberValue())]}
		}
	}
	put(r.GetKey())
	put(r.GetValue())
	for _, h := range r.GetHeaders() {
		put(h.GetValue())
	}
	return r, nil
}

// ErrNullValue refuses "value":null. In Protobuf's JSON, that is an empty value, whereas users of
// Kafka mean a tombstone.
var ErrNullValue = errors.New(`"value":null is ambiguous: write "tombstone":true to delete the key, ` +
	`or "value":{"text":""} for an empty value`)

func hasNullValue(record []byte) bool {
	var members struct {
		Value jsontext.Value `json:"value"`
	}
	if json.Unmarshal(record, &members) != nil {
		return false
	}
	// The caller has found no form in the value, so any form that it names is null.
	var forms map[string]jsontext.Value
	return members.Value.Kind() == jsontext.KindNull || (json.Unmarshal(members.Value, &forms) == nil && len(forms) > 0)
}

// extractJSONPayloads replaces each "json" field of a record with an index into payloads. A small
// record without one is returned unchanged.
func extractJSONPayloads(raw jsontext.Value) (text []byte, payloads [][]byte, err error) {
	if len(raw) < largeRequestBytes && !mayHoldJSON(raw) {
		return raw, nil, nil
	}
	var out bytes.Buffer
	to, from := jsontext.NewEncoder(&out), jsontext.NewDecoder(bytes.NewBuffer(raw))
	headers := 0
	for first := true; first || from.StackDepth() > 0; first = false {
		switch k := from.PeekKind(); k {
		case jsontext.KindBeginObject, jsontext.KindEndObject, jsontext.KindBeginArray, jsontext.KindEndArray:
			if err := copyToken(to, from); err != nil {
				return nil, nil, err
			}
			if k == jsontext.KindBeginObject && from.StackDepth() == 3 { // depth 3 is record, header list, header
				headers++
			}
			if headers > storage.MaxLargeHeaders {
				return nil, nil, storage.LimitLargeHeaders.Exceeded(0)
			}
			continue
		}
		isJSON, err := copyValue(to, from)
		if err != nil {
			return nil, nil, err
		}
		if isJSON {
			v, err := from.ReadValue()
			if err == nil {
				v, err = canonicalizeJSON(v)
			}
			if err == nil {
				err = to.WriteToken(jsontext.Uint(uint64(len(payloads))))
			}
			if err != nil {
				return nil, nil, err
			}
			payloads = append(payloads, v)
		}
	}
	return out.Bytes(), payloads, nil
}

// copyValue copies a name or a value, and reports whether it was the name of a json payload.
func copyValue(to *jsontext.Encoder, from *jsontext.Decoder) (isJSON bool, err error) {
	v, err := from.ReadValue()
	if err != nil {
		return false, err
	}
	kind, members := from.StackIndex(from.StackDepth())
	isName := kind == jsontext.KindBeginObject && members%2 == 1
	return isName && nameEquals(v, "json"), to.WriteValue(v)
}

// nameEquals reports whether the quoted JSON name v equals name.
func nameEquals(v jsontext.Value, name string) bool {
	is, err := jsontext.AppendUnquote(nil, v)
	return err == nil && string(is) == name
}

// canonicalizeJSON returns the stored form of a json payload. appendJSON does the same for a
// protobuf Value.
func canonicalizeJSON(v jsontext.Value) ([]byte, error) {
	if n := bytes.Count(v, []byte{','}); n > storage.LimitJSONItems.Max { // sorting members takes memory
		return nil, &storage.LimitError{Limit: storage.LimitJSONItems, Actual: n, Advice: "send the payload as text"}
	}
	dec := jsontext.NewDecoder(bytes.NewBuffer(v))
	for first := true; first || dec.StackDepth() > 0; first = false {
		t, err := dec.ReadToken()
		if err != nil {
			return nil, err
		}
		depth := dec.StackDepth()
		switch t.Kind() {
		case jsontext.KindBeginObject, jsontext.KindBeginArray:
			depth--
		case jsontext.KindNumber:
			f, err := t.Float()
			if err != nil || math.Abs(f) > maxExactInt {
				return nil, errNumber()
			}
			if !isExactFloat(t.String(), f) {
				return nil, Fail(v1.Reason_INVALID_JSON_NUMBER, nil,
					"a number in a json payload has more digits than a float64 holds and would be rounded: "+
						"send the payload as text")
			}
		}
		if depth > storage.LimitJSONDepth.Max {
			return nil, storage.LimitJSONDepth.Exceeded(0)
		}
	}
	out := jsontext.Value(bytes.Clone(v))
	err := out.Canonicalize()
	return out, err
}

// isExactFloat reports whether f preserves every digit of text. It avoids allocation, because a
// request may have millions of numbers.
func isExactFloat(text string, f float64) bool {
	const always = 15 // digits that a float64 always preserves
	if len(text) <= always && !strings.ContainsAny(text, "eE") {
		return true
	}
	var room, again [64]byte
	want := appendSignificantDigits(room[:0], text)
	return bytes.Equal(want, appendSignificantDigits(again[:0], strconv.FormatFloat(f, 'e', max(len(want), 1)-1, 64)))
}

// appendSignificantDigits appends the significant digits of a number, ignoring its exponent.
func appendSignificantDigits(b []byte, text string) []byte {
	for i := 0; i < len(text) && text[i] != 'e' && text[i] != 'E'; i++ {
		if text[i] >= '0' && text[i] <= '9' && (text[i] != '0' || len(b) > 0) {
			b = append(b, text[i])
		}
	}
	return bytes.TrimRight(b, "0")
}

// parseJSON parses b if that is lossless apart from whitespace and field order, and otherwise
// returns nil. A scalar must round-trip exactly, because text such as 1.10 may not be a number.
func parseJSON(b []byte) *structpb.Value {
	again, err := canonicalizeJSON(b)
	if err != nil || (!bytes.Equal(again, b) && again[0] != '{' && again[0] != '[') {
		return nil
	}
	return readValue(jsontext.NewDecoder(bytes.NewBuffer(again)))
}

// readValue decodes the next value of validated JSON.
func readValue(dec *jsontext.Decoder) *structpb.Value {
	t, err := dec.ReadToken()
	if err != nil {
		return nil
	}
	switch t.Kind() {
	case jsontext.KindNull:
		return structpb.NewNullValue()
	case jsontext.KindTrue, jsontext.KindFalse:
		return structpb.NewBoolValue(t.Bool())
	case jsontext.KindString:
		return structpb.NewStringValue(t.String())
	case jsontext.KindNumber:
		f, err := t.Float()
		if err != nil {
			return nil
		}
		return structpb.NewNumberValue(f)
	case jsontext.KindBeginArray:
		l := &structpb.ListValue{}
		for dec.PeekKind() != jsontext.KindEndArray {
			l.Values = append(l.Values, readValue(dec))
		}
		_, _ = dec.ReadToken()
		return structpb.NewListValue(l)
	}
	s := &structpb.Struct{Fields: map[string]*structpb.Value{}}
	for dec.PeekKind() != jsontext.KindEndObject {
		name, err := dec.ReadToken()
		if err != nil {
			return nil
		}
		key := name.String()
		s.Fields[key] = readValue(dec)
	}
	_, _ = dec.ReadToken()
	return structpb.NewStructValue(s)
}

// JSONValues returns an upper bound on the number of JSON values in a record's payloads.
func JSONValues(r *batch.Record) int {
	n := 0
	count := func(b []byte) {
		if start := bytes.TrimLeft(b, " \t\r\n"); len(start) > 0 && (start[0] == '[' || start[0] == '{') {
			n += 1 + bytes.Count(b, []byte{','}) + bytes.Count(b, []byte{'['}) + bytes.Count(b, []byte{'{'})
		}
	}
	count(r.Key)
	count(r.Value)
	for i := range r.Headers {
		count(r.Headers[i].Value)
	}
	return n
}
