package rows

// This file parses the JSON of numbers, texts and times for their columns.

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"encoding/json"
	"encoding/json/jsontext"
	"math"
	"math/big"
	"strconv"
	"strings"
	"time"

	"github.com/malachilog/malachi/internal/schema/shape"
)

// exactIntegers is the magnitude up to which a double has every integer.
const exactIntegers = 1 << 53

// parseScalar returns nil if the column cannot hold the value. text has no quotes.
func parseScalar(b *binding, text string, kind jsontext.Kind) any {
	to := b.column.Kind
	if kind == 't' || kind == 'f' {
		switch {
		case to == shape.Boolean:
			return kind == 't'
		case b.kind != shape.Boolean && b.kind != shape.JSON:
			return nil
		case to == shape.String || to == shape.Bytes:
		case kind == 't': // Protobuf reads it as a number
			text = "1"
		default:
			text = "0"
		}
	}
	switch {
	case to == shape.String || to == shape.Bytes:
		return parseText(b, text)
	case to == shape.Integer || to == shape.Unsigned || to == shape.Double:
		return parseNumber(to, text)
	case to == shape.Decimal:
		return parseDecimal(text, b.column.Scale)
	case timeLayouts[to] != "" && kind == '0':
		return parseTimeNumber(b, text)
	case to == shape.Timestamp || to == shape.LocalTimestamp:
		if at, ok := shape.ParseTimestamp(text); ok {
			return at
		}
	case timeLayouts[to] != "":
		if at, err := time.Parse(timeLayouts[to], text); err == nil {
			return at
		}
	}
	return nil
}

func parseText(b *binding, text string) any {
	switch {
	case b.enum != nil:
		return b.enum.translate(text, b.declared, 0)
	case b.column.Kind == shape.String:
		return text
	case b.kind != shape.Bytes:
		return []byte(text)
	}
	if data, err := base64.StdEncoding.DecodeString(text); err == nil {
		return data
	}
	return nil
}

func parseNumber(to shape.Kind, text string) any {
	switch to {
	case shape.Integer:
		if n, err := strconv.ParseInt(text, 10, 64); err == nil {
			return n
		}
		return parseLooseInteger(text)
	case shape.Unsigned:
		if n, err := strconv.ParseUint(text, 10, 64); err == nil {
			return n
		}
	default:
		if f, err := strconv.ParseFloat(text, 64); err == nil {
			return f
		}
	}
	return nil
}

// parseLooseInteger takes the other forms that JSON Schema counts as integers, such as 1.0 or 1e18.
func parseLooseInteger(text string) any {
	const maxLength = 100 // exact arithmetic is slow for a long number
	switch f, err := strconv.ParseFloat(text, 64); {
	case err != nil || f != math.Trunc(f):
	case math.Abs(f) < exactIntegers:
		return int64(f)
	case math.Abs(f) <= math.MaxInt64 && len(text) <= maxLength:
		if n, ok := new(big.Rat).SetString(text); ok && n.IsInt() && n.Num().IsInt64() {
			return n.Num().Int64()
		}
	}
	return nil
}

// exceedsIntegers reports whether a number is beyond 64 bits, which JSON Schema allows.
func exceedsIntegers(text string) bool {
	f, _ := strconv.ParseFloat(text, 64) // it is infinite if it is out of range
	return math.Abs(f) >= math.MaxInt64
}

func parseDecimal(text string, scale int) any {
	whole, fraction, _ := strings.Cut(text, ".")
	if len(fraction) != scale || len(strings.TrimLeft(whole+fraction, "-0")) > DecimalDigits {
		return nil
	}
	if unscaled, ok := new(big.Int).SetString(whole+fraction, 10); ok {
		return Decimal{text, unscaled}
	}
	return nil
}

// parseTimeNumber takes a time in its unit. Avro's JSON has a number after the year 9999, and in
// the versions of a schema that lack the logical type.
func parseTimeNumber(b *binding, text string) any {
	const secondsPerDay = 24 * 60 * 60
	const maxSeconds = math.MaxInt64/1_000_000 - 1 // files have microseconds
	n, err := strconv.ParseInt(text, 10, 64)
	perSecond := cmp.Or(b.perSecond, b.column.PerSecond)
	switch {
	case err != nil:
		return nil
	case b.column.Kind == shape.Date && n == int64(int32(n)):
		return time.Unix(n*secondsPerDay, 0).UTC()
	case perSecond == 0:
		return nil
	}
	seconds := n / perSecond
	at := time.Unix(seconds, n%perSecond*(int64(time.Second)/perSecond)).UTC()
	switch {
	case b.column.Kind == shape.Time && n >= 0 && seconds < secondsPerDay:
		return at.AddDate(-1970, 0, 0) // the year of a parsed time of day
	case b.column.Kind == shape.Time, seconds > maxSeconds, seconds < -maxSeconds:
		return nil
	}
	return at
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
