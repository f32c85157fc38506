package protobuf

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"encoding/json/jsontext"
	"math"
	"slices"
	"strconv"
	"unicode/utf8"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/malachilog/malachi/internal/schema"
)

// maxPooledItems keeps one large record from occupying memory afterwards.
const maxPooledItems = 4096

var errNotUTF8 = schema.Mismatchf("a string must be UTF-8")

// Validate implements schema.Schema.
func (f *file) Validate(payload []byte, b *schema.Budget) error {
	named, start, err := f.listNamed(payload)
	for _, m := range named { // a stock serializer has meant one of them
		if m == nil {
			break
		}
		if _, err = f.decode(decoder{in: payload, budget: b, isStrict: true}, m, start); err == nil {
			break
		}
	}
	return err
}

// AppendJSON implements schema.Schema.
func (f *file) AppendJSON(dst, payload []byte, b *schema.Budget) ([]byte, error) {
	m, start, err := f.readIndexes(payload)
	if err != nil {
		return dst, err
	}
	out, err := f.decode(decoder{in: payload, budget: b, out: dst, start: len(dst)}, m, start)
	if err != nil {
		return dst, err
	}
	return out, nil
}

// decoder scans a message, and then reads its values. Its levels are those of the JSON.
type decoder struct {
	*stacks
	messages map[string]*message
	in       []byte
	budget   *schema.Budget

	// isStrict is set to validate, and then nothing is printed.
	isStrict bool
	out      []byte
	start    int // of this record in out
}

// stacks hold what was scanned of the enclosing messages. They are reused, so that a call usually
// allocates nothing but its output.
type stacks struct {
	items   []item
	entries []entry
}

// entry is one of a map.
type entry struct {
	key      item
	value    []item
	position int
}

func (f *file) decode(d decoder, m *message, start int) ([]byte, error) {
	if d.stacks, _ = f.stacks.Get().(*stacks); d.stacks == nil {
		d.stacks = new(stacks)
	}
	d.messages = f.messages
	err := d.readMessage(m, []item{{at: start, bits: uint64(len(d.in) - start)}})
	if err == nil && cap(d.items) <= maxPooledItems {
		f.stacks.Put(d.stacks)
	}
	return d.out, cmp.Or(err, d.checkSize())
}

func (d *decoder) checkSize() error { return d.budget.CheckOutput(len(d.out) - d.start) }

func (d *decoder) print(text string) {
	if !d.isStrict {
		d.out = append(d.out, text...)
	}
}

// printComma prints one unless an object or an array has just begun.
func (d *decoder) printComma() {
	if !d.isStrict && d.out[len(d.out)-1] != '{' && d.out[len(d.out)-1] != '[' {
		d.out = append(d.out, ',')
	}
}

// nest prints an object or an array.
func (d *decoder) nest(opening, closing string, readContent func() error) error {
	if err := d.budget.Enter(); err != nil {
		return err
	}
	d.print(opening)
	err := readContent()
	d.print(closing)
	d.budget.Leave()
	return err
}

func (d *decoder) readMessage(m *message, parts []item) error {
	base := len(d.items)
	items, err := d.scan(m, parts)
	if err != nil {
		return err
	}
	if m.form == formPlain {
		err = d.readObject(m, items)
	} else {
		err = d.readWellKnown(m, items)
	}
	d.items = d.items[:base]
	return err
}

func (d *decoder) readObject(m *message, items []item) error {
	return d.nest("{", "}", func() error { return d.readMembers(m, items) })
}

func (d *decoder) readMembers(m *message, items []item) error {
	required := 0
	for rest := items; len(rest) > 0; {
		var values []item
		values, rest = cutField(rest)
		f := values[0].field
		if f.isImplicit && values[0].bits == 0 {
			continue
		}
		if f.isRequired {
			required++
		}
		d.printComma()
		d.print(f.key)
		var err error
		if f.isRepeated {
			err = d.readRepeated(f, values)
		} else {
			err = d.readValue(values)
		}
		if err != nil {
			return schema.InField(f.name, err)
		}
	}
	if d.isStrict && required < m.required {
		return reportMissing(m, items)
	}
	return nil
}

func reportMissing(m *message, items []item) error {
	present := map[*field]bool{}
	for _, it := range items {
		present[it.field] = true
	}
	i := slices.IndexFunc(m.fields, func(f *field) bool { return f.isRequired && !present[f] })
	return schema.InField(m.fields[i].name, schema.Mismatchf("it is required, but missing"))
}

func (d *decoder) readRepeated(f *field, values []item) error {
	if f.isMap() {
		return d.nest("{", "}", func() error { return schema.InField("[*]", d.readEntries(f.message, values)) })
	}
	return d.nest("[", "]", func() error {
		for i := range values {
			d.printComma()
			if err := d.readValue(values[i : i+1]); err != nil {
				return inElement(i, err)
			}
		}
		return nil
	})
}

func inElement(index int, err error) error { return schema.InField("["+strconv.Itoa(index)+"]", err) }

