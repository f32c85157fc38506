package protobuf

import (
	"bytes"
	"encoding/json"
	"math"
	"regexp"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/malachilog/malachi/internal/schema"
)

// form is how a message appears in JSON.
type form uint8

const (
	formPlain   form = iota // an object of its fields
	formWrapper             // its only field
	formValue               // the field that is set
	formTimestamp
	formDuration
	formFieldMask
	formAny
)

var forms = map[protoreflect.Name]form{
	"BoolValue": formWrapper, "BytesValue": formWrapper, "DoubleValue": formWrapper, "FloatValue": formWrapper,
	"Int32Value": formWrapper, "Int64Value": formWrapper, "StringValue": formWrapper, "UInt32Value": formWrapper,
	"UInt64Value": formWrapper, "Struct": formWrapper, "ListValue": formWrapper, "Value": formValue,
	"Timestamp": formTimestamp, "Duration": formDuration, "FieldMask": formFieldMask, "Any": formAny,
}

// The ranges of seconds: the years 1 to 9999, and 10,000 years.
const minTimestamp, maxTimestamp, maxDuration = -62_135_596_800, 253_402_300_799, 315_576_000_000

// findForm compares the fields too, because a schema can declare anything under a well-known name.
func findForm(m protoreflect.MessageDescriptor) form {
	if m.FullName().Parent() != "google.protobuf" || m.ExtensionRanges().Len() > 0 {
		return formPlain
	}
	for _, f := range standardFiles {
		standard := f.Messages().ByName(m.Name())
		if standard == nil || standard.Fields().Len() != m.Fields().Len() {
			continue
		}
		for i := range m.Fields().Len() {
			if f := standard.Fields().Get(i); !isSameField(f, m.Fields().ByNumber(f.Number())) {
				return formPlain
			}
		}
		return forms[m.Name()]
	}
	return formPlain
}

func isSameField(f, g protoreflect.FieldDescriptor) bool {
	return g != nil && f.Name() == g.Name() && f.Kind() == g.Kind() && f.Cardinality() == g.Cardinality() &&
		(f.Message() == nil || f.Message().FullName() == g.Message().FullName())
}

func (d *decoder) readWellKnown(m *message, items []item) error {
	if len(items) > 0 && items[len(items)-1].field == unknownField {
		return d.readObject(m, items)
	}
	switch first := m.fields[0]; {
	case m.form == formWrapper && first.isRepeated:
		return d.readRepeated(first, items)
	case m.form == formWrapper:
		return d.readValue(d.findValue(first, items))
	case m.form == formAny:
		return d.readAny(m, items)
	case m.form == formFieldMask:
		return d.readFieldMask(m, items)
	case m.form == formValue && isJSONValue(items):
		return d.readValue(items)
	case m.form == formTimestamp || m.form == formDuration:
		seconds, nanos := d.findValue(first, items)[0].bits, d.findValue(m.fields[1], items)[0].bits
		if d.readTime(m.form, int64(seconds), int64(nanos)) {
			return nil
		}
	}
	if d.isStrict {
		return schema.Mismatchf("the value is not in the range of %s", m.name)
	}
	return d.readObject(m, items)
}

// isJSONValue reports whether a google.protobuf.Value has one field, with a value that JSON has.
func isJSONValue(items []item) bool {
	if len(items) == 0 || items[0].field != items[len(items)-1].field {
		return false
	}
	if it := items[0]; it.field.kind == protoreflect.DoubleKind {
		return math.Abs(math.Float64frombits(it.bits)) <= math.MaxFloat64
	}
	return items[0].field.enum == nil || items[0].bits == 0
}

// readTime reports whether a Timestamp or a Duration is in its range.
func (d *decoder) readTime(f form, seconds, nanos int64) bool {
	inRange := seconds >= minTimestamp && seconds <= maxTimestamp && nanos >= 0 && nanos < 1e9
	if f == formDuration {
		inRange = (seconds >= 0 && seconds <= maxDuration && nanos >= 0 && nanos < 1e9) ||
			(seconds <= 0 && seconds >= -maxDuration && nanos <= 0 && nanos > -1e9)
	}
	if !inRange || d.isStrict {
		return inRange
	}
	d.print(`"`)
	if f == formTimestamp {
		d.out = time.Unix(seconds, 0).UTC().AppendFormat(d.out, time.RFC3339)
		d.out = append(appendFraction(d.out[:len(d.out)-len("Z")], nanos), `Z"`...)
		return true
	}
	if seconds < 0 || nanos < 0 {
		d.print("-")
		seconds, nanos = -seconds, -nanos
	}
	d.out = append(appendFraction(strconv.AppendInt(d.out, seconds, 10), nanos), `s"`...)
	return true
}

