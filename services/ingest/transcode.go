package ingest

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/hex"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"iter"
	"slices"

	collogs "go.opentelemetry.io/proto/otlp/collector/logs/v1"
	common "go.opentelemetry.io/proto/otlp/common/v1"
	logs "go.opentelemetry.io/proto/otlp/logs/v1"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

// maxDecodeReservation fits into the share of a user's tokens, so that an idle broker accepts every
// request within the limits.
const maxDecodeReservation = 240 << 20

// logGroups are the messages that enclose a log record, outermost first, with their list fields.
var logGroups = []struct {
	message proto.Message
	list    protoreflect.Name
}{
	{&collogs.ExportLogsServiceRequest{}, "resource_logs"},
	{&logs.ResourceLogs{}, "scope_logs"},
	{&logs.ScopeLogs{}, "log_records"},
}

// logRequest is a binary ExportLogsServiceRequest.
type logRequest struct {
	message []byte
	// undecodable marks, by position, the log records that could not be converted from JSON, and
	// firstError is the reason for the first of them.
	undecodable []bool
	firstError  error
	// checkCharset, if not nil, rejects a record that contradicts its declared charset.
	checkCharset func(record []byte) error
}

// transcodeJSON converts an OTLP/JSON request to the binary encoding, and overwrites text. It
// decodes one log record at a time, so that an invalid value affects no other.
func transcodeJSON(ctx context.Context, text []byte) (req logRequest, err error) {
	// Two bytes of JSON decode to a message of up to 200.
	objects := countObjects(text)
	if objects > storage.LimitOTLPObjects.Max {
		return req, storage.LimitOTLPObjects.Exceeded(0)
	}
	// This is too much for the budget of requests, and is held only briefly.
	ticket := admission.From(ctx)
	defer ticket.ReleaseResponse()
	if !ticket.ReserveResponse(min(2*objects*rpc.ValueBytes+2*len(text), maxDecodeReservation)) {
		return req, fmt.Errorf("no memory to decode the request: %w", storage.ErrOverloaded)
	}
	// Formatting replaces invalid UTF-8 and halves of surrogate pairs, which protojson refuses.
	valid, err := jsontext.AppendFormat(
		make([]byte, 0, len(text)), bytes.TrimPrefix(text, []byte("\ufeff")), lenientJSON...)
	if err == nil {
		req.message, err = req.appendGroup(text[:0], valid, 0) // text is reserved, and is larger
	}
	if err != nil {
		return req, invalid("the body is not OTLP/JSON: %.200s", err.Error())
	}
	return req, nil
}

// countObjects counts the opening braces outside strings.
func countObjects(text []byte) (n int) {
	quoted := false
	for i := 0; i < len(text); i++ {
		switch b := text[i]; {
		case b == '\\':
			i++
		case b == '"':
			quoted = !quoted
		case b == '{' && !quoted:
			n++
		}
	}
	return n
}

// children yields the members of a valid JSON object, or the elements of an array with a nil name.
func children(value jsontext.Value) iter.Seq2[[]byte, jsontext.Value] {
	return func(yield func([]byte, jsontext.Value) bool) {
		dec := jsontext.NewDecoder(bytes.NewBuffer(value), lenientJSON...)
		next := func() jsontext.Value {
			child, _ := dec.ReadValue() // the text is valid
			end := int(dec.InputOffset())
			return value[end-len(child) : end]
		}
		_, _ = dec.ReadToken()
		for dec.PeekKind() != jsontext.KindEndObject && dec.PeekKind() != jsontext.KindEndArray {
			var name []byte
			if value.Kind() == jsontext.KindBeginObject {
				name = next()
				name = name[1 : len(name)-1] // formatting has removed needless escapes
			}
			if !yield(name, next()) {
				return
			}
		}
	}
}

