package avro

import (
	"encoding/base64"
	"encoding/binary"
	"encoding/json/jsontext"
	"math"
	"strconv"
	"unicode/utf8"

	"github.com/malachilog/malachi/internal/schema"
)

var errShort = schema.Mismatchf("the record ends before this value does")

// Validate implements schema.Schema.
func (n *node) Validate(payload []byte, b *schema.Budget) error {
	d := decoder{in: payload, budget: b}
	return d.readWhole(n)
}

// AppendJSON implements schema.Schema.
func (n *node) AppendJSON(dst, payload []byte, b *schema.Budget) ([]byte, error) {
	d := decoder{in: payload, budget: b, prints: true, out: dst, start: len(dst)}
	if err := d.readWhole(n); err != nil {
		return dst, err
	}
	return d.out, nil
}

// decoder reads a payload in one pass, and allocates nothing but its output.
type decoder struct {
	in     []byte
	budget *schema.Budget
	isRaw  bool // the whole payload is bytes without a length

	prints   bool
	flattens bool
	out      []byte
	start    int // of this record in out
}

func (d *decoder) readWhole(n *node) error {
	d.isRaw = n.kind == kindBytes
	err := d.read(n)
	if err == nil && len(d.in) > 0 {
		err = schema.Mismatchf("%d bytes follow the record", len(d.in))
	}
	return err
}

func (d *decoder) read(n *node) (err error) {
	if err = d.budget.Spend(1); err != nil {
		return err
	}
	switch n.kind {
	case kindNull:
		d.print("null")
	case kindBoolean:
		err = d.readBoolean()
	case kindInt, kindLong:
		err = d.readInteger(n)
	case kindFloat, kindDouble:
		err = d.readFloat(n)
	case kindString:
		err = d.readString(n.isUUID)
	case kindBytes, kindFixed:
		err = d.readBytes(n)
	case kindEnum:
		var i int
		if i, err = d.takeIndex(len(n.symbols), "symbols"); err == nil && d.prints {
			d.out, _ = jsontext.AppendQuote(d.out, n.symbols[i]) // the source is UTF-8
		}
	case kindUnion:
		err = d.readUnion(n)
	case kindRecord, kindArray, kindMap:
		err = d.readNested(n)
	}
	if err == nil {
		err = d.budget.CheckOutput(len(d.out) - d.start)
	}
	return err
}

func (d *decoder) print(text string) {
	if d.prints {
		d.out = append(d.out, text...)
	}
}

func (d *decoder) readNested(n *node) (err error) {
	if err = d.budget.Enter(); err != nil {
		return err
	}
	switch n.kind {
	case kindRecord:
		err = d.readFields(n)
	case kindArray:
		err = d.readBlocks(n, "[", "]")
	default:
		err = d.readBlocks(n, "{", "}")
	}
	d.budget.Leave()
	return err
}

func (d *decoder) readFields(n *node) error {
	d.print("{")
	for i := range n.fields {
		f := &n.fields[i]
		if d.prints {
			d.out = append(d.out, f.key...)
		}
		if err := d.read(f.node); err != nil {
			return schema.InField(f.name, err)
		}
	}
	d.print("}")
	return nil
}

// readBlocks reads an array or a map.
func (d *decoder) readBlocks(n *node, opening, closing string) error {
	d.print(opening)
	for index := 0; ; {
		count, err := d.takeLong()
		size := int64(-1)
		if err == nil && count < 0 { // the block states its size
			if size, err = d.takeLong(); size < 0 || count == math.MinInt64 {
				return schema.Mismatchf("a block has a negative size")
			}
			count = -count
		}
		if err != nil || count == 0 {
			d.print(closing)
			return err
		}
		before := len(d.in)
		for ; count > 0; count, index = count-1, index+1 {
			if err := d.readItem(n, index); err != nil {
				return err
			}
		}
		if size >= 0 && size != int64(before-len(d.in)) { // a reader that skips it would lose its position
			return schema.Mismatchf("a block does not have the size that it states")
		}
	}
}

func (d *decoder) readItem(n *node, index int) error {
	if index > 0 {
		d.print(",")
	}
	if n.kind == kindArray {
		return inElement(index, d.read(n.items))
	}
	err := d.readString(false)
	d.print(":")
	if err == nil {
		err = d.read(n.items)
	}
	return schema.InField("[*]", err)
}

