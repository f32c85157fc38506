package rpc

// This file reads the usual forms of a record directly, which is several times faster than
// protojson. It never refuses a record: decodeRecord gets every other form, and reports all errors.

import (
	"bytes"
	"encoding/base64"
	"encoding/json/jsontext"
	"strconv"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
)

// recordReader reads the records of one request. Its decoder refuses invalid JSON, invalid UTF-8
// and repeated names. Each method reports whether it has understood its value.
type recordReader struct {
	input    []byte // of dec
	dec      *jsontext.Decoder
	unquoted []byte // is reused for each string
	err      error  // of dec
}

// readNext reads the next value. If that is not a record in a usual form, it returns the value's
// text instead.
func (d *recordReader) readNext() (_ *v1.Record, text jsontext.Value, err error) {
	if d.dec.PeekKind() != jsontext.KindBeginObject {
		text, err = d.dec.ReadValue()
		return nil, text, err
	}
	depth, r := d.dec.StackDepth(), &v1.Record{}
	d.skip(jsontext.KindBeginObject)
	start := d.dec.InputOffset() - 1
	if d.readRecord(r) {
		return r, nil, nil
	}
	for d.err == nil && d.dec.StackDepth() > depth {
		_, d.err = d.dec.ReadToken()
	}
	return nil, d.input[start:d.dec.InputOffset()], d.err
}

// skip reads the next token if it is of a kind.
func (d *recordReader) skip(kind jsontext.Kind) bool {
	if d.err != nil || d.dec.PeekKind() != kind {
		return false
	}
	_, d.err = d.dec.ReadToken()
	return d.err == nil
}

// readQuoted returns the next value if it is a string, with its quotes and escapes.
func (d *recordReader) readQuoted() (quoted jsontext.Value) {
	if d.err == nil && d.dec.PeekKind() == jsontext.KindString {
		quoted, d.err = d.dec.ReadValue()
	}
	return quoted
}

// readString returns the bytes of a string, which are valid until the next call.
func (d *recordReader) readString() (_ []byte, ok bool) {
	quoted := d.readQuoted()
	if quoted == nil {
		return nil, false
	}
	d.unquoted, d.err = jsontext.AppendUnquote(d.unquoted[:0], quoted)
	return d.unquoted, d.err == nil
}

func (d *recordReader) readBool(into *bool) bool {
	*into = d.skip(jsontext.KindTrue)
	return *into || d.skip(jsontext.KindFalse)
}

// readInt32 understands only a number without a fraction or an exponent.
func (d *recordReader) readInt32() (_ *int32, ok bool) {
	if d.err != nil || d.dec.PeekKind() != jsontext.KindNumber {
		return nil, false
	}
	var digits jsontext.Value
	digits, d.err = d.dec.ReadValue()
	n, err := strconv.ParseInt(string(digits), 10, 32)
	return new(int32(n)), err == nil
}

// readRecord reads the members of a record, and the end of its object.
func (d *recordReader) readRecord(r *v1.Record) bool {
	for ok := true; ok; {
		if d.skip(jsontext.KindEndObject) {
			return true
		}
		switch string(d.readQuoted()) {
		case `"key"`:
			r.Key, ok = d.readPayload()
		case `"value"`:
			r.Value, ok = d.readPayload()
		case `"headers"`:
			r.Headers, ok = d.readHeaders()
		case `"time"`:
			r.Time, ok = d.readTime()
		case `"tombstone"`:
			ok = d.readBool(&r.Tombstone)
		case `"toPartition"`:
			r.ToPartition, ok = d.readInt32()
		default:
			ok = false
		}
	}
	return false
}

func (d *recordReader) readHeaders() (headers []*v1.Header, ok bool) {
	if !d.skip(jsontext.KindBeginArray) {
		return nil, false
	}
	for !d.skip(jsontext.KindEndArray) {
		h := &v1.Header{}
		if len(headers) == storage.MaxHeaders || !d.skip(jsontext.KindBeginObject) || !d.readHeader(h) {
			return nil, false
		}
		headers = append(headers, h)
	}
	return headers, true
}

// readHeader reads the members of a header, and the end of its object.
func (d *recordReader) readHeader(h *v1.Header) bool {
	for ok := true; ok; {
		if d.skip(jsontext.KindEndObject) {
			return true
		}
		switch string(d.readQuoted()) {
		case `"key"`:
			var key []byte
			key, ok = d.readString()
			h.Key = string(key)
		case `"value"`:
			h.Value, ok = d.readPayload()
		case `"null"`:
			ok = d.readBool(&h.Null)
		default:
			ok = false
		}
	}
	return false
}

// readPayload returns a json payload in its stored form, as decodeRecord does.
func (d *recordReader) readPayload() (_ *v1.Payload, ok bool) {
	if !d.skip(jsontext.KindBeginObject) {
		return nil, false
	}
	p := &v1.Payload{}
	switch string(d.readQuoted()) {
	case `"text"`:
		var text []byte
		text, ok = d.readString()
		p.Form = &v1.Payload_Text{Text: string(text)}
	case `"data"`:
		p.Form, ok = d.readBase64()
	case `"json"`:
		p.Form, ok = d.readJSON()
	}
	return p, ok && d.skip(jsontext.KindEndObject)
}

// readBase64 understands only the standard alphabet, with padding and without escapes.
func (d *recordReader) readBase64() (_ *v1.Payload_Data, ok bool) {
	quoted := d.readQuoted()
	if quoted == nil {
		return nil, false
	}
	data, err := base64.StdEncoding.AppendDecode([]byte{}, quoted[1:len(quoted)-1])
	return &v1.Payload_Data{Data: data}, err == nil
}

func (d *recordReader) readJSON() (_ *v1.Payload_Data, ok bool) {
	var value jsontext.Value
	if value, d.err = d.dec.ReadValue(); d.err != nil {
		return nil, false
	}
	data, err := canonicalizeJSON(value)
	return &v1.Payload_Data{Data: data}, err == nil
}

// readTime understands only times with at most nine digits of a second's fraction, after a period.
func (d *recordReader) readTime() (_ *timestamppb.Timestamp, ok bool) {
	const seconds, longest = len("2006-01-02T15:04:05"), len("2006-01-02T15:04:05.999999999")
	text, ok := d.readString()
	zone := bytes.LastIndexAny(text, "Z+-")
	if !ok || zone < seconds || zone > longest || (zone > seconds && text[seconds] != '.') {
		return nil, false
	}
	at, err := time.Parse(time.RFC3339Nano, string(text))
	stamp := timestamppb.New(at)
	return stamp, err == nil && stamp.IsValid()
}