// decodeExcept decodes a JSON object into m, but leaves the named fields to the caller and returns
// their values. It returns them after an error too.
func decodeExcept(object jsontext.Value, m proto.Message, names ...protoreflect.Name) ([]jsontext.Value, error) {
	values := make([]jsontext.Value, len(names))
	if object.Kind() != jsontext.KindBeginObject {
		return values, errors.New("want a JSON object")
	}
	fields, rest := m.ProtoReflect().Descriptor().Fields(), []byte("{")
	for name, value := range children(object) {
		i := slices.IndexFunc(names, func(n protoreflect.Name) bool {
			return string(name) == string(n) || string(name) == fields.ByName(n).JSONName()
		})
		switch {
		case i < 0:
			rest = append(append(append(append(append(rest, '"'), name...), `":`...), value...), ',')
		case values[i] != nil:
			return nil, fmt.Errorf("the field %s is repeated", name)
		case value.Kind() != jsontext.KindNull:
			values[i] = value
		}
	}
	rest = append(bytes.TrimSuffix(rest, []byte(",")), '}')
	return values, protojson.UnmarshalOptions{DiscardUnknown: true}.Unmarshal(rest, m)
}

// appendGroup appends the message logGroups[level]. An invalid resource or scope rejects its log
// records.
func (r *logRequest) appendGroup(out []byte, object jsontext.Value, level int) ([]byte, error) {
	group := logGroups[level].message.ProtoReflect().New()
	list := group.Descriptor().Fields().ByName(logGroups[level].list)
	values, rejection := decodeExcept(object, group.Interface(), list.Name())
	switch {
	case values == nil || object.Kind() != jsontext.KindBeginObject:
		return nil, rejection
	case values[0] == nil:
		return out, nil
	case values[0].Kind() != jsontext.KindBeginArray:
		return nil, fmt.Errorf("%s is not an array", list.JSONName())
	case rejection == nil:
		out, rejection = proto.MarshalOptions{}.MarshalAppend(out, group.Interface())
	}
	first := len(r.undecodable)
	for _, item := range children(values[0]) {
		if len(r.undecodable) > storage.LimitOTLPObjects.Max { // items that are not objects count too
			return nil, storage.LimitOTLPObjects.Exceeded(0)
		}
		// Appending the item in place needs no buffer. Its size is inserted afterwards.
		out = protowire.AppendTag(out, list.Number(), protowire.BytesType)
		start := len(out)
		var err error
		if level+1 == len(logGroups) {
			out = r.appendLog(out, item)
		} else if out, err = r.appendGroup(out, item, level+1); err != nil {
			return nil, err
		}
		out = slices.Insert(out, start, protowire.AppendVarint(nil, uint64(len(out)-start))...)
	}
	for i := first; rejection != nil && i < len(r.undecodable); i++ {
		r.reject(i, rejection)
	}
	return out, nil
}

func (r *logRequest) reject(index int, err error) {
	r.undecodable[index] = true
	if r.firstError == nil {
		r.firstError = fmt.Errorf("it is not valid OTLP/JSON: %.200s", err.Error())
	}
}

// appendLog appends a LogRecord, which is empty if it is rejected.
func (r *logRequest) appendLog(out []byte, object jsontext.Value) []byte {
	var log logs.LogRecord
	r.undecodable = append(r.undecodable, false)
	ids, err := decodeExcept(object, &log, "trace_id", "span_id")
	if err == nil {
		log.TraceId = decodeID(&log, "trace_id", ids[0], 16)
		log.SpanId = decodeID(&log, "span_id", ids[1], 8)
		out, err = proto.MarshalOptions{}.MarshalAppend(out, &log)
	}
	if err != nil {
		r.reject(len(r.undecodable)-1, err)
	}
	return out
}

// decodeID returns an ID that is written in hexadecimal, as OTLP/JSON requires, or in base64 with
// the right size, as protobuf libraries write it. Any other text is kept in an attribute of log.
func decodeID(log *logs.LogRecord, name string, value jsontext.Value, size int) []byte {
	text := value
	if unquoted, err := jsontext.AppendUnquote(nil, value); err == nil {
		text = unquoted
	}
	if id, err := hex.AppendDecode(nil, text); err == nil {
		return id
	}
	if id, err := base64.StdEncoding.AppendDecode(nil, text); err == nil && len(id) == size {
		return id
	}
	log.Attributes = append(log.Attributes, &common.KeyValue{
		Key:   "malachi.invalid_" + name,
		Value: &common.AnyValue{Value: &common.AnyValue_StringValue{StringValue: string(text)}},
	})
	return nil
}