func (d *decoder) readEntries(m *message, values []item) error {
	if err := d.budget.Spend(2 * len(values)); err != nil {
		return err
	}
	base := len(d.entries)
	for i := range values {
		items, err := d.scan(m, values[i:i+1])
		if err != nil {
			return err
		}
		key, value := d.findValue(m.fields[0], items)[0], d.findValue(m.fields[1], items)
		d.entries = appendDoubling(d.entries, entry{key, value, i})
	}
	entries := d.entries[base:]
	if !d.isStrict { // the last entry of a key prevails
		slices.SortFunc(entries, func(a, b entry) int { return cmp.Or(d.compareKeys(a, b), a.position-b.position) })
	}
	for i, e := range entries {
		if !d.isStrict && i+1 < len(entries) && d.compareKeys(e, entries[i+1]) == 0 {
			continue
		}
		d.printComma()
		if err := d.readKey(e.key); err != nil {
			return err
		}
		if err := d.readValue(e.value); err != nil {
			return err
		}
	}
	d.entries = d.entries[:base]
	return nil
}

func (d *decoder) compareKeys(a, b entry) int {
	switch a.key.field.kind {
	case protoreflect.StringKind:
		return bytes.Compare(d.bytesOf(a.key), d.bytesOf(b.key))
	case protoreflect.Uint64Kind, protoreflect.Fixed64Kind:
		return cmp.Compare(a.key.bits, b.key.bits)
	default:
		return cmp.Compare(int64(a.key.bits), int64(b.key.bits))
	}
}

func (d *decoder) readKey(key item) error {
	start := len(d.out)
	err := d.readScalar(key)
	if err == nil && !d.isStrict && d.out[start] != '"' {
		d.out = append(slices.Insert(d.out, start, '"'), '"')
	}
	d.print(":")
	return err
}

// readValue takes one item, or the parts of a message.
func (d *decoder) readValue(value []item) error {
	if err := d.checkSize(); err != nil {
		return err
	}
	if m := value[0].field.message; m != nil {
		return d.readMessage(m, value)
	}
	return d.readScalar(value[0])
}

func (d *decoder) readScalar(it item) (err error) {
	switch f := it.field; {
	case !d.isStrict:
		d.out, err = d.appendScalar(d.out, it)
	case f.kind == protoreflect.StringKind && !utf8.Valid(d.bytesOf(it)):
		err = errNotUTF8
	case f.enum != nil && f.enum.isClosed && f.enum.names[int32(it.bits)] == "":
		err = schema.Mismatchf("the number is not a value of the enum, which is closed")
	}
	return err
}

func (d *decoder) appendScalar(out []byte, it item) ([]byte, error) {
	switch it.field.kind {
	case protoreflect.StringKind:
		var isValid bool
		if out, isValid = schema.AppendString(out, d.bytesOf(it)); !isValid {
			return out, errNotUTF8
		}
	case protoreflect.BytesKind:
		out = appendBase64(out, d.bytesOf(it))
	case protoreflect.BoolKind:
		out = strconv.AppendBool(out, it.bits != 0)
	case protoreflect.EnumKind:
		if name, known := it.field.enum.names[int32(it.bits)]; known {
			return append(out, name...), nil
		}
		out = strconv.AppendInt(out, int64(it.bits), 10)
	case protoreflect.Int32Kind, protoreflect.Sint32Kind, protoreflect.Sfixed32Kind, protoreflect.Uint32Kind,
		protoreflect.Fixed32Kind:
		out = strconv.AppendInt(out, int64(it.bits), 10)
	case protoreflect.Int64Kind, protoreflect.Sint64Kind, protoreflect.Sfixed64Kind:
		out = append(strconv.AppendInt(append(out, '"'), int64(it.bits), 10), '"')
	case protoreflect.Uint64Kind, protoreflect.Fixed64Kind:
		out = append(strconv.AppendUint(append(out, '"'), it.bits, 10), '"')
	case protoreflect.FloatKind:
		out = appendFloat(out, float64(math.Float32frombits(uint32(it.bits))), 32)
	case protoreflect.DoubleKind:
		out = appendFloat(out, math.Float64frombits(it.bits), 64)
	default: // unknownField
		number, _, _ := protowire.ConsumeTag(d.bytesOf(it))
		out = strconv.AppendInt(append(out, `{"number":`...), int64(number), 10)
		out = append(appendBase64(append(out, `,"wire":`...), d.bytesOf(it)), '}')
	}
	return out, nil
}

func appendBase64(out, b []byte) []byte {
	return append(base64.StdEncoding.AppendEncode(append(out, '"'), b), '"')
}

func appendFloat(out []byte, v float64, bits int) []byte {
	switch {
	case math.IsNaN(v):
		return append(out, `"NaN"`...)
	case math.IsInf(v, 1):
		return append(out, `"Infinity"`...)
	case math.IsInf(v, -1):
		return append(out, `"-Infinity"`...)
	default:
		return jsontext.AppendFloat(out, v, bits)
	}
}
