package protobuf

import (
	"encoding/base64"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/dynamicpb"

	"github.com/malachilog/malachi/internal/schema"
)

// IsDescriptor reports whether the text of a schema is a descriptor in base64.
func IsDescriptor(text string) bool {
	_, err := base64.StdEncoding.DecodeString(strings.TrimSpace(text))
	return err == nil
}

// printDescriptor returns a linked descriptor as .proto text. It parses the result again, and
// returns "" unless that describes the same records. Libraries print every map as map<K, V>, which
// would change the indexes by which records name the nested messages after it.
func printDescriptor(source *schema.Source, l *linker, form *schema.Form) string {
	raw, _ := base64.StdEncoding.DecodeString(strings.TrimSpace(source.Text)) // it was linked
	p := printer{file: new(descriptorpb.FileDescriptorProto)}
	withOptions := proto.UnmarshalOptions{
		Resolver: dynamicpb.NewTypes(&l.registry), RecursionLimit: schema.LimitNesting.Max,
	}
	if withOptions.Unmarshal(raw, p.file) != nil {
		return ""
	}
	p.printFile()
	printed, err := Describe(&schema.Source{Type: source.Type, Text: p.String(), References: source.References})
	if err != nil || printed.Core != form.Core {
		return ""
	}
	return p.String()
}

type (
	messageProto = descriptorpb.DescriptorProto
	fieldProto   = descriptorpb.FieldDescriptorProto
)

type printer struct {
	strings.Builder
	file  *descriptorpb.FileDescriptorProto
	depth int
}

func (p *printer) printLine(format string, args ...any) {
	if p.Len() <= schema.LimitBytes.Max { // a longer text is refused anyway
		fmt.Fprintf(p, strings.Repeat("  ", p.depth)+format+"\n", args...)
	}
}

// open starts a block with its options.
func (p *printer) open(kind, name string, options proto.Message) {
	p.printLine("%s %s {", kind, name)
	p.depth++
	p.printOptions(options)
}

func (p *printer) close() {
	p.depth--
	p.printLine("}")
}

func (p *printer) printOptions(options proto.Message) {
	for _, option := range listOptions(options) {
		p.printLine("option %s;", option)
	}
}

func (p *printer) printFile() {
	f := p.file
	switch f.GetSyntax() {
	case "editions":
		p.printLine("edition = %q;", strings.TrimPrefix(f.GetEdition().String(), "EDITION_"))
	case "proto3":
		p.printLine(`syntax = "proto3";`)
	default:
		p.printLine(`syntax = "proto2";`)
	}
	if f.GetPackage() != "" {
		p.printLine("package %s;", f.GetPackage())
	}
	public := map[int]string{}
	for _, i := range f.GetPublicDependency() {
		public[int(i)] = "public "
	}
	for i, name := range f.GetDependency() {
		p.printLine("import %s%q;", public[i], name)
	}
	p.printOptions(f.GetOptions())
	p.printDeclarations(f.GetPackage(), f.GetMessageType(), f.GetEnumType(), f.GetExtension())
	stream := map[bool]string{true: "stream "}
	for _, s := range f.GetService() {
		p.open("service", s.GetName(), s.GetOptions())
		for _, m := range s.GetMethod() {
			p.open("rpc", fmt.Sprintf("%s(%s%s) returns (%s%s)", m.GetName(), stream[m.GetClientStreaming()],
				m.GetInputType(), stream[m.GetServerStreaming()], m.GetOutputType()), m.GetOptions())
			p.close()
		}
		p.close()
	}
}

func (p *printer) printDeclarations(
	scope string, messages []*messageProto, enums []*descriptorpb.EnumDescriptorProto, extensions []*fieldProto,
) {
	for _, m := range messages {
		p.printMessage(qualify(scope, m.GetName()), m)
	}
	for _, e := range enums {
		p.open("enum", e.GetName(), e.GetOptions())
		for _, v := range e.GetValue() {
			p.printLine("%s = %d%s;", v.GetName(), v.GetNumber(), bracket(listOptions(v.GetOptions())))
		}
		for _, r := range e.GetReservedRange() {
			p.printLine("reserved %d to %d;", r.GetStart(), r.GetEnd())
		}
		p.printReservedNames(e.GetReservedName())
		p.close()
	}
	for _, f := range extensions {
		p.open("extend", f.GetExtendee(), new(descriptorpb.FileOptions))
		p.printField(f, nil)
		p.close()
	}
}

