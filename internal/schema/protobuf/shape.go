package protobuf

import (
	"cmp"
	"slices"

	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/malachilog/malachi/internal/schema/shape"
)

// NameMessage implements shape.Describer.
func (f *file) NameMessage(payload []byte) string {
	m, _, err := f.readIndexes(payload)
	if err != nil {
		return ""
	}
	return m.name
}

// Describe implements shape.Describer.
func (f *file) Describe(name string) *shape.Type {
	if f.messages[name] == nil {
		return &shape.Type{Kind: shape.JSON}
	}
	t := describer{}.describeMessage(f.messages[name])
	if field := f.nameTypeField(f.messages[name]); field != "" {
		// A message that is nested in itself becomes JSON text, so only the outermost gets
		// the column.
		t.Fields = append(t.Fields, shape.NewTypeField(field, name))
	}
	return t
}

func (f *file) isOnlyType(m *message) bool { return len(f.top) == 1 && m == f.top[0] }

// NameType implements schema.TypeNamer.
func (f *file) NameType(payload []byte) string {
	m, _, err := f.readIndexes(payload)
	if err != nil || f.isOnlyType(m) {
		return ""
	}
	return m.name
}

// NameOnlyType implements schema.TypeNamer.
func (f *file) NameOnlyType() string {
	if len(f.top) != 1 {
		return ""
	}
	return f.top[0].name
}

// nameTypeField returns "" if the records of a message get no field for their type.
func (f *file) nameTypeField(m *message) string {
	if f.isOnlyType(m) || m.form != formPlain {
		return ""
	}
	return shape.NameTypeField(func(name string) bool { return m.byName[name] != nil })
}

// Flatten implements shape.Flattener.
func (f *file) Flatten(payload, decoded []byte) ([]byte, error) {
	m, _, err := f.readIndexes(payload)
	if err != nil {
		return nil, err
	}
	if field := f.nameTypeField(m); field != "" {
		return shape.AddTypeField(slices.Clone(decoded), field, m.name), nil
	}
	return decoded, nil
}

type describer map[*message]*shape.Type

func (known describer) describeMessage(m *message) *shape.Type {
	switch {
	case known[m] != nil:
		return known[m]
	case m.form == formTimestamp:
		return &shape.Type{Kind: shape.Timestamp}
	case m.form == formDuration, m.form == formFieldMask:
		return &shape.Type{Kind: shape.String}
	case m.form == formWrapper && !m.fields[0].isRepeated:
		return known.describeField(m.fields[0]).Type
	case m.form != formPlain:
		return &shape.Type{Kind: shape.JSON}
	}
	t := &shape.Type{Kind: shape.Record, Name: m.name, IsDecimal: m.name == "confluent.type.Decimal"}
	known[m] = t
	for _, f := range m.fields {
		described := known.describeField(f)
		described.Number = int(f.number)
		t.Fields = append(t.Fields, described)
	}
	return t
}

func (known describer) describeField(f *field) shape.Field {
	if f.isMap() {
		t := &shape.Type{Kind: shape.Map, Items: known.describeField(f.message.fields[1]).Type}
		return shape.Field{Name: f.name, Type: t, Default: shape.Constant("{}")}
	}
	t, zero := &shape.Type{Kind: shape.Integer}, "0"
	switch f.kind {
	case protoreflect.MessageKind, protoreflect.GroupKind:
		t = known.describeMessage(f.message)
	case protoreflect.StringKind:
		t.Kind, zero = shape.String, `""`
	case protoreflect.BytesKind:
		t.Kind, zero = shape.Bytes, `""`
	case protoreflect.EnumKind:
		t.Kind, zero = shape.String, cmp.Or(f.enum.names[0], zero)
		t.Symbols = f.enum.symbols
	case protoreflect.BoolKind:
		t.Kind, zero = shape.Boolean, "false"
	case protoreflect.FloatKind, protoreflect.DoubleKind:
		t.Kind = shape.Double
	case protoreflect.Uint64Kind, protoreflect.Fixed64Kind:
		t.Kind = shape.Unsigned
	default:
	}
	if f.isRepeated {
		t, zero = &shape.Type{Kind: shape.List, Items: t}, "[]"
	} else if !f.isImplicit {
		zero = ""
	}
	return shape.Field{Name: f.name, Type: t, Default: shape.Constant(zero)}
}
