package ingest

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"encoding/hex"
	"encoding/json/jsontext"
	"iter"
	"math"
	"strconv"
	"time"
	"unicode/utf8"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// tag is a field number and its wire type. The constants are from opentelemetry-proto 1.x.
type tag uint64

const (
	asVarint  = tag(protowire.VarintType)
	asFixed64 = tag(protowire.Fixed64Type)
	asBytes   = tag(protowire.BytesType)
	asFixed32 = tag(protowire.Fixed32Type)

	// listItem is ExportLogsServiceRequest.resource_logs, Resource.attributes, and the values of
	// ArrayValue and KeyValueList.
	listItem = 1<<3 | asBytes
	// ResourceLogs and ScopeLogs have the same shape: a description, and a list.
	groupDescription = 1<<3 | asBytes
	groupItem        = 2<<3 | asBytes

	scopeName      = 1<<3 | asBytes
	scopeVersion   = 2<<3 | asBytes
	scopeAttribute = 3<<3 | asBytes

	logTime           = 1<<3 | asFixed64
	logSeverityNumber = 2<<3 | asVarint
	logSeverityText   = 3<<3 | asBytes
	logBody           = 5<<3 | asBytes
	logAttribute      = 6<<3 | asBytes
	logDropped        = 7<<3 | asVarint
	logFlags          = 8<<3 | asFixed32
	logTraceID        = 9<<3 | asBytes
	logSpanID         = 10<<3 | asBytes
	logObservedTime   = 11<<3 | asFixed64
	logEventName      = 12<<3 | asBytes

	pairKey   = 1<<3 | asBytes
	pairValue = 2<<3 | asBytes

	valueString = 1<<3 | asBytes
	valueBool   = 2<<3 | asVarint
	valueInt    = 3<<3 | asVarint
	valueDouble = 4<<3 | asFixed64
	valueArray  = 5<<3 | asBytes
	valueMap    = 6<<3 | asBytes
	valueBytes  = 7<<3 | asBytes
)

// field is the value of a protobuf field: bytes or a number, depending on its wire type.
type field struct {
	bytes  []byte
	number uint64
}

// logConverter writes the log records of a binary OTLP request as JSON. It reads the wire format
// directly for two reasons. Decoded messages can take a hundred times the memory of the request.
// And the protobuf library refuses a whole request for one string that is not UTF-8, which the
// Collector sends if a log file contains one.
type logConverter struct {
	limit     *recordLimit
	out       []byte
	malformed bool
	// pending is the least size of the members that the open objects have yet to write.
	pending int
	// rejection says why the JSON in out cannot be stored.
	rejection error
}

// convertLogs calls each for every log record, with a record or the reason for rejecting it.
func convertLogs(request []byte, limit *recordLimit, each func(r batch.Record, rejection error) error) error {
	c := logConverter{limit: limit}
	total := 0
	for resourceLogs := range c.items(request, listItem) {
		resource := c.find(resourceLogs, groupDescription).bytes
		service := c.findService(resource)
		c.out, c.rejection = append(c.out[:0], `,"resource":`...), nil
		c.writeMap(resource, listItem, 0)
		resourceJSON, resourceRejection := bytes.Clone(c.out), c.rejection
		for scopeLogs := range c.items(resourceLogs, groupItem) {
			c.out, c.rejection = c.out[:0], resourceRejection
			c.writeScope(c.find(scopeLogs, groupDescription).bytes)
			scopeJSON, scopeRejection := bytes.Clone(c.out), c.rejection
			for log := range c.items(scopeLogs, groupItem) {
				c.out, c.rejection = c.out[:0], scopeRejection
				r := batch.Record{Key: service, Time: cmp.Or(c.writeLog(log), arrivalTime)}
				if c.rejection == nil {
					r.Value = bytes.Join([][]byte{c.out, resourceJSON, scopeJSON, []byte("}")}, nil)
					c.rejection = limit.check(&r)
				}
				if limit.failure != nil {
					return limit.failure
				}
				// Every record repeats its resource, so a small request can be very large.
				if total += max(len(c.out), len(r.Value)); total > storage.LimitOTLPBytes.Max {
					return storage.LimitOTLPBytes.Exceeded(0)
				}
				if err := each(r, c.rejection); err != nil {
					return err
				}
			}
		}
	}
	if c.malformed {
		return invalid("the body is not an OTLP ExportLogsServiceRequest in binary protobuf")
	}
	return nil
}

