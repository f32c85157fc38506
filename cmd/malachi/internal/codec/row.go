package codec

import (
	"bytes"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/shape"
	"github.com/malachilog/malachi/services/ingest/textinput"
)

// RowEncoder encodes the rows of a table, whose cells are all text. It is for one goroutine.
type RowEncoder struct {
	// RawTimes takes a number for a date or time in the unit of its field.
	RawTimes bool
	// AssumedUTC is the last timestamp that was taken as UTC, because its cell has no zone.
	AssumedUTC time.Time

	encoder *Encoder
	record  *shape.Type
	columns map[string]*column
}

// column is what the field of a column accepts.
type column struct {
	key   []byte // the JSON that precedes its value
	field string
	// takesText and takesLiteral are both set if the type leaves it open.
	takesText, takesLiteral bool
	takesEmpty, isBoolean   bool
	isInteger               bool
	kind                    shape.Kind
	rawTimes                bool
	perSecond               int64 // the unit of a time, if it has one
}

// cell has the JSON that its text can stand for, the likeliest first. "" omits the field.
type cell struct {
	*column
	text     string
	readings []string
}

// NewRowEncoder returns an encoder for the message that e has now.
func NewRowEncoder(e *Encoder) *RowEncoder {
	r := &RowEncoder{encoder: e, record: &shape.Type{Kind: shape.JSON}, columns: map[string]*column{}}
	if d, ok := e.Schema.(shape.Describer); ok {
		message := e.Message
		if payload, err := e.AppendPayload(nil, []byte("{}"), message, new(schema.Budget)); err == nil {
			message = d.NameMessage(payload) // with its package
		}
		r.record = shape.Merge(d.Describe(message).ListAlternatives())
	}
	return r
}

// Encode is Encoder.Encode for a JSON object of strings. A shape does not say whether a field is
// optional or an enum, so a cell gets its next reading if the schema refuses that field.
func (r *RowEncoder) Encode(row []byte) ([]byte, error) {
	cells, err := r.readCells(row)
	if err != nil {
		return nil, fmt.Errorf("is not a row: %w", err)
	}
	for _, c := range cells {
		if len(c.readings) == 0 {
			return nil, exit.Usage("has a number of unknown unit in the %s field %s: write it as in RFC 3339, or pass "+
				"--raw-times if it has the field's own unit", c.kind, c.field)
		}
		if c.isInteger && ambiguous.MatchString(c.readings[0]) && !strings.HasSuffix(c.readings[0], ".0") {
			return nil, exit.Usage("has %.40s in the integer field %s, which may be rounded or have a thousands "+
				"separator: write only its digits", c.readings[0], c.field)
		}
	}
	for {
		data, err := r.encoder.Encode(joinCells(cells))
		misfit, ok := errors.AsType[*schema.Mismatch](err)
		if !ok {
			r.noteZones(cells)
			return data, err
		}
		i := slices.IndexFunc(cells, func(c cell) bool { return c.field == misfit.Field && len(c.readings) > 1 })
		if i < 0 {
			return nil, err
		}
		cells[i].readings = cells[i].readings[1:]
	}
}

func (r *RowEncoder) noteZones(cells []cell) {
	for _, c := range cells {
		if isConverted := c.kind == shape.Timestamp && len(c.readings) == 1; !isConverted {
			continue
		}
		if at, ok := textinput.RecognizeTime([]byte(c.text)); ok && textinput.LacksZone(at) {
			r.AssumedUTC = at
		}
	}
}

func (r *RowEncoder) readCells(row []byte) (cells []cell, _ error) {
	in := jsontext.NewDecoder(bytes.NewBuffer(row))
	_, _ = in.ReadToken() // the brace
	for in.PeekKind() == '"' {
		name, err := in.ReadToken()
		if err != nil {
			return nil, err
		}
		c := r.findColumn(name.String())
		text, err := in.ReadToken()
		if err != nil {
			return nil, err
		}
		cells = append(cells, cell{c, text.String(), c.listReadings(text.String())})
	}
	return cells, nil
}

func joinCells(cells []cell) []byte {
	object := []byte{'{'}
	for _, c := range cells {
		if c.readings[0] != "" {
			object = append(append(append(object, c.key...), c.readings[0]...), ',')
		}
	}
	return append(bytes.TrimSuffix(object, []byte(",")), '}')
}

