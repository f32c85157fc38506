package avro

import (
	"cmp"
	"encoding/base64"
	"encoding/binary"
	"encoding/json"
	"errors"
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
)

// bytesPerStep is how much text counts as one step, because a union can parse it many times.
const bytesPerStep = 16

// AppendPayload implements schema.Schema.
func (n *node) AppendPayload(dst, text []byte, _ string, b *schema.Budget) ([]byte, error) {
	if err := b.CheckJSON(text, schema.LimitDepth); err != nil {
		return dst, err
	}
	value, err := decodeJSON(text)
	if err != nil { // it can quote the record
		return dst, schema.Mismatchf("want one JSON value, in UTF-8 and without repeated names")
	}
	e := encoder{out: dst, end: len(dst) + storage.LimitLargeRecord.Max, budget: b}
	if err := e.write(n, value); err != nil {
		return dst, err
	}
	if n.kind == kindBytes { // Confluent's serializers omit the length if that is the whole schema
		_, size := binary.Varint(e.out[len(dst):])
		return slices.Delete(e.out, len(dst), len(dst)+size), nil
	}
	return e.out, nil
}

// IsBytes reports whether a whole schema is Avro's bytes, with any logical type.
func IsBytes(s schema.Schema) bool {
	n, isAvro := s.(*node)
	return isAvro && n.kind == kindBytes
}

// encoder writes decoded JSON.
type encoder struct {
	out    []byte
	end    int // the limit of len(out)
	budget *schema.Budget
	// inDefault means that bytes are text, with one character for each.
	inDefault bool
}

func (e *encoder) write(n *node, value any) error {
	err := e.budget.Spend(1 + countBytes(value)/bytesPerStep)
	if err == nil {
		err = e.writeValue(n, value)
	}
	if err == nil && len(e.out) > e.end {
		err = storage.LimitLargeRecord.Exceeded(0)
	}
	return err
}

func (e *encoder) writeValue(n *node, value any) error {
	text, isText := value.(string)
	switch truth, isBoolean := value.(bool); {
	case n.kind == kindNull && value == nil:
	case n.kind == kindBoolean && isBoolean && truth:
		e.out = append(e.out, 1)
	case n.kind == kindBoolean && isBoolean:
		e.out = append(e.out, 0)
	case n.kind == kindInt || n.kind == kindLong:
		return e.writeInteger(n, value)
	case n.kind == kindFloat || n.kind == kindDouble:
		return e.writeFloat(n, value)
	case n.kind == kindString && isText:
		e.writeText(text)
	case n.kind == kindBytes || n.kind == kindFixed:
		return e.writeBytes(n, value)
	case n.kind == kindEnum && isText:
		i, known := n.index[text]
		if !known {
			return schema.Mismatchf("want a symbol of %.200s", n.name)
		}
		e.writeLong(i)
	case n.kind == kindUnion:
		return e.writeUnion(n, value)
	default:
		return e.writeNested(n, value)
	}
	return nil
}

func countBytes(value any) (n int) {
	switch v := value.(type) {
	case map[string]any: // its keys are sorted or looked up
		for key := range v {
			n += bytesPerStep + len(key)
		}
	case string:
		return len(v)
	case json.Number:
		return len(v)
	}
	return n
}

// want is the error for a value of another type.
func (n *node) want() error { return schema.Mismatchf("want a value of type %.200s", n.name) }

func (e *encoder) writeLong(v int) { e.out = binary.AppendVarint(e.out, int64(v)) }

func (e *encoder) writeText(text string) {
	e.writeLong(len(text))
	e.out = append(e.out, text...)
}

// formatNumber returns "" if a value is not a number.
func formatNumber(value any) string {
	number, _ := value.(json.Number)
	return string(number)
}

func hasFloatSyntax(value any) bool { return strings.ContainsAny(formatNumber(value), ".eE") }

