package rows

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"encoding/json/jsontext"
	"math"
	"math/big"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/malachilog/malachi/internal/schema/shape"
)

// A cell is the value of a column in one row: nil, bool, int64, uint64, float64, string, []byte,
// time.Time, Decimal or []any. A record has its cells by column, and lacks those that were added
// later. A map has its keys and values alternately.

// Decimal is a number with exactly the digits after the point that its column has.
type Decimal struct {
	Text     string
	Unscaled *big.Int
}

const (
	// cellOverhead is the approximate memory of a cell, in bytes.
	cellOverhead = 32
	// NullBytes is the memory that a table needs for a column of a row or an item, even if it is
	// null.
	NullBytes = 8
	// maxValueBytes bounds the cells of one value. A larger value stays JSON.
	maxValueBytes = 32 << 20
)

var timeLayouts = map[shape.Kind]string{
	shape.Date: time.DateOnly, shape.Time: "15:04:05.999999999", shape.Timestamp: time.RFC3339Nano,
	shape.LocalTimestamp: "2006-01-02T15:04:05.999999999",
}

// FormatTime returns a cell of a date or time column as RFC 3339 has it.
func FormatTime(kind shape.Kind, cell time.Time) string { return cell.Format(timeLayouts[kind]) }

// cellReader turns the JSON of one value into cells. The JSON is valid, so it has no syntax errors.
type cellReader struct {
	in   *jsontext.Decoder
	size int // of the cells, in memory or as JSON Lines
	// isIncomplete means that a part of the value has no column, or does not fit its column.
	isIncomplete bool
	// isRounded means that a cell has fewer digits than its value.
	isRounded  bool
	keepsNanos bool // of times, in this file format
	// storesNulls means that each item of a list or a map takes memory in all columns below it.
	storesNulls bool
}

func newJSONDecoder(text []byte) *jsontext.Decoder {
	return jsontext.NewDecoder(bytes.NewBuffer(text), jsontext.AllowDuplicateNames(true))
}

// read consumes one value. b may be nil.
func (r *cellReader) read(b *binding) any {
	switch next := r.in.PeekKind(); {
	case next == 'n':
		_ = r.in.SkipValue()
		return nil
	case b == nil || r.size > maxValueBytes:
	case b.kind == shape.Record && next == '{':
		return r.readRecord(b)
	case b.kind == shape.List && next == '[', b.kind == shape.Map && next == '{':
		return r.readItems(b)
	case b.kind == shape.Decimal && next == '{':
		text, _ := r.in.ReadValue()
		cell := parseScalar(b, formatDecimalMessage(text, b.column.Scale), '0')
		r.size, r.isIncomplete = r.size+2*DecimalDigits, r.isIncomplete || cell == nil
		return cell
	case b.kind == shape.JSON:
		text, _ := r.in.ReadValue()
		r.size += 2 * len(text)
		return string(text)
	case next != '{' && next != '[':
		token, _ := r.in.ReadToken()
		text := token.String()
		cell := parseScalar(b, text, next)
		r.isRounded = r.isRounded || r.rounds(cell, text)
		r.size, r.isIncomplete = r.size+len(text), r.isIncomplete || cell == nil
		return cell
	}
	r.isIncomplete = true
	_ = r.in.SkipValue()
	return nil
}

// rounds reports whether the file will lack digits of the text from which a cell was parsed.
func (r *cellReader) rounds(cell any, text string) bool {
	switch v := cell.(type) {
	case time.Time:
		return !r.keepsNanos && v.Nanosecond()%1000 != 0
	case float64:
		return !math.IsInf(v, 0) && trimToDigits(text) != trimToDigits(strconv.FormatFloat(v, 'e', -1, 64))
	case int64:
		return strings.ContainsAny(text, ".eE") && trimToDigits(text) != trimToDigits(strconv.FormatInt(v, 10))
	}
	return false
}

// trimToDigits returns the significant digits of a number.
func trimToDigits(number string) string {
	mantissa, _, _ := strings.Cut(strings.ToLower(number), "e")
	return strings.Trim(strings.Replace(mantissa, ".", "", 1), "-0")
}