func (r *RowEncoder) findColumn(name string) *column {
	if c := r.columns[name]; c != nil {
		return c
	}
	f := textinput.FindMember(r.record, r.encoder.Type, name)
	c := &column{key: append([]byte(quote(name)), ':'), field: f.Name}
	for _, t := range f.Type.ListAlternatives() {
		switch t.Kind {
		case shape.String, shape.Bytes:
			c.takesText, c.takesEmpty = true, true
		case shape.JSON:
			c.takesText, c.takesEmpty, c.takesLiteral = true, true, true
		case shape.Date, shape.Time, shape.Timestamp, shape.LocalTimestamp: // Avro also takes their numbers
			c.takesText, c.takesLiteral = true, true
			c.perSecond = t.PerSecond
		default:
			c.takesLiteral = true
		}
	}
	kind := shape.Merge(f.Type.ListAlternatives()).Kind
	c.isBoolean, c.isInteger = kind == shape.Boolean, kind == shape.Integer || kind == shape.Unsigned
	c.kind, c.rawTimes = kind, r.RawTimes
	r.columns[name] = c
	return c
}

func (c *column) listReadings(text string) []string {
	isTime := c.kind == shape.Date || c.kind == shape.Time || c.kind == shape.Timestamp ||
		c.kind == shape.LocalTimestamp
	switch literal := c.parseLiteral(strings.TrimSpace(text)); {
	case text == "" && c.takesEmpty:
		return []string{`""`, "null", ""}
	case strings.TrimSpace(text) == "" && !c.takesEmpty:
		return []string{"null", ""}
	case isTime && literal != "null" && (literal == "" || !c.rawTimes):
		return c.listTimes(text, jsontext.Value(literal).Kind() == '0')
	case literal == "":
		return []string{quote(text)}
	case c.takesText:
		return []string{quote(text), literal}
	default:
		return []string{literal}
	}
}

// listTimes reads a cell as --time-field does. It returns nothing for a number that is not clearly
// a Unix time in the unit of its field. Spreadsheets count days from 1900, and Avro from 1970; and
// the seconds of 2026 are also the milliseconds of January 1970.
func (c *column) listTimes(text string, isNumber bool) (readings []string) {
	if !isNumber {
		readings = append(readings, quote(text))
	}
	at, ok := textinput.RecognizeTime([]byte(text))
	if isNumber && c.perSecond != 0 {
		at, ok = c.parseUnixTime(text)
	}
	_, offset := at.Zone()
	switch {
	case !ok:
	case c.kind == shape.Timestamp:
		readings = append(readings, quote(at.Format(time.RFC3339Nano)))
	case offset != 0: // the other types would lose it
	case c.kind == shape.LocalTimestamp:
		readings = append(readings, quote(at.Format("2006-01-02T15:04:05.999999999")))
	case c.kind == shape.Date && !isNumber && at.Equal(at.Truncate(24*time.Hour)):
		readings = append(readings, quote(at.Format(time.DateOnly)))
	}
	return readings
}

// parseUnixTime reads a number in the field's unit. The accepted magnitudes span a factor of 1,000,
// so no number is accepted in two units.
func (c *column) parseUnixTime(text string) (_ time.Time, ok bool) {
	const minSeconds, maxSeconds = 1e7, 1e10 // 116 days and 317 years
	text = strings.TrimSuffix(strings.TrimSpace(text), ".0")
	n, err := strconv.ParseInt(text, 10, 64)
	seconds := n / c.perSecond
	distance := max(seconds, -seconds)
	at := time.Unix(seconds, n%c.perSecond*(int64(time.Second)/c.perSecond)).UTC()
	return at, err == nil && distance >= minSeconds && distance < maxSeconds && !calendarDigits.MatchString(text)
}

// calendarDigits matches times such as 202603041000, also with seconds and milliseconds.
var calendarDigits = regexp.MustCompile(`^(19|20)\d\d(0[1-9]|1[0-2])[0-3]\d[0-2]\d[0-5]\d(\d\d|\d{5})?$`)

// ambiguous matches numbers such as 1.000 and 1.23457E+15.
var ambiguous = regexp.MustCompile(`^-?\d+[.eE]`)

// padding matches what a number can begin with in a table, but not in JSON.
var padding = regexp.MustCompile(`^(?:\+|(-))?0*(\d)`)

// parseLiteral returns the JSON of a number, a boolean, null, an array or an object, or else "".
func (c *column) parseLiteral(text string) string {
	switch {
	case !c.takesLiteral:
		return ""
	case strings.EqualFold(text, "true"), c.isBoolean && text == "1":
		return "true"
	case strings.EqualFold(text, "false"), c.isBoolean && text == "0":
		return "false"
	}
	if !jsontext.Value(text).IsValid() {
		text = padding.ReplaceAllString(text, "$1$2")
	}
	if value := jsontext.Value(text); value.Kind() == '"' || !value.IsValid() {
		return ""
	}
	return text
}

func quote(text string) string {
	quoted, _ := jsontext.AppendQuote(nil, text) // it comes from JSON, so it is UTF-8
	return string(quoted)
}
