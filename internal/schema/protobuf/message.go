package protobuf

import (
	"cmp"
	"slices"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// message is a type of message. Fields refer to it, so messages can form cycles.
type message struct {
	name      string // full
	localName string // without the package
	form      form
	isEntry   bool // of a map: its fields are the key and the value
	// isDeclared is set if it is in file.declared.
	isDeclared bool
	parent     *message
	// nested has the messages by index, and nestedWithEntries also the implied entries of maps.
	nested, nestedWithEntries []*message

	fields   []*field // with the extensions, sorted by number
	byName   map[string]*field
	required int // how many fields are
}

type field struct {
	number protowire.Number
	// slot is the number, except that the fields of a oneof share that of the first.
	slot protowire.Number
	kind protoreflect.Kind
	wire protowire.Type // of one value

	isRepeated, isPacked, isRequired bool
	// isImplicit is set if the zero value is the same as no value.
	isImplicit bool
	// hasLabel is set if the declaration starts with optional, required or repeated.
	hasLabel bool

	message *message
	enum    *enum
	name    string
	key     string // the JSON that precedes the value
	oneof   string
}

type enum struct {
	names    map[int32]string // as JSON
	symbols  map[int32]string // without quotes
	numbers  map[string]int32
	isClosed bool
	isNull   bool // google.protobuf.NullValue
}

// findField returns nil for an unknown number.
func (m *message) findField(number protowire.Number) *field {
	if i := uint(number - 1); i < uint(len(m.fields)) && m.fields[i].number == number {
		return m.fields[i]
	}
	i, found := slices.BinarySearchFunc(m.fields, number, func(f *field, n protowire.Number) int {
		return cmp.Compare(f.number, n)
	})
	if !found {
		return nil
	}
	return m.fields[i]
}

func (f *field) isMap() bool { return f.message != nil && f.message.isEntry }

// isNumeric includes booleans and enums: all that can be packed.
func (f *field) isNumeric() bool {
	return f.wire != protowire.BytesType && f.wire != protowire.StartGroupType
}

// builder turns descriptors into tables that are faster to read, and smaller to keep.
type builder struct {
	*file
	types  map[string]declaration
	enums  map[protoreflect.FullName]*enum
	fields []protoreflect.FieldDescriptor
}

func buildFile(l *linker) *file {
	b := builder{file: &file{messages: map[string]*message{}}, types: l.types, enums: map[protoreflect.FullName]*enum{}}
	for _, from := range l.files { // the last is the main file
		b.pkg = string(from.Package())
		b.top, _ = b.addScope(from, nil) // only a message can have a map
	}
	for _, from := range b.fields {
		b.addField(from)
	}
	for _, m := range b.messages {
		// Extensions in different files can have the same number. The first prevails.
		slices.SortStableFunc(m.fields, func(f, g *field) int { return cmp.Compare(f.number, g.number) })
		m.fields = slices.CompactFunc(m.fields, func(f, g *field) bool { return f.number == g.number })
	}
	return b.file
}

// scope is a file or a message.
type scope interface {
	Messages() protoreflect.MessageDescriptors
	Enums() protoreflect.EnumDescriptors
	Extensions() protoreflect.ExtensionDescriptors
}

// addScope returns the messages that the source declares, and those with the implied ones.
func (b *builder) addScope(from scope, parent *message) (written, all []*message) {
	for i := range from.Messages().Len() {
		m := b.addMessage(from.Messages().Get(i), parent)
		all = append(all, m)
		if !b.types[m.name].isImplied {
			written = append(written, m)
		}
	}
	for i := range from.Extensions().Len() {
		b.fields = append(b.fields, from.Extensions().Get(i))
	}
	return written, all
}

func (b *builder) addMessage(from protoreflect.MessageDescriptor, parent *message) *message {
	m := &message{name: string(from.FullName()), form: findForm(from), isEntry: from.IsMapEntry(), parent: parent}
	m.localName = strings.TrimPrefix(m.name[len(from.ParentFile().Package()):], ".")
	b.messages[m.name] = m
	if m.isDeclared = from.ParentFile().Path() == mainFile && !m.isEntry; m.isDeclared {
		b.declared = append(b.declared, m)
	}
	for i := range from.Fields().Len() {
		b.fields = append(b.fields, from.Fields().Get(i))
	}
	m.nested, m.nestedWithEntries = b.addScope(from, m)
	return m
}

func (b *builder) addField(from protoreflect.FieldDescriptor) {
	f := &field{
		number:     from.Number(),
		slot:       from.Number(),
		kind:       from.Kind(),
		wire:       findWireType(from.Kind()),
		isRepeated: from.Cardinality() == protoreflect.Repeated,
		isPacked:   from.IsPacked(),
		isRequired: from.Cardinality() == protoreflect.Required,
		isImplicit: from.Cardinality() == protoreflect.Optional && !from.HasPresence(),
		hasLabel:   from.Cardinality() != protoreflect.Optional || from.HasOptionalKeyword(),
		name:       from.TextName(),
		key:        `"` + from.TextName() + `":`, // no character of a name needs an escape
	}
	if o := from.ContainingOneof(); o != nil && !o.IsSynthetic() {
		f.slot, f.oneof = o.Fields().Get(0).Number(), string(o.Name())
	}
	if from.Message() != nil {
		f.message = b.messages[string(from.Message().FullName())]
	} else if from.Enum() != nil {
		f.enum = b.findEnum(from.Enum())
	}
	m := b.messages[string(from.ContainingMessage().FullName())]
	if m.byName == nil {
		m.byName = map[string]*field{}
	}
	m.fields, m.byName[f.name] = append(m.fields, f), f
	if m.byName[from.JSONName()] == nil {
		m.byName[from.JSONName()] = f
	}
	if f.isRequired {
		m.required++
	}
}

func (b *builder) findEnum(from protoreflect.EnumDescriptor) *enum {
	if e := b.enums[from.FullName()]; e != nil {
		return e
	}
	e := &enum{
		names: map[int32]string{}, symbols: map[int32]string{}, numbers: map[string]int32{}, isClosed: from.IsClosed(),
	}
	for i := from.Values().Len() - 1; i >= 0; i-- { // the first alias prevails
		name, number := string(from.Values().Get(i).Name()), int32(from.Values().Get(i).Number())
		e.names[number], e.numbers[name] = `"`+name+`"`, number
		e.symbols[number] = name
	}
	if e.isNull = from.FullName() == "google.protobuf.NullValue"; e.isNull {
		e.names[0] = "null"
		e.symbols = nil
	}
	b.enums[from.FullName()] = e
	return e
}

func findWireType(kind protoreflect.Kind) protowire.Type {
	switch kind {
	case protoreflect.StringKind, protoreflect.BytesKind, protoreflect.MessageKind:
		return protowire.BytesType
	case protoreflect.Fixed32Kind, protoreflect.Sfixed32Kind, protoreflect.FloatKind:
		return protowire.Fixed32Type
	case protoreflect.Fixed64Kind, protoreflect.Sfixed64Kind, protoreflect.DoubleKind:
		return protowire.Fixed64Type
	case protoreflect.GroupKind:
		return protowire.StartGroupType
	default:
		return protowire.VarintType
	}
}