// fields yields the fields of a message. It stops at a syntax error, and sets malformed.
func (c *logConverter) fields(message []byte) iter.Seq2[tag, field] {
	return func(yield func(tag, field) bool) {
		for rest := message; len(rest) > 0; {
			t, f, n := consumeField(rest)
			if n < 0 {
				c.malformed = true
				return
			}
			rest = rest[n:]
			if !yield(t, f) {
				return
			}
		}
	}
}

// consumeField returns the first field of b and its size, which is negative after a syntax error.
func consumeField(b []byte) (_ tag, f field, size int) {
	number, wireType, tagSize := protowire.ConsumeTag(b)
	if tagSize < 0 {
		return 0, f, tagSize
	}
	b = b[tagSize:]
	switch tag(wireType) {
	case asBytes:
		f.bytes, size = protowire.ConsumeBytes(b)
	case asVarint:
		f.number, size = protowire.ConsumeVarint(b)
	case asFixed64:
		f.number, size = protowire.ConsumeFixed64(b)
	case asFixed32:
		var v uint32
		v, size = protowire.ConsumeFixed32(b)
		f.number = uint64(v)
	default: // groups, which OTLP does not have
		size = -1
	}
	if size < 0 {
		return 0, f, size
	}
	return tag(protowire.EncodeTag(number, wireType)), f, tagSize + size
}

// items yields the elements of a repeated message field.
func (c *logConverter) items(message []byte, want tag) iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		for t, f := range c.fields(message) {
			if t == want && !yield(f.bytes) {
				return
			}
		}
	}
}

// find returns a singular field, or the zero value.
func (c *logConverter) find(message []byte, want tag) (found field) {
	for t, f := range c.fields(message) {
		if t == want {
			found = f
		}
	}
	return found
}

// findService returns the attribute service.name of a resource, or nil.
func (c *logConverter) findService(resource []byte) (name []byte) {
	for pair := range c.items(resource, listItem) {
		if string(c.find(pair, pairKey).bytes) == "service.name" {
			name = c.find(c.find(pair, pairValue).bytes, valueString).bytes
		}
	}
	return name
}

func (c *logConverter) write(text string) { c.out = append(c.out, text...) }

// writeString replaces invalid UTF-8 with U+FFFD.
func (c *logConverter) writeString(prefix string, s []byte) {
	c.write(prefix)
	if c.checkSize(len(s)) {
		c.out, _ = jsontext.AppendQuote(c.out, s)
	}
}

// checkSize reports whether n more bytes may fit in a record, and rejects the record otherwise.
func (c *logConverter) checkSize(n int) bool {
	if c.rejection == nil {
		c.rejection = c.limit.checkBytes(len(c.out) + c.pending + n)
	}
	return c.rejection == nil
}

func (c *logConverter) writeNumber(prefix string, n int64) {
	c.out = strconv.AppendInt(append(c.out, prefix...), n, 10)
}

func (c *logConverter) writeID(prefix string, id []byte) {
	c.write(prefix)
	if c.checkSize(len(id)) {
		c.out = append(hex.AppendEncode(append(c.out, '"'), id), '"')
	}
}

// writeTime writes null for 0, which means unknown, and for a time that an int64 cannot hold.
func (c *logConverter) writeTime(prefix string, nanos uint64) storage.Time {
	c.write(prefix)
	if nanos == 0 || nanos > math.MaxInt64 {
		c.write("null")
		return 0
	}
	c.out = append(time.Unix(0, int64(nanos)).UTC().AppendFormat(append(c.out, '"'), time.RFC3339Nano), '"')
	return storage.Time(nanos)
}

