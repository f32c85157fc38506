package rpc

// This file writes the records of a JSON response directly, which is several times faster than
// protojson. The values are the same, and protojson still writes everything around them.

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/json/jsontext"
	"io"
	"strconv"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/timestamppb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// MarshalWrite implements connect.Codec.
func (c jsonCodec) MarshalWrite(ctx context.Context, dst io.Writer, msg any) error {
	m, isMessage := msg.(proto.Message)
	if !isMessage || len(findRecords(m)) == 0 {
		return c.JSONCodec.MarshalWrite(ctx, dst, msg)
	}
	var text []byte
	var err error
	if shared := bodyOf(ctx).sharedEncoding; shared != nil {
		text, err = shared.encodeOnce(func() ([]byte, error) { return appendResponse(nil, m) })
	} else {
		if buffer, ok := dst.(interface{ AvailableBuffer() []byte }); ok {
			text = buffer.AvailableBuffer()
		}
		text, err = appendResponse(text, m)
	}
	if err == nil {
		_, err = dst.Write(text)
	}
	return err
}

// findRecords returns the records of a response that is a page, or that has one.
func findRecords(m proto.Message) []*v1.FetchedRecord {
	switch m := m.(type) {
	case interface{ GetRecords() []*v1.FetchedRecord }:
		return m.GetRecords()
	case interface{ GetPage() *v1.FetchResponse }:
		return m.GetPage().GetRecords()
	}
	return nil
}

// placeholder is what protojson writes for the records of a message from withPlaceholder. No string
// can contain it, because its quotes would be escaped there.
const placeholder = `"records":[{}]`

// appendResponse is protojson's MarshalAppend.
func appendResponse(b []byte, m proto.Message) ([]byte, error) {
	records := findRecords(m)
	if len(records) == 0 {
		return protojson.MarshalOptions{}.MarshalAppend(b, m)
	}
	frame, err := protojson.Marshal(withPlaceholder(m.ProtoReflect()).Interface())
	if err != nil {
		return nil, err
	}
	before, after, hasPlaceholder := bytes.Cut(frame, []byte(placeholder))
	w := recordWriter{text: append(append(b, before...), `"records":[`...)}
	for _, r := range records {
		w.separate()
		w.writeRecord(r)
	}
	if !hasPlaceholder || w.hasFailed { // protojson then writes the records, or explains what is wrong
		return protojson.MarshalOptions{}.MarshalAppend(b, m)
	}
	return append(append(w.text, ']'), after...), nil
}

// withPlaceholder returns a shallow copy of a response, with one empty record instead of its own.
func withPlaceholder(m protoreflect.Message) protoreflect.Message {
	frame := m.New()
	for field, value := range m.Range {
		switch field.Name() {
		case "records":
			frame.Mutable(field).List().AppendMutable()
		case "page":
			frame.Set(field, protoreflect.ValueOfMessage(withPlaceholder(value.Message())))
		default:
			frame.Set(field, value)
		}
	}
	return frame
}

// recordWriter appends JSON to text. After a failure, text is not valid.
type recordWriter struct {
	text      []byte
	hasFailed bool
}

// separate writes a comma, unless an object or an array has just begun.
func (w *recordWriter) separate() {
	if last := w.text[len(w.text)-1]; last != '{' && last != '[' {
		w.text = append(w.text, ',')
	}
}

func (w *recordWriter) writeName(name string) {
	w.separate()
	w.text = append(append(append(w.text, '"'), name...), '"', ':')
}

// keep takes the result of an append that can fail.
func (w *recordWriter) keep(text []byte, err error) {
	if err != nil {
		w.hasFailed = true
		return
	}
	w.text = text
}

func (w *recordWriter) writeRecord(r *v1.FetchedRecord) {
	w.text = append(w.text, '{')
	w.writePayload("key", r.GetKey())
	w.writePayload("value", r.GetValue())
	w.writeHeaders(r.GetHeaders())
	w.writeTime("time", r.GetTime())
	w.writeTime("appendTime", r.GetAppendTime())
	if r.GetId() != "" {
		w.writeString("id", r.GetId())
	}
	w.writeInt32("valueBytes", r.ValueBytes)
	w.writeIfTrue("tombstone", r.GetTombstone())
	w.writeInt32("partition", r.Partition)
	if r.Offset != nil { // 64-bit integers are strings
		w.writeName("offset")
		w.text = append(strconv.AppendInt(append(w.text, '"'), r.GetOffset(), 10), '"')
	}
	w.writeSchemaUse("keySchema", r.GetKeySchema())
	w.writeSchemaUse("valueSchema", r.GetValueSchema())
	w.writeIfTrue("eraseMarker", r.GetEraseMarker())
	w.text = append(w.text, '}')
}

func (w *recordWriter) writeHeaders(headers []*v1.Header) {
	if len(headers) == 0 {
		return
	}
	w.writeName("headers")
	w.text = append(w.text, '[')
	for _, h := range headers {
		w.separate()
		w.text = append(w.text, '{')
		if h.GetKey() != "" {
			w.writeString("key", h.GetKey())
		}
		w.writePayload("value", h.GetValue())
		w.writeIfTrue("null", h.GetNull())
		w.text = append(w.text, '}')
	}
	w.text = append(w.text, ']')
}

func (w *recordWriter) writePayload(name string, p *v1.Payload) {
	if p == nil {
		return
	}
	w.writeName(name)
	w.text = append(w.text, '{')
	switch form := p.GetForm().(type) {
	case *v1.Payload_Data:
		w.writeName("data")
		w.text = append(base64.StdEncoding.AppendEncode(append(w.text, '"'), form.Data), '"')
	case *v1.Payload_Text:
		w.writeString("text", form.Text)
	case *v1.Payload_Json:
		w.writeName("json")
		w.keep(appendJSON(w.text, form.Json, 0))
	}
	w.text = append(w.text, '}')
}

func (w *recordWriter) writeString(name, s string) {
	w.writeName(name)
	w.keep(jsontext.AppendQuote(w.text, s))
}

func (w *recordWriter) writeIfTrue(name string, isTrue bool) {
	if isTrue {
		w.writeName(name)
		w.text = append(w.text, "true"...)
	}
}

func (w *recordWriter) writeInt32(name string, n *int32) {
	if n != nil {
		w.writeName(name)
		w.text = strconv.AppendInt(w.text, int64(*n), 10)
	}
}

// writeTime writes 0, 3, 6 or 9 digits of a second's fraction, as the JSON mapping requires.
func (w *recordWriter) writeTime(name string, at *timestamppb.Timestamp) {
	if at == nil {
		return
	}
	w.hasFailed = w.hasFailed || !at.IsValid()
	w.writeName(name)
	w.text = time.Unix(at.GetSeconds(), 0).UTC().AppendFormat(append(w.text, '"'), time.RFC3339)
	w.text = w.text[:len(w.text)-len("Z")]
	if nanos := int64(at.GetNanos()); nanos != 0 {
		// The leading 1 keeps the fraction's leading zeros, and then becomes the decimal point.
		point := len(w.text)
		w.text = strconv.AppendInt(w.text, 1e9+nanos, 10)
		w.text[point] = '.'
		for range 2 {
			w.text = bytes.TrimSuffix(w.text, []byte("000"))
		}
	}
	w.text = append(w.text, 'Z', '"')
}

func (w *recordWriter) writeSchemaUse(name string, use *v1.SchemaUse) {
	if use != nil {
		w.writeName(name)
		w.keep(protojson.MarshalOptions{}.MarshalAppend(w.text, use))
	}
}
