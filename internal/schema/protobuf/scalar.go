package protobuf

import (
	"encoding/base64"
	"encoding/json"
	"encoding/json/jsontext"
	"math"
	"math/big"
	"strconv"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/malachilog/malachi/internal/schema"
)

const (
	// maxDigits bounds the length and the exponent of an integer that is written like 1.5e3.
	maxDigits = 64
	// exponentSteps is the cost of such an integer.
	exponentSteps = 10
)

// writeScalar writes a value without a tag.
func (e *encoder) writeScalar(f *field, value any) error {
	text, isText := value.(string)
	if f.kind == protoreflect.StringKind && isText {
		e.out = protowire.AppendString(e.out, text)
		return nil
	}
	if f.kind == protoreflect.BytesKind {
		b, err := parseBase64(text)
		if err != nil || !isText {
			return schema.Mismatchf("want bytes in base64")
		}
		e.out = protowire.AppendBytes(e.out, b)
		return nil
	}
	bits, steps, ok := parseBits(f, value)
	switch {
	case !ok && f.enum != nil:
		return schema.Mismatchf("want the name or the number of a value of the enum")
	case !ok:
		return schema.Mismatchf("want a value of type %v", f.kind)
	case f.wire == protowire.Fixed32Type:
		e.out = protowire.AppendFixed32(e.out, uint32(bits))
	case f.wire == protowire.Fixed64Type:
		e.out = protowire.AppendFixed64(e.out, bits)
	default:
		e.out = protowire.AppendVarint(e.out, bits)
	}
	return e.budget.Spend(steps)
}

// parseBase64 takes either alphabet, with or without padding.
func parseBase64(text string) ([]byte, error) {
	encoding := base64.RawStdEncoding
	if strings.ContainsAny(text, "-_") {
		encoding = base64.RawURLEncoding
	}
	return encoding.DecodeString(strings.TrimRight(text, "="))
}

// parseBits returns a number as the wire format has it, and the steps that this took beyond the
// usual.
func parseBits(f *field, value any) (bits uint64, steps int, ok bool) {
	text, isText := value.(string)
	switch truth, isBool := value.(bool); {
	case f.kind == protoreflect.StringKind:
		return 0, 0, false
	case f.kind == protoreflect.BoolKind:
		return protowire.EncodeBool(truth), 0, isBool
	case f.enum != nil && value == nil:
		return 0, 0, f.enum.isNull
	case f.enum != nil && isText:
		number, known := f.enum.numbers[text]
		return uint64(number), 0, known
	case f.kind == protoreflect.FloatKind:
		v, err := strconv.ParseFloat(formatNumber(value), 32)
		return uint64(math.Float32bits(float32(v))), 0, err == nil
	case f.kind == protoreflect.DoubleKind:
		v, err := strconv.ParseFloat(formatNumber(value), 64)
		return math.Float64bits(v), 0, err == nil
	}
	if text = formatNumber(value); strings.ContainsAny(text, ".eE") || text == "-0" {
		text, steps = simplifyInteger(text), exponentSteps
	}
	bits, err := parseInteger(f.kind, text)
	return bits, steps, err == nil
}

// formatNumber takes a JSON number, which can be in a string. It returns "" for other values.
func formatNumber(value any) string {
	if number, isNumber := value.(json.Number); isNumber {
		return string(number)
	}
	text, _ := value.(string)
	if text == "NaN" || text == "Infinity" || text == "-Infinity" ||
		(jsontext.Value(text).Kind() == '0' && jsontext.Value(text).IsValid()) {
		return text
	}
	return ""
}

// simplifyInteger returns 1.5e3 as 1500, and "" if a number is not an integer.
func simplifyInteger(text string) string {
	if len(text) > maxDigits {
		return ""
	}
	if _, exponent, found := strings.Cut(strings.ToLower(text), "e"); found {
		if n, err := strconv.Atoi(exponent); err != nil || n < -maxDigits || n > maxDigits {
			return ""
		}
	}
	if r, ok := new(big.Rat).SetString(text); ok && r.IsInt() {
		return r.Num().String()
	}
	return ""
}

func parseInteger(kind protoreflect.Kind, text string) (uint64, error) {
	size := 64
	switch kind {
	case protoreflect.Uint32Kind, protoreflect.Fixed32Kind:
		return strconv.ParseUint(text, 10, 32)
	case protoreflect.Uint64Kind, protoreflect.Fixed64Kind:
		return strconv.ParseUint(text, 10, 64)
	case protoreflect.Int32Kind, protoreflect.Sint32Kind, protoreflect.Sfixed32Kind, protoreflect.EnumKind:
		size = 32
	default:
	}
	v, err := strconv.ParseInt(text, 10, size)
	if kind == protoreflect.Sint32Kind || kind == protoreflect.Sint64Kind {
		return protowire.EncodeZigZag(v), err
	}
	return uint64(v), err
}