// formatDecimalMessage returns a confluent.type.Decimal with scale digits after the point, or "" if
// that would lose something.
func formatDecimalMessage(text []byte, scale int) string {
	var m struct {
		Value            []byte
		Precision, Scale int64
	}
	in := json.NewDecoder(bytes.NewReader(text))
	in.DisallowUnknownFields()
	if in.Decode(&m) != nil || len(m.Value) > 2*DecimalBytes || max(m.Scale, -m.Scale) > 2*DecimalDigits {
		return ""
	}
	unscaled := new(big.Int).SetBytes(m.Value)
	if len(m.Value) > 0 && m.Value[0] >= 0x80 { // two's complement
		unscaled.Sub(unscaled, new(big.Int).Lsh(big.NewInt(1), uint(8*len(m.Value))))
	}
	number, _ := new(big.Rat).SetString(unscaled.String() + "e" + strconv.FormatInt(-m.Scale, 10))
	if digits, _ := number.FloatPrec(); digits > scale {
		return ""
	}
	return number.FloatString(scale)
}

func (r *cellReader) hasMore() bool {
	next := r.in.PeekKind()
	return next != '}' && next != ']' && next != 0
}

func (r *cellReader) readRecord(b *binding) []any {
	cells := make([]any, len(b.column.Fields))
	for _, c := range b.column.Fields {
		r.size += cellOverhead + len(c.Name)
	}
	for _, field := range b.defaults {
		cells[field.index] = field.absent
	}
	for _, _ = r.in.ReadToken(); r.hasMore(); {
		name, _ := r.in.ReadToken()
		field := b.fields[name.String()]
		if cell := r.read(field); field != nil {
			cells[field.index] = cell
		}
	}
	_, _ = r.in.ReadToken()
	return cells
}

func (r *cellReader) readItems(b *binding) []any {
	cells, positions := []any{}, map[string]int{}
	itemBytes := cellOverhead
	if r.storesNulls {
		itemBytes += NullBytes * b.items.column.count()
	}
	for _, _ = r.in.ReadToken(); r.hasMore(); {
		r.size += itemBytes
		if b.kind == shape.Map {
			token, _ := r.in.ReadToken()
			key := token.String()
			if i, isRepeated := positions[key]; isRepeated { // Avro allows it, but not every reader of Parquet
				cells[i] = r.read(b.items)
				continue
			}
			cells, r.size = append(cells, key), r.size+cellOverhead+len(key)
			positions[key] = len(cells)
		}
		cells = append(cells, r.read(b.items))
	}
	_, _ = r.in.ReadToken()
	return cells
}

// parseScalar returns nil if the column cannot hold the value. text has no quotes.
func parseScalar(b *binding, text string, kind jsontext.Kind) any {
	switch to := b.column.Kind; {
	case to == shape.Boolean && (kind == 't' || kind == 'f'):
		return kind == 't'
	case kind == 't' || kind == 'f':
	case to == shape.String || to == shape.Bytes:
		return parseText(b, text)
	case to == shape.Integer || to == shape.Unsigned || to == shape.Double:
		return parseNumber(to, text)
	case to == shape.Decimal:
		whole, fraction, _ := strings.Cut(text, ".")
		unscaled, ok := new(big.Int).SetString(whole+fraction, 10)
		if ok && len(fraction) == b.column.Scale && len(strings.TrimLeft(whole+fraction, "-0")) <= DecimalDigits {
			return Decimal{text, unscaled}
		}
	case timeLayouts[to] != "":
		if at, err := time.Parse(timeLayouts[to], text); err == nil {
			return at.UTC()
		}
	}
	return nil
}

func parseText(b *binding, text string) any {
	if b.kind == shape.Bytes {
		data, err := base64.StdEncoding.DecodeString(text)
		text = string(data)
		if err != nil || (b.column.Kind == shape.String && !utf8.Valid(data)) {
			return nil
		}
	}
	if b.column.Kind == shape.Bytes {
		return []byte(text)
	}
	return text
}

func parseNumber(to shape.Kind, text string) any {
	if n, err := strconv.ParseInt(text, 10, 64); err == nil && to == shape.Integer {
		return n
	}
	if n, err := strconv.ParseUint(text, 10, 64); err == nil && to == shape.Unsigned {
		return n
	}
	const exact = 1 << 53
	switch f, err := strconv.ParseFloat(text, 64); {
	case err != nil:
	case to == shape.Integer && f == math.Trunc(f) && math.Abs(f) < exact: // such as 1.0
		return int64(f)
	case to != shape.Double:
	case math.Abs(f) < exact || strings.Trim(text, "-0123456789") != "" || strconv.FormatFloat(f, 'f', -1, 64) == text:
		return f // it is not an integer that was rounded
	}
	return nil
}
