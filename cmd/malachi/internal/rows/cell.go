package rows

// A cell is the value of a column in one row: nil, bool, int64, uint64, float64, string, []byte,
// time.Time, Decimal or []any. A record has its cells by column, and lacks those that were added
// later. A map has its keys and values alternately.

import (
	"bytes"
	"encoding/json/jsontext"
	"math"
	"math/big"
	"strconv"
	"strings"
	"time"

	"github.com/malachilog/malachi/internal/schema/shape"
)

// Decimal is a number with exactly the digits after the point that its column has.
type Decimal struct {
	Text     string
	Unscaled *big.Int
}

// NewDecimal returns unscaled divided by ten to the power of scale.
func NewDecimal(unscaled *big.Int, scale int) Decimal {
	divisor := new(big.Int).Exp(big.NewInt(10), big.NewInt(int64(scale)), nil)
	return Decimal{new(big.Rat).SetFrac(unscaled, divisor).FloatString(scale), unscaled}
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

// FormatTimeOfDay returns the text that a table has for a cell of the kind shape.Time. Spark cannot
// read a table that has Iceberg's own type.
func FormatTimeOfDay(cell time.Time) string { return cell.Format(timeLayouts[shape.Time]) }

// ParseTimeOfDay reverses FormatTimeOfDay. It returns any other text as it is.
func ParseTimeOfDay(text string) (cell any) {
	if at, err := time.Parse(timeLayouts[shape.Time], text); err == nil {
		return at
	}
	return text
}

// cellReader turns the JSON of one value into cells. The JSON is valid, so it has no syntax errors.
type cellReader struct {
	in   *jsontext.Decoder
	size int // of the cells, in memory or as JSON Lines
	// hasMisfit means that a declared field has no column, or does not fit it. misfit is the path
	// of the first such field.
	hasMisfit bool
	misfit    string
	// hasUndeclared means that the value has a member that its schema does not declare.
	hasUndeclared bool
	// mayBeUndeclared is set within a member that may only have the name of another branch's field.
	mayBeUndeclared bool
	// isRounded means that a cell has fewer digits than its value.
	isRounded  bool
	keepsNanos bool // of times, in this file format
	// storesNulls means that each item of a list or a map takes memory in all columns below it.
	storesNulls bool
}

func newJSONDecoder(text []byte) *jsontext.Decoder {
	return jsontext.NewDecoder(bytes.NewBuffer(text), jsontext.AllowDuplicateNames(true))
}

func (r *cellReader) noteMisfit(path string) {
	if !r.hasMisfit {
		r.hasMisfit, r.misfit = true, path
	}
}

// noteOtherType notes a value that does not have its field's type. If the member's own branch had
// declared the field, the value would not be valid.
func (r *cellReader) noteOtherType(path string) {
	if r.mayBeUndeclared {
		r.hasUndeclared = true
	} else {
		r.noteMisfit(path)
	}
}

// read consumes one value.
func (r *cellReader) read(b *binding) any {
	switch next, to := r.in.PeekKind(), b.column.Kind; {
	case next == 'n':
		_ = r.in.SkipValue()
		return nil
	case r.size > maxValueBytes:
		r.noteMisfit(b.path)
	case b.kind == shape.Null:
	case to == shape.JSON, to == shape.String && b.kind != shape.String && (next == '{' || next == '['):
		text, _ := r.in.ReadValue()
		r.size += 2 * len(text)
		return string(text)
	case to == shape.List && b.kind != shape.List:
		return []any{r.read(b.items)}
	case to == shape.Record && next == '{' && b.branches != nil:
		return r.readBranch(b)
	case to == shape.Record && next == '{':
		return r.readRecord(b)
	case to == shape.List && next == '[', to == shape.Map && next == '{':
		return r.readItems(b)
	case b.kind == shape.Decimal && next == '{':
		text, _ := r.in.ReadValue()
		r.size += 2 * DecimalDigits
		return r.parse(b, formatDecimalMessage(text, b.column.Scale), '0')
	case next != '{' && next != '[':
		token, _ := r.in.ReadToken()
		text := token.String()
		r.size += len(text)
		return r.parse(b, text, next)
	}
	r.noteOtherType(b.path)
	_ = r.in.SkipValue()
	return nil
}

func (r *cellReader) parse(b *binding, text string, kind jsontext.Kind) any {
	cell := parseScalar(b, text, kind)
	if cell == nil && kind == '0' && exceedsIntegers(text) {
		r.noteMisfit(b.path)
	} else if cell == nil {
		r.noteOtherType(b.path)
	}
	r.isRounded = r.isRounded || (kind != 't' && kind != 'f' && r.rounds(cell, text))
	return cell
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
		cells[field.index], r.size = field.absent, r.size+field.absentBytes
	}
	outer := r.mayBeUndeclared
	r.mayBeUndeclared = outer || b.hasUnknownBranch
	for _, _ = r.in.ReadToken(); r.hasMore(); {
		token, _ := r.in.ReadToken()
		name := token.String()
		field, isDeclared := b.fields[name]
		switch {
		case field != nil:
			cells[field.index] = r.read(field)
			continue
		case r.in.PeekKind() == 'n':
		case isDeclared:
			r.noteMisfit(joinPath(b.path, name))
		default:
			r.hasUndeclared = true
		}
		_ = r.in.SkipValue()
	}
	_, _ = r.in.ReadToken()
	r.mayBeUndeclared = outer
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