// writeLog begins the object of a LogRecord, and returns its time.
func (c *logConverter) writeLog(log []byte) storage.Time {
	var f [logEventName + 1]field
	for t, value := range c.fields(log) {
		if t <= logEventName {
			f[t] = value
		}
	}
	at := c.writeTime(`{"time":`, f[logTime].number)
	observed := c.writeTime(`,"observed_time":`, f[logObservedTime].number)
	c.writeNumber(`,"severity_number":`, int64(f[logSeverityNumber].number))
	c.writeString(`,"severity_text":`, f[logSeverityText].bytes)
	c.writeString(`,"event_name":`, f[logEventName].bytes)
	c.write(`,"body":`)
	c.writeValue(f[logBody].bytes, 0)
	c.write(`,"attributes":`)
	c.writeMap(log, logAttribute, 0)
	c.writeNumber(`,"dropped_attributes_count":`, int64(f[logDropped].number))
	c.writeID(`,"trace_id":`, f[logTraceID].bytes)
	c.writeID(`,"span_id":`, f[logSpanID].bytes)
	c.writeNumber(`,"flags":`, int64(f[logFlags].number))
	return cmp.Or(at, observed)
}

func (c *logConverter) writeScope(scope []byte) {
	c.writeString(`,"scope":{"name":`, c.find(scope, scopeName).bytes)
	c.writeString(`,"version":`, c.find(scope, scopeVersion).bytes)
	c.write(`,"attributes":`)
	c.writeMap(scope, scopeAttribute, 0)
	c.write("}")
}

// keyOf returns the key of a KeyValue as writeString writes it.
func (c *logConverter) keyOf(pair []byte) []byte {
	key := c.find(pair, pairKey).bytes
	if !utf8.Valid(key) && c.limit.checkBytes(len(key)) == nil {
		return bytes.Map(func(r rune) rune { return r }, key) // replaces each invalid byte
	}
	return key
}

// writeMap writes a repeated KeyValue field as an object. Of pairs with the same key it keeps the
// last, because many JSON readers refuse repeated names.
func (c *logConverter) writeMap(message []byte, pairs tag, depth int) {
	const memberOverhead = len(`"":0`)
	defer func(outer int) { c.pending = outer }(c.pending)
	last, n := map[string]int{}, 0
	for pair := range c.items(message, pairs) {
		key := c.keyOf(pair)
		if _, repeated := last[string(key)]; !repeated {
			c.pending += len(key) + memberOverhead
		}
		if !c.checkSize(0) { // this also bounds the maps of all levels together
			return
		}
		n++
		last[string(key)] = n
	}
	c.write("{")
	separator, n := "", 0
	for pair := range c.items(message, pairs) {
		key := c.keyOf(pair)
		if n++; last[string(key)] != n {
			continue
		}
		c.pending -= len(key) + memberOverhead
		c.writeString(separator, key)
		if c.rejection != nil {
			return
		}
		c.write(":")
		c.writeValue(c.find(pair, pairValue).bytes, depth+1)
		separator = ","
	}
	c.write("}")
}

func (c *logConverter) writeArray(array []byte, depth int) {
	c.write("[")
	separator := ""
	for value := range c.items(array, listItem) {
		c.write(separator)
		if !c.checkSize(0) {
			return
		}
		c.writeValue(value, depth+1)
		separator = ","
	}
	c.write("]")
}

// writeValue writes an AnyValue.
func (c *logConverter) writeValue(value []byte, depth int) {
	if depth > storage.LimitJSONDepth.Max {
		c.rejection = storage.LimitJSONDepth.Exceeded(0)
		return
	}
	var kind tag
	var f field
	for t, candidate := range c.fields(value) {
		if t <= valueBytes {
			kind, f = t, candidate
		}
	}
	switch kind {
	case valueString:
		c.writeString("", f.bytes)
	case valueBool:
		c.out = strconv.AppendBool(c.out, f.number != 0)
	case valueInt:
		c.writeNumber("", int64(f.number))
	case valueDouble:
		// JSON has no NaN or infinity, so the library makes them strings.
		if token := jsontext.Float(math.Float64frombits(f.number)); token.Kind() == jsontext.KindString {
			c.writeString("", []byte(token.String()))
		} else {
			c.write(token.String())
		}
	case valueArray:
		c.writeArray(f.bytes, depth)
	case valueMap:
		c.writeMap(f.bytes, listItem, depth)
	case valueBytes:
		if c.checkSize(len(f.bytes)) {
			c.out = append(base64.StdEncoding.AppendEncode(append(c.out, '"'), f.bytes), '"')
		}
	default:
		c.write("null")
	}
}