// simplifyInteger returns the JSON number 1.5e3 as 1500, and "" for a fraction or a huge exponent.
func simplifyInteger(number string) string {
	const maxZeros = 18 // of a long
	mantissa, power, _ := strings.Cut(strings.ToLower(number), "e")
	whole, fraction, _ := strings.Cut(mantissa, ".")
	digits := strings.TrimRight(whole+fraction, "0")
	exponent, err := strconv.ParseInt(cmp.Or(power, "0"), 10, 32)
	switch zeros := exponent + int64(len(whole)-len(digits)); {
	case digits == "" || digits == "-":
		return "0"
	case err != nil || zeros < 0 || zeros > maxZeros:
		return ""
	default:
		return digits + strings.Repeat("0", int(zeros))
	}
}

func (e *encoder) writeInteger(n *node, value any) error {
	v, err := strconv.ParseInt(formatNumber(value), 10, 64)
	if err != nil && hasFloatSyntax(value) && !e.inDefault { // other libraries refuse such a default
		v, err = strconv.ParseInt(simplifyInteger(formatNumber(value)), 10, 64)
	}
	text, isText := value.(string)
	if clock, isTime := n.logical.(timeType); isTime && isText {
		var ok bool
		if v, ok = clock.parse(text); !ok {
			return schema.Mismatchf("want a number, or text such as %s", clock.appendJSON(nil, 1))
		}
	} else if err != nil || (n.kind == kindInt && v != int64(int32(v))) {
		return n.want()
	}
	e.out = binary.AppendVarint(e.out, v)
	return nil
}

func (e *encoder) writeFloat(n *node, value any) error {
	text := formatNumber(value)
	if special, _ := value.(string); special == "NaN" || special == "Infinity" || special == "-Infinity" {
		text = special
	}
	switch v, err := strconv.ParseFloat(text, n.countFloatBits()); {
	case err != nil:
		return n.want()
	case n.kind == kindFloat:
		e.out = binary.LittleEndian.AppendUint32(e.out, math.Float32bits(float32(v)))
	default:
		e.out = binary.LittleEndian.AppendUint64(e.out, math.Float64bits(v))
	}
	return nil
}

func (e *encoder) writeBytes(n *node, value any) error {
	b, err := e.parseBytes(n, value)
	switch {
	case err != nil:
		return err
	case n.kind == kindBytes:
		e.writeLong(len(b))
	case len(b) != n.size:
		return schema.Mismatchf("want %d bytes", n.size)
	}
	e.out = append(e.out, b...)
	return nil
}

func (e *encoder) parseBytes(n *node, value any) ([]byte, error) {
	text, isText := value.(string)
	if e.inDefault && isText {
		var b []byte
		for _, c := range text {
			b = append(b, byte(c))
			if c > math.MaxUint8 {
				return nil, n.want()
			}
		}
		return b, nil
	}
	switch t := n.logical.(type) {
	case decimalType:
		return t.parse(text+formatNumber(value), n.size, e.budget)
	case uuidType:
		return t.parse(text)
	}
	b, err := base64.StdEncoding.DecodeString(text)
	if err != nil || !isText {
		return nil, schema.Mismatchf("want bytes in base64")
	}
	return b, nil
}

// The branches of a union are tried by rank, so that a value goes where it stays unchanged: text is
// not taken for base64, and a number is not rounded.
const (
	rankAmbiguous = iota // the value names a branch that the decoder wraps
	rankExact
	rankDefaults // a record with more fields than the value
	rankText
	rankDouble
	rankLossy
	rankSimplified // 1.0 for an integer, or text for a decimal
	rankWrapped    // the value names the branch
)

