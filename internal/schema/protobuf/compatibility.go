package protobuf

import (
	"cmp"

	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/malachilog/malachi/internal/schema"
)

// families maps kinds that can read each other's values to one of them. Other kinds stand alone.
var families = map[protoreflect.Kind]protoreflect.Kind{
	protoreflect.Int64Kind:    protoreflect.Int32Kind,
	protoreflect.Uint32Kind:   protoreflect.Int32Kind,
	protoreflect.Uint64Kind:   protoreflect.Int32Kind,
	protoreflect.BoolKind:     protoreflect.Int32Kind,
	protoreflect.EnumKind:     protoreflect.Int32Kind,
	protoreflect.Sint64Kind:   protoreflect.Sint32Kind,
	protoreflect.Sfixed32Kind: protoreflect.Fixed32Kind,
	protoreflect.Sfixed64Kind: protoreflect.Fixed64Kind,
	protoreflect.BytesKind:    protoreflect.StringKind,
}

// CheckReads implements schema.Schema, by the rules of Confluent's registry. It also refuses four
// changes that those rules miss, although they lose values or make records unreadable: a repeated
// number to one without a label, any optional field to a required one, a merge of two oneofs, and a
// change between a group and a message. A path starts with the name of a message.
func (f *file) CheckReads(writer schema.Schema, b *schema.Budget) error {
	w, ok := writer.(*file)
	if !ok {
		return schema.ErrOtherType
	}
	if f.pkg != w.pkg {
		return schema.Mismatchf("the package %.200q cannot be read as %.200q", w.pkg, f.pkg)
	}
	c := comparer{budget: b, seen: map[pair]bool{}}
	for _, written := range w.declared {
		m := f.messages[written.name]
		if m == nil || !m.isDeclared {
			return schema.Mismatchf("the reader lacks the message %.200s", written.localName)
		}
		c.add(m, written)
	}
	for i := 0; i < len(c.queue); i++ {
		p := c.queue[i]
		if err := c.compareMessages(p.reader, p.writer); err != nil {
			return schema.InField(p.reader.localName, err)
		}
	}
	return nil
}

type pair struct{ reader, writer *message }

// comparer compares each pair of messages once. Its queue lets a chain of types have any length.
type comparer struct {
	budget *schema.Budget
	seen   map[pair]bool
	queue  []pair
}

func (c *comparer) add(reader, writer *message) {
	if p := (pair{reader, writer}); !c.seen[p] {
		c.seen[p], c.queue = true, append(c.queue, p)
	}
}

func (c *comparer) compareMessages(reader, writer *message) error {
	if err := c.budget.Spend(2 * (1 + len(reader.fields) + len(writer.fields))); err != nil {
		return err
	}
	for _, written := range writer.fields {
		if f := reader.findField(written.number); f != nil {
			if err := c.compareFields(f, written); err != nil {
				return schema.InField(f.name, err)
			}
		} else if written.isRequired {
			return schema.InField(written.name, schema.Mismatchf("the writer requires it, and the reader lacks it"))
		}
	}
	for _, f := range reader.fields {
		if written := writer.findField(f.number); f.isRequired && (written == nil || !written.isRequired) {
			return schema.InField(f.name, schema.Mismatchf("the reader requires it, and the writer does not"))
		}
	}
	return compareOneofs(reader, writer)
}

func (c *comparer) compareFields(reader, writer *field) error {
	switch {
	case reader.isMap() && writer.isMap():
		keyErr := c.compareTypes(reader.message.fields[0], writer.message.fields[0])
		return schema.InField("[*]", cmp.Or(keyErr, c.compareTypes(reader.message.fields[1], writer.message.fields[1])))
	case reader.isNumeric() && writer.isNumeric() && reader.describeLabel() != writer.describeLabel() &&
		(writer.isRepeated || (reader.hasLabel && writer.hasLabel)):
		return schema.Mismatchf(
			"a number that is %s cannot be read as %s",
			writer.describeLabel(),
			reader.describeLabel(),
		)
	}
	return c.compareTypes(reader, writer)
}

// compareTypes ignores the package of a message, and all about an enum.
func (c *comparer) compareTypes(reader, writer *field) error {
	if cmp.Or(families[reader.kind], reader.kind) != cmp.Or(families[writer.kind], writer.kind) ||
		reader.isMap() != writer.isMap() ||
		(reader.message != nil && reader.message.localName != writer.message.localName) {
		return schema.Mismatchf("%.200s cannot be read as %.200s", writer.describeType(), reader.describeType())
	}
	if reader.message != nil {
		c.add(reader.message, writer.message)
	}
	return nil
}

// compareOneofs refuses a oneof that has lost a field, or has two that the writer can set together.
func compareOneofs(reader, writer *message) error {
	first := map[string]*field{} // the writer's first field in each oneof of the reader, or nil
	for _, f := range reader.fields {
		if f.oneof == "" {
			continue
		}
		written, other := writer.findField(f.number), first[f.oneof]
		if written != nil && other != nil && written.slot != other.slot {
			return schema.InField(f.name, schema.Mismatchf(
				"the writer can set it together with %.200s, but the reader has both in a oneof", other.name))
		}
		first[f.oneof] = cmp.Or(other, written)
	}
	for _, written := range writer.fields {
		if _, remains := first[written.oneof]; !remains {
			continue
		}
		if f := reader.findField(written.number); f == nil || f.oneof != written.oneof {
			return schema.InField(written.name, schema.Mismatchf("the reader's oneof %.200s lacks it", written.oneof))
		}
	}
	return nil
}

func (f *field) describeLabel() string {
	switch {
	case f.isRepeated:
		return "repeated"
	case f.isRequired:
		return "required"
	default:
		return "optional"
	}
}

func (f *field) describeType() string {
	switch {
	case f.isMap():
		return "a map"
	case f.message != nil:
		return f.kind.String() + " " + f.message.localName
	default:
		return f.kind.String()
	}
}