func (p *printer) printMessage(fullName string, m *messageProto) {
	// Only the entries after the last message can be implied. The others keep their indexes.
	nested, implied := m.GetNestedType(), map[string]*messageProto{}
	for last := len(nested) - 1; last >= 0 && nested[last].GetOptions().GetMapEntry(); last-- {
		implied["."+qualify(fullName, nested[last].GetName())], nested = nested[last], nested[:last]
	}
	p.open("message", m.GetName(), m.GetOptions())
	oneofs := make([][]*fieldProto, len(m.GetOneofDecl()))
	for _, f := range m.GetField() {
		if f.OneofIndex != nil && !f.GetProto3Optional() { // the linker has checked the index
			oneofs[f.GetOneofIndex()] = append(oneofs[f.GetOneofIndex()], f)
		} else {
			p.printField(f, implied[f.GetTypeName()])
		}
	}
	for i, o := range m.GetOneofDecl() {
		if len(oneofs[i]) > 0 {
			p.open("oneof", o.GetName(), o.GetOptions())
			for _, f := range oneofs[i] {
				p.printField(f, nil)
			}
			p.close()
		}
	}
	for _, r := range m.GetExtensionRange() {
		p.printLine("extensions %d to %d;", r.GetStart(), r.GetEnd()-1)
	}
	for _, r := range m.GetReservedRange() {
		p.printLine("reserved %d to %d;", r.GetStart(), r.GetEnd()-1)
	}
	p.printReservedNames(m.GetReservedName())
	p.printDeclarations(fullName, nested, m.GetEnumType(), m.GetExtension())
	p.close()
}

func (p *printer) printReservedNames(names []string) {
	for _, name := range names {
		if p.file.GetSyntax() == "editions" {
			p.printLine("reserved %s;", name)
		} else {
			p.printLine("reserved %q;", name)
		}
	}
}

// printField takes the entry of a map<K, V>, or nil.
func (p *printer) printField(f *fieldProto, entry *messageProto) {
	kind, isProto2 := nameType(f), p.file.GetSyntax() == "" || p.file.GetSyntax() == "proto2"
	switch pair := entry.GetField(); {
	case len(pair) == 2:
		kind = fmt.Sprintf("map<%s, %s>", nameType(pair[0]), nameType(pair[1]))
	case f.GetLabel() == descriptorpb.FieldDescriptorProto_LABEL_REPEATED, f.GetProto3Optional(),
		isProto2 && f.OneofIndex == nil:
		kind = protoreflect.Cardinality(f.GetLabel()).String() + " " + kind
	}
	options := listOptions(f.GetOptions())
	switch {
	case f.DefaultValue == nil:
	case f.GetType() == descriptorpb.FieldDescriptorProto_TYPE_STRING:
		options = append(options, fmt.Sprintf("default = %q", f.GetDefaultValue()))
	case f.GetType() == descriptorpb.FieldDescriptorProto_TYPE_BYTES: // it is escaped already
		options = append(options, `default = "`+f.GetDefaultValue()+`"`)
	default:
		options = append(options, "default = "+f.GetDefaultValue())
	}
	if f.JsonName != nil && f.Extendee == nil && f.GetJsonName() != defaultJSONName(f.GetName()) {
		options = append(options, fmt.Sprintf("json_name = %q", f.GetJsonName()))
	}
	p.printLine("%s %s = %d%s;", kind, f.GetName(), f.GetNumber(), bracket(options))
}

func nameType(f *fieldProto) string {
	if f.GetTypeName() != "" {
		return f.GetTypeName()
	}
	return protoreflect.Kind(f.GetType()).String()
}

func defaultJSONName(name string) string {
	words := strings.Split(name, "_")
	for i, word := range words {
		if i > 0 && word != "" {
			words[i] = strings.ToUpper(word[:1]) + word[1:]
		}
	}
	return strings.Join(words, "")
}

func bracket(options []string) string {
	if len(options) == 0 {
		return ""
	}
	return " [" + strings.Join(options, ", ") + "]"
}

// listOptions returns each option as NAME = VALUE.
func listOptions(options proto.Message) (out []string) {
	m := options.ProtoReflect()
	var fields []protoreflect.FieldDescriptor
	for f := range m.Range {
		fields = append(fields, f)
	}
	slices.SortFunc(fields, func(a, b protoreflect.FieldDescriptor) int { return int(a.Number() - b.Number()) })
	for _, f := range fields {
		name := string(f.Name())
		if f.IsExtension() {
			name = "(" + string(f.FullName()) + ")"
		}
		if !f.IsList() {
			out = append(out, name+" = "+formatOptionValue(f, m.Get(f)))
			continue
		}
		for i := range m.Get(f).List().Len() {
			out = append(out, name+" = "+formatOptionValue(f, m.Get(f).List().Get(i)))
		}
	}
	return out
}

func formatOptionValue(f protoreflect.FieldDescriptor, value protoreflect.Value) string {
	switch v := value.Interface().(type) {
	case string, []byte:
		return fmt.Sprintf("%q", v)
	case protoreflect.Message:
		text, _ := prototext.MarshalOptions{AllowPartial: true}.Marshal(v.Interface()) // it was just decoded
		return "{" + string(text) + "}"
	case protoreflect.EnumNumber:
		if named := f.Enum().Values().ByNumber(v); named != nil {
			return string(named.Name())
		}
	}
	return value.String()
}