// appendFraction appends 0, 3, 6 or 9 digits.
func appendFraction(out []byte, nanos int64) []byte {
	if nanos == 0 {
		return out
	}
	point := len(out)
	out = strconv.AppendInt(out, 1e9+nanos, 10) // the point replaces the leading 1
	for out[point] = '.'; nanos%1000 == 0; nanos /= 1000 {
		out = out[:len(out)-3]
	}
	return out
}

// readFieldMask prints the paths in camel case, or as a plain field if that would lose something.
func (d *decoder) readFieldMask(m *message, paths []item) error {
	if d.isStrict {
		return d.readObject(m, paths)
	}
	start := len(d.out)
	d.print(`"`)
	for i, it := range paths {
		if i > 0 {
			d.print(",")
		}
		var ok bool
		if d.out, ok = appendCamelCase(d.out, d.bytesOf(it)); !ok {
			d.out = d.out[:start]
			return d.readObject(m, paths)
		}
	}
	d.print(`"`)
	return nil
}

func appendCamelCase(out, path []byte) (_ []byte, ok bool) {
	for i := 0; i < len(path); i++ {
		switch c := path[i]; {
		case c == '_' && i+1 < len(path) && path[i+1] >= 'a' && path[i+1] <= 'z':
			i++
			out = append(out, path[i]-'a'+'A')
		case c >= 'a' && c <= 'z', c >= '0' && c <= '9', c == '.':
			out = append(out, c)
		default:
			return out, false
		}
	}
	return out, len(path) > 0
}

// findAnyType returns nil if the schema lacks the type.
func findAnyType(messages map[string]*message, url []byte) *message {
	if m := messages[string(url[bytes.LastIndexByte(url, '/')+1:])]; m != nil && !m.isEntry {
		return m
	}
	return nil
}

func (d *decoder) readAny(m *message, items []item) error {
	url, body := d.findValue(m.fields[0], items), d.findValue(m.fields[1], items)
	content := findAnyType(d.messages, d.bytesOf(url[0]))
	if content == nil {
		return d.readObject(m, items)
	}
	return d.nest("{", "}", func() error {
		d.print(`"@type":`)
		if err := d.readValue(url); err != nil {
			return err
		}
		if content.form != formPlain {
			d.print(`,"value":`)
			return d.readMessage(content, body)
		}
		fields, err := d.scan(content, body)
		if err != nil {
			return err
		}
		return d.readMembers(content, fields)
	})
}

var (
	timestampSyntax = regexp.MustCompile(`^[-\d]{10}T[:\d]{8}(\.\d{1,9})?(Z|[-+][:\d]{5})$`)
	durationSyntax  = regexp.MustCompile(`^(-?)(\d{1,18})(?:\.(\d{1,9}))?s$`)
)

// expand returns the fields of a message, given its JSON. It returns nil if that has another form.
func expand(m *message, value any) map[string]any {
	text, isText := value.(string)
	switch {
	case m.form == formValue:
		return map[string]any{findValueField(value): value}
	case m.form == formWrapper && value != nil:
		return map[string]any{m.fields[0].name: value}
	case m.form == formTimestamp && timestampSyntax.MatchString(text):
		if t, err := time.Parse(time.RFC3339, text); err == nil {
			return map[string]any{"seconds": strconv.FormatInt(t.Unix(), 10), "nanos": strconv.Itoa(t.Nanosecond())}
		}
	case m.form == formDuration && durationSyntax.MatchString(text):
		parts := durationSyntax.FindStringSubmatch(text)
		seconds, _ := strconv.ParseInt(parts[1]+parts[2], 10, 64) // it has at most 18 digits
		nanos, _ := strconv.Atoi(parts[1] + (parts[3] + "000000000")[:9])
		return map[string]any{"seconds": strconv.FormatInt(seconds, 10), "nanos": strconv.Itoa(nanos)}
	case m.form == formFieldMask && isText:
		return expandFieldMask(text)
	}
	object, _ := value.(map[string]any)
	return object
}

func findValueField(value any) string {
	switch value.(type) {
	case json.Number:
		return "number_value"
	case string:
		return "string_value"
	case bool:
		return "bool_value"
	case map[string]any:
		return "struct_value"
	case []any:
		return "list_value"
	default:
		return "null_value"
	}
}

func expandFieldMask(text string) map[string]any {
	paths := []any{}
	for path := range strings.FieldsFuncSeq(text, func(c rune) bool { return c == ',' }) {
		snake := make([]byte, 0, len(path))
		for _, c := range []byte(path) {
			if c >= 'A' && c <= 'Z' {
				snake, c = append(snake, '_'), c-'A'+'a'
			}
			snake = append(snake, c)
		}
		if camel, ok := appendCamelCase(nil, snake); !ok || string(camel) != path {
			return nil
		}
		paths = append(paths, string(snake))
	}
	return map[string]any{"paths": paths}
}
