package protobuf

import (
	"cmp"
	"math"
	"slices"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/malachilog/malachi/internal/schema"
)

// item is one value of a field in the payload.
type item struct {
	field *field
	at    int // the offset in the payload
	// bits is a number, with its sign extended, or else the length of the bytes. It is 0 for the
	// zero value.
	bits uint64
}

// unknownField is the field of each unknown item, whose bytes include the tag. It sorts last.
var unknownField = &field{slot: math.MaxInt32, isRepeated: true, name: "@unknown", key: `"@unknown":`}

var errMalformed = schema.Mismatchf("the message is cut short, or is not in the Protobuf wire format")

func (d *decoder) bytesOf(it item) []byte { return d.in[it.at : it.at+int(it.bits)] }

// scan pushes the values of a message onto d.items, and returns them grouped by field. In the wire
// format, fields can come in any order and any number of times: a later value replaces an earlier
// one, except that it extends a list, and that the parts of a message are merged.
func (d *decoder) scan(m *message, parts []item) (items []item, err error) {
	base := len(d.items)
	for _, part := range parts {
		for at, end := part.at, part.at+int(part.bits); at < end; {
			if at, err = d.scanField(m, at, end); err != nil {
				return nil, err
			}
		}
	}
	items = d.items[base:]
	for i := 1; i < len(items); i++ {
		if f, g := items[i-1].field, items[i].field; f.slot >= g.slot && (f != g || !f.isRepeated) {
			return d.sortItems(items) // serializers rarely cause this
		}
	}
	return items, nil
}

// scanField returns the offset of the next field.
func (d *decoder) scanField(m *message, at, end int) (next int, err error) {
	tag, size := uint64(d.in[at]), 1
	if tag >= 0x80 {
		tag, size = protowire.ConsumeVarint(d.in[at:end])
	}
	if size < 0 || tag>>3 == 0 || tag>>3 > uint64(protowire.MaxValidNumber) {
		return 0, errMalformed
	}
	number, wire := protowire.Number(tag>>3), protowire.Type(tag&7)
	switch f := m.findField(number); {
	case f == nil && (d.isStrict || m.isEntry): // the JSON of an entry has no place for it
		return 0, schema.Mismatchf("%.200s has no field with the number %d", m.name, number)
	case f == nil:
		length := protowire.ConsumeFieldValue(number, wire, d.in[at+size:end])
		if length < 0 {
			return 0, errMalformed
		}
		return at + size + length, d.push(item{unknownField, at, uint64(size + length)})
	case wire == f.wire:
		if next, err = d.scanValue(f, at+size, end); err != nil {
			err = schema.InField(f.name, err)
		}
		return next, err
	case wire == protowire.BytesType && f.isRepeated && f.isNumeric():
		next, err = d.scanPacked(f, at+size, end)
		return next, schema.InField(f.name, err)
	default:
		return 0, schema.InField(f.name, schema.Mismatchf("want the wire type of %v, not %d", f.kind, wire))
	}
}

func (d *decoder) scanPacked(f *field, at, end int) (next int, err error) {
	body, size := protowire.ConsumeBytes(d.in[at:end])
	if size < 0 {
		return 0, errMalformed
	}
	end = at + size
	for at, err = end-len(body), d.budget.Spend(1); at < end && err == nil; {
		at, err = d.scanValue(f, at, end)
	}
	return end, err
}

func (d *decoder) scanValue(f *field, at, end int) (next int, _ error) {
	it, in, size := item{field: f, at: at}, d.in[at:end], 0
	switch f.wire {
	case protowire.VarintType:
		it.bits, size = protowire.ConsumeVarint(in)
	case protowire.Fixed64Type:
		it.bits, size = protowire.ConsumeFixed64(in)
	case protowire.Fixed32Type:
		v, n := protowire.ConsumeFixed32(in)
		it.bits, size = uint64(v), n
	case protowire.BytesType:
		in, size = protowire.ConsumeBytes(in)
		it.at, it.bits = at+size-len(in), uint64(len(in))
	default: // a group has no length, so each level reads it again to find its end
		in, size = protowire.ConsumeGroup(f.number, in)
		it.bits = uint64(len(in))
		if err := d.budget.Spend(len(in) / bytesPerStep); err != nil {
			return 0, err
		}
	}
	if size < 0 {
		return 0, errMalformed
	}
	it.bits = decodeBits(f.kind, it.bits)
	return at + size, d.push(it)
}

// decodeBits truncates a number that is too large for its type, as all Protobuf parsers do.
func decodeBits(kind protoreflect.Kind, bits uint64) uint64 {
	switch kind {
	case protoreflect.Int32Kind, protoreflect.Sfixed32Kind, protoreflect.EnumKind:
		return uint64(int32(bits))
	case protoreflect.Uint32Kind:
		return bits & math.MaxUint32
	case protoreflect.Sint32Kind:
		return uint64(protowire.DecodeZigZag(bits & math.MaxUint32))
	case protoreflect.Sint64Kind:
		return uint64(protowire.DecodeZigZag(bits))
	case protoreflect.BoolKind:
		return min(bits, 1)
	default:
		return bits
	}
}

func (d *decoder) push(it item) error {
	d.items = appendDoubling(d.items, it)
	return d.budget.Spend(1)
}

// appendDoubling allocates less in total than append, which grows a large slice by a quarter.
func appendDoubling[T any](stack []T, v T) []T {
	if len(stack) == cap(stack) {
		stack = append(make([]T, 0, 2*len(stack)+16), stack...)
	}
	return append(stack, v)
}

// sortItems also removes the values that were replaced.
func (d *decoder) sortItems(items []item) ([]item, error) {
	slices.SortFunc(items, func(a, b item) int {
		return cmp.Or(cmp.Compare(a.field.slot, b.field.slot), cmp.Compare(a.at, b.at))
	})
	kept, isReplaced := len(items)-1, false // items[kept:] remain
	for i := len(items) - 2; i >= 0; i-- {
		f, later := items[i].field, items[kept].field
		isReplaced = f.slot == later.slot && (isReplaced || f != later || (!f.isRepeated && f.message == nil))
		if !isReplaced {
			kept--
			items[kept] = items[i]
		} else if err := d.checkReplaced(items[i : i+1]); err != nil {
			return nil, schema.InField(f.name, err)
		}
	}
	return items[kept:], nil
}

// checkReplaced validates a value that nobody will see, because a consumer still has to parse it.
func (d *decoder) checkReplaced(value []item) error {
	if !d.isStrict {
		return nil
	}
	if err := d.budget.Enter(); err != nil {
		return err
	}
	defer d.budget.Leave()
	return d.readValue(value)
}

// cutField splits scanned items after those of the first field.
func cutField(items []item) (first, rest []item) {
	n := 1
	for n < len(items) && items[n].field == items[0].field {
		n++
	}
	return items[:n], items[n:]
}

// findValue returns the items of a singular field, or one with its zero value.
func (d *decoder) findValue(f *field, items []item) []item {
	if i := slices.IndexFunc(items, func(it item) bool { return it.field == f }); i >= 0 {
		value, _ := cutField(items[i:])
		return value
	}
	d.items = appendDoubling(d.items, item{field: f})
	return d.items[len(d.items)-1:]
}