func (n *node) rank(value any, isFloat bool) int {
	object, _ := value.(map[string]any)
	_, isText := value.(string)
	_, isDecimal := n.logical.(decimalType)
	switch {
	case n.kind == kindRecord && len(object) != len(n.fields):
		return rankDefaults
	case isFloat && (n.kind == kindInt || n.kind == kindLong), isText && isDecimal:
		return rankSimplified
	case n.kind == kindString:
		return rankText
	case n.kind == kindDouble:
		return rankDouble
	case n.kind == kindFloat || n.kind == kindMap || (n.logical == nil && (n.kind == kindBytes || n.kind == kindFixed)):
		return rankLossy
	}
	return rankExact
}

// writeUnion tries the branches of a default in their order, as the specification says.
func (e *encoder) writeUnion(n *node, value any) error {
	if err := e.budget.Spend(len(n.branches) / 4); err != nil {
		return err
	}
	failure, start := errNoBranch, len(e.out)
	wrapper, _ := value.(map[string]any)
	isFloat := hasFloatSyntax(value)
	for rank := range rankWrapped + 1 {
		for i, branch := range n.branches {
			v := value
			fits := (branch.rank(value, isFloat) == rank && !e.inDefault) || (rank == rankExact && e.inDefault)
			isNamed := rank == rankWrapped || (rank == rankAmbiguous && !e.inDefault && n.ambiguous[branch.name])
			if isNamed && len(wrapper) == 1 {
				v, fits = wrapper[branch.name]
			}
			if !fits {
				continue
			}
			e.out = binary.AppendVarint(e.out[:start], int64(i))
			err := e.write(branch, v)
			if err == nil || errors.Is(err, storage.ErrTooLarge) || isNamed {
				return err
			}
			if len(n.branches) == 2 && n.branches[1-i].kind == kindNull { // the usual optional value
				failure = err
			}
		}
	}
	return failure
}

var errNoBranch = schema.Mismatchf("the value fits no branch of the union")

func (e *encoder) writeNested(n *node, value any) (err error) {
	if err = e.budget.Enter(); err != nil {
		return err
	}
	defer e.budget.Leave()
	list, isList := value.([]any)
	switch object, isObject := value.(map[string]any); {
	case n.kind == kindRecord && isObject:
		return e.writeFields(n, object)
	case n.kind == kindArray && isList:
		return e.writeBlock(len(list), func(i int) error { return inElement(i, e.write(n.items, list[i])) })
	case n.kind == kindMap && isObject:
		keys := slices.Sorted(maps.Keys(object))
		return e.writeBlock(len(keys), func(i int) error {
			if err := e.write(&node{kind: kindString}, keys[i]); err != nil {
				return err
			}
			return schema.InField("[*]", e.write(n.items, object[keys[i]]))
		})
	}
	return n.want()
}

func (e *encoder) writeBlock(count int, writeItem func(int) error) error {
	if count > 0 {
		e.writeLong(count)
	}
	for i := range count {
		if err := writeItem(i); err != nil {
			return err
		}
	}
	e.writeLong(0)
	return nil
}

// writeFields refuses unknown names, because their values would be lost.
func (e *encoder) writeFields(n *node, object map[string]any) error {
	unknown, found := "", false
	for name := range object {
		if _, known := n.index[name]; !known && (!found || name < unknown) {
			unknown, found = name, true
		}
	}
	if found {
		return schema.Mismatchf("%.200s has no field %.100q", n.name, unknown)
	}
	for i := range n.fields {
		f := &n.fields[i]
		var err error
		if value, given := object[f.name]; given {
			err = e.write(f.node, value)
		} else {
			err = e.writeDefault(f)
		}
		if err != nil {
			return schema.InField(f.name, err)
		}
	}
	return nil
}

// writeDefault writes null for an optional field without a default.
func (e *encoder) writeDefault(f *field) error {
	was := e.inDefault
	e.inDefault = true
	err := e.write(f.node, f.fallback)
	e.inDefault = was
	switch {
	case !errors.Is(err, storage.ErrInvalid):
		return err
	case f.hasDefault:
		return schema.Mismatchf("its default is not valid: %.500v", err)
	}
	return schema.Mismatchf("it is missing, and has no default")
}
