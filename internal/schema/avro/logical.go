package avro

import (
	"bytes"
	"encoding/hex"
	"fmt"
	"math/big"
	"strconv"
	"strings"
	"time"

	"github.com/malachilog/malachi/internal/schema"
)

// logical is a timeType, a decimalType or a uuidType.
type logical any

var timeTypes = map[[2]string]timeType{
	{"int", "date"}:                    {time.DateOnly, 0},
	{"int", "time-millis"}:             {timeOfDay, 1e3},
	{"long", "time-micros"}:            {timeOfDay, 1e6},
	{"long", "timestamp-millis"}:       {time.RFC3339Nano, 1e3},
	{"long", "timestamp-micros"}:       {time.RFC3339Nano, 1e6},
	{"long", "timestamp-nanos"}:        {time.RFC3339Nano, 1e9},
	{"long", "local-timestamp-millis"}: {localTime, 1e3},
	{"long", "local-timestamp-micros"}: {localTime, 1e6},
	{"long", "local-timestamp-nanos"}:  {localTime, 1e9},
}

// findLogical returns nil if a value is shown as its underlying type. The specification asks for
// that if a logical type is unknown or invalid.
func findLogical(n *node, object map[string]any) logical {
	name, _ := object["logicalType"].(string)
	precision, hasPrecision := parseCount(object["precision"])
	scale, hasScale := parseCount(object["scale"])
	switch t, isTime := timeTypes[[2]string{n.name, name}]; {
	case isTime:
		return t
	case name == "uuid" && n.size == 16:
		return uuidType{}
	case name == "decimal" && (n.kind == kindBytes || n.kind == kindFixed) &&
		hasPrecision && precision > 0 && (hasScale || object["scale"] == nil) && scale <= precision:
		return decimalType{precision, scale}
	}
	return nil
}

// changesUnit reports whether two types give one number different values.
func changesUnit(a, b logical) bool {
	switch a := a.(type) {
	case decimalType:
		b, same := b.(decimalType)
		return same && a.scale != b.scale
	case timeType:
		b, same := b.(timeType)
		return same && a.perSecond != b.perSecond
	}
	return false
}

const (
	localTime     = time.DateOnly + "T" + timeOfDay
	timeOfDay     = "15:04:05.999999999"
	secondsPerDay = 24 * 60 * 60
	// The seconds of the years 0 to 9999, which a layout can show.
	firstSecond, lastSecond = -62167219200, 253402300799
)

// timeType counts from 1970, or from midnight. It counts days if perSecond is 0.
type timeType struct {
	layout    string
	perSecond int64
}

// appendJSON appends the number itself if the layout cannot show it.
func (t timeType) appendJSON(dst []byte, v int64) []byte {
	seconds, nanos := v*secondsPerDay, int64(0)
	if t.perSecond > 0 {
		seconds, nanos = v/t.perSecond, v%t.perSecond*(1e9/t.perSecond)
	}
	if seconds <= firstSecond || seconds > lastSecond ||
		(t.layout == timeOfDay && (v < 0 || seconds >= secondsPerDay)) {
		return strconv.AppendInt(dst, v, 10)
	}
	return append(time.Unix(seconds, nanos).UTC().AppendFormat(append(dst, '"'), t.layout), '"')
}

// parse reports false if text has another layout, or more digits than the type.
func (t timeType) parse(text string) (v int64, ok bool) {
	at, err := time.Parse(t.layout, text)
	if t.layout == timeOfDay {
		at = at.AddDate(1970, 0, 0)
	}
	if t.perSecond == 0 {
		return at.Unix() / secondsPerDay, err == nil
	}
	unit := 1e9 / t.perSecond
	v = at.Unix()*t.perSecond + int64(at.Nanosecond())/unit
	return v, err == nil && time.Unix(v/t.perSecond, v%t.perSecond*unit).Equal(at)
}

// decimalType is an integer in big-endian two's complement, divided by ten to the power of scale.
type decimalType struct{ precision, scale int }

// spendOnDigits accounts for a conversion between binary and decimal, which can be quadratic.
func spendOnDigits(b *schema.Budget, digits int) error {
	digits = min(digits, schema.LimitSteps.Max)
	return b.Spend(1 + digits/8 + digits*digits/1024)
}

func (t decimalType) appendJSON(dst, value []byte, b *schema.Budget) ([]byte, error) {
	if err := spendOnDigits(b, 3*len(value)+t.scale); err != nil {
		return dst, err
	}
	v := new(big.Int).SetBytes(value)
	if len(value) > 0 && value[0] >= 0x80 {
		dst = append(dst, '-')
		v.Sub(new(big.Int).Lsh(big.NewInt(1), uint(8*len(value))), v)
	}
	digits := v.String()
	if t.scale == 0 {
		return append(dst, digits...), nil
	}
	digits = strings.Repeat("0", max(t.scale+1-len(digits), 0)) + digits
	point := len(digits) - t.scale
	return append(append(append(dst, digits[:point]...), '.'), digits[point:]...), nil
}

// parse returns the bytes of a number, at least size of them. It does not round.
func (t decimalType) parse(text string, size int, b *schema.Budget) ([]byte, error) {
	mantissa, power, hasPower := strings.Cut(strings.ToLower(text), "e")
	exponent, err := strconv.ParseInt(power, 10, 16)
	whole, fraction, _ := strings.Cut(mantissa, ".")
	shift := t.scale + int(exponent) - len(fraction)
	if err := spendOnDigits(b, len(text)+max(shift, -shift)+size); err != nil {
		return nil, err
	}
	v, ok := new(big.Int).SetString(whole+fraction, 10)
	if !ok || (hasPower && err != nil) || strings.ContainsAny(fraction, "+-") {
		return nil, schema.Mismatchf("want a decimal number")
	}
	factor, rest := new(big.Int).Exp(big.NewInt(10), big.NewInt(int64(max(shift, -shift))), nil), new(big.Int)
	if shift >= 0 {
		v.Mul(v, factor)
	} else {
		v.QuoRem(v, factor, rest)
	}
	if rest.Sign() != 0 || len(strings.TrimPrefix(v.String(), "-")) > t.precision {
		return nil, schema.Mismatchf("want at most %d digits, %d of them after the point", t.precision, t.scale)
	}
	negative := v.Sign() < 0
	if negative {
		v.Not(v)
	}
	value := v.FillBytes(make([]byte, max(v.BitLen()/8+1, size)))
	for i := 0; negative && i < len(value); i++ {
		value[i] = ^value[i]
	}
	return value, nil
}

// uuidType is a fixed of 16 bytes.
type uuidType struct{}

func (uuidType) appendJSON(dst, v []byte) []byte {
	return fmt.Appendf(dst, `"%x-%x-%x-%x-%x"`, v[:4], v[4:6], v[6:8], v[8:10], v[10:])
}

func (uuidType) parse(text string) ([]byte, error) {
	v, err := hex.AppendDecode(nil, bytes.ReplaceAll([]byte(text), []byte("-"), nil))
	if err != nil || len(v) != 16 {
		return nil, errNoUUID
	}
	return v, nil
}