func inElement(index int, err error) error {
	if err == nil {
		return nil
	}
	return schema.InField("["+strconv.Itoa(index)+"]", err)
}

func (d *decoder) readBoolean() error {
	b, err := d.take(1)
	if err != nil {
		return err
	}
	if b[0] > 1 {
		return schema.Mismatchf("a boolean must be 0 or 1")
	}
	d.print(strconv.FormatBool(b[0] == 1))
	return nil
}

func (d *decoder) readInteger(n *node) error {
	v, err := d.takeLong()
	switch clock, isTime := n.logical.(timeType); {
	case err != nil:
		return err
	case n.kind == kindInt && v != int64(int32(v)):
		return schema.Mismatchf("an int must fit into 32 bits")
	case !d.prints:
		return clock.check(v)
	case isTime:
		d.out = clock.appendJSON(d.out, v)
	default:
		d.out = strconv.AppendInt(d.out, v, 10)
	}
	return nil
}

func (d *decoder) readFloat(n *node) error {
	b, err := d.take(int64(n.countFloatBits() / 8))
	if err != nil || !d.prints {
		return err
	}
	var v float64
	if n.kind == kindFloat {
		v = float64(math.Float32frombits(binary.LittleEndian.Uint32(b)))
	} else {
		v = math.Float64frombits(binary.LittleEndian.Uint64(b))
	}
	switch {
	case math.IsNaN(v):
		d.print(`"NaN"`)
	case math.IsInf(v, 1):
		d.print(`"Infinity"`)
	case math.IsInf(v, -1):
		d.print(`"-Infinity"`)
	default:
		d.out = jsontext.AppendFloat(d.out, v, n.countFloatBits())
	}
	return nil
}

func (n *node) countFloatBits() int {
	if n.kind == kindFloat {
		return 32
	}
	return 64
}

func (d *decoder) readString(isUUID bool) error {
	b, err := d.takeSized()
	if err != nil {
		return err
	}
	if isUUID && !d.prints {
		return checkUUID(b)
	}
	var isValid bool
	if d.prints {
		d.out, isValid = schema.AppendString(d.out, b)
	} else {
		isValid = utf8.Valid(b)
	}
	if !isValid {
		return schema.Mismatchf("a string must be UTF-8")
	}
	return nil
}

func (d *decoder) readBytes(n *node) (err error) {
	var b []byte
	switch {
	case d.isRaw:
		b, d.in = d.in, nil
	case n.kind == kindFixed:
		b, err = d.take(int64(n.size))
	default:
		b, err = d.takeSized()
	}
	if t, isDecimal := n.logical.(decimalType); isDecimal && err == nil && !d.prints {
		return t.check(b, d.budget)
	}
	if err != nil || !d.prints {
		return err
	}
	switch t := n.logical.(type) {
	case decimalType:
		d.out, err = t.appendJSON(d.out, b, d.budget)
	case uuidType:
		d.out = t.appendJSON(d.out, b)
	default:
		d.out = append(base64.StdEncoding.AppendEncode(append(d.out, '"'), b), '"')
	}
	return err
}

func (d *decoder) take(n int64) (b []byte, _ error) {
	if uint64(n) > uint64(len(d.in)) {
		return nil, errShort
	}
	b, d.in = d.in[:n], d.in[n:]
	return b, nil
}

func (d *decoder) takeLong() (int64, error) {
	v, size := binary.Varint(d.in)
	if size == 0 {
		return 0, errShort
	} else if size < 0 {
		return 0, schema.Mismatchf("a number must fit into 64 bits")
	}
	d.in = d.in[size:]
	return v, nil
}

func (d *decoder) takeSized() ([]byte, error) {
	size, err := d.takeLong()
	if err != nil {
		return nil, err
	}
	return d.take(size)
}

func (d *decoder) takeIndex(count int, of string) (int, error) {
	i, err := d.takeLong()
	if err == nil && uint64(i) >= uint64(count) {
		return 0, schema.Mismatchf("the index is not one of the %d %s", count, of)
	}
	return int(i), err
}
