package protobuf

import (
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"

	"github.com/malachilog/malachi/internal/schema"
)

// Describe returns a form that ignores comments, the name of the file, how types are named, and the
// order of all declarations but messages, whose indexes it covers. The descriptor of a text has the
// indexes of that text, and only the options that have an effect on records. Errors: those of
// Compile, also for an invalid default.
func Describe(source *schema.Source) (*schema.Form, error) {
	if err := source.Check(); err != nil {
		return nil, err
	}
	l, err := link(source, true)
	if err != nil {
		return nil, err
	}
	written, isText, err := parse(mainFile, source.Text, new(schema.Budget)) // the linker has changed its copy
	if err != nil {
		return nil, err
	}
	if raw, _ := base64.StdEncoding.DecodeString(strings.TrimSpace(source.Text)); !isText { // with custom options
		if err := (proto.UnmarshalOptions{Resolver: new(protoregistry.Types)}).Unmarshal(raw, written); err != nil {
			return nil, invalid(err)
		}
	}
	linked := l.files[len(l.files)-1]
	var core, notes facts
	core.add(linked.Package(), linked.Syntax(), written.GetEdition())
	core.addScope(linked, l.types)
	notes.addOptions("", written.ProtoReflect())
	form := &schema.Form{Core: core.sum(), Notes: notes.sum()}
	if isText {
		file := protodesc.ToFileDescriptorProto(linked)
		file.Name, file.Dependency = new("default"), written.GetDependency()
		file.PublicDependency = written.GetPublicDependency()
		moveEntriesLast(file.GetPackage(), file.GetMessageType(), l.types)
		raw, err := proto.MarshalOptions{Deterministic: true}.Marshal(file)
		if err != nil {
			return nil, invalid(err)
		}
		form.Descriptor = base64.StdEncoding.EncodeToString(raw)
	} else {
		form.Text = printDescriptor(source, l, form)
	}
	return form, nil
}

// moveEntriesLast gives the declared messages the indexes that they have in text: see addScope.
func moveEntriesLast(scope string, messages []*descriptorpb.DescriptorProto, types map[string]declaration) {
	var written, implied []*descriptorpb.DescriptorProto
	for _, m := range messages {
		if name := qualify(scope, m.GetName()); types[name].isImplied {
			implied = append(implied, m)
		} else {
			written = append(written, m)
			moveEntriesLast(name, m.GetNestedType(), types)
		}
	}
	copy(messages, append(written, implied...))
}

// facts is a set of statements about a file, as their hashes.
type facts map[[sha256.Size]byte]bool

func (s *facts) add(values ...any) {
	if *s == nil {
		*s = facts{}
	}
	(*s)[sha256.Sum256(fmt.Appendln(nil, values...))] = true
}

func (s *facts) sum() [sha256.Size]byte {
	h := sha256.New()
	for _, one := range slices.SortedFunc(maps.Keys(*s), func(a, b [sha256.Size]byte) int {
		return slices.Compare(a[:], b[:])
	}) {
		h.Write(one[:])
	}
	return [sha256.Size]byte(h.Sum(nil))
}

func (s *facts) addScope(from scope, types map[string]declaration) {
	index := 0
	for i := range from.Messages().Len() {
		m := from.Messages().Get(i)
		if !m.IsMapEntry() {
			s.add("message", m.FullName(), index)
		}
		if !types[string(m.FullName())].isImplied {
			index++
		}
		for i := range m.Fields().Len() {
			s.addField(m.Fields().Get(i))
		}
		addEach(s, "reserved", m, m.ReservedNames())
		addEach(s, "reserved", m, m.ReservedRanges())
		addEach(s, "extensions", m, m.ExtensionRanges())
		s.addScope(m, types)
	}
	for i := range from.Extensions().Len() {
		s.addField(from.Extensions().Get(i))
	}
	for i := range from.Enums().Len() {
		e := from.Enums().Get(i)
		s.add("enum", e.FullName(), e.IsClosed())
		for i := range e.Values().Len() { // their order decides the default, and among aliases
			s.add("value", e.FullName(), i, e.Values().Get(i).Name(), e.Values().Get(i).Number())
		}
		addEach(s, "reserved", e, e.ReservedNames())
		addEach(s, "reserved", e, e.ReservedRanges())
	}
}

type list[T any] interface {
	Len() int
	Get(i int) T
}

func addEach[T any](s *facts, what string, of protoreflect.Descriptor, elements list[T]) {
	for i := range elements.Len() {
		s.add(what, of.FullName(), elements.Get(i))
	}
}

func (s *facts) addField(f protoreflect.FieldDescriptor) {
	var of, oneof protoreflect.FullName
	if f.Message() != nil {
		of = f.Message().FullName()
	} else if f.Enum() != nil {
		of = f.Enum().FullName()
	}
	if o := f.ContainingOneof(); o != nil && !o.IsSynthetic() {
		oneof = o.FullName()
	}
	s.add("field", f.FullName(), f.ContainingMessage().FullName(), f.Number(), f.Cardinality(), f.Kind(), of, oneof,
		f.IsMap(), f.IsPacked(), f.HasPresence(), f.HasDefault(), fmt.Sprintf("%q %q", f.JSONName(), f.Default()))
}

// addOptions adds the services and options in a part of a parsed file. The path is a hash, so that
// its size is bounded.
func (s *facts) addOptions(path string, part protoreflect.Message) {
	switch part := part.Interface().(type) {
	case *descriptorpb.SourceCodeInfo:
		return
	case *descriptorpb.MethodDescriptorProto: // a text need not qualify the types
		short := func(name string) protoreflect.Name { return protoreflect.FullName(name).Name() }
		s.add(path, short(part.GetInputType()), short(part.GetOutputType()),
			part.GetClientStreaming(), part.GetServerStreaming())
	case *descriptorpb.ServiceDescriptorProto:
		s.add(path)
	case *descriptorpb.DescriptorProto_ExtensionRange: // many can share large options
		return
	case options:
		s.addOptionValues(path, part)
		return
	}
	visit := func(f protoreflect.FieldDescriptor, child protoreflect.Message) {
		name := ""
		if named, ok := child.Interface().(interface{ GetName() string }); ok {
			name = named.GetName()
		}
		s.addOptions(fmt.Sprintf("%x", sha256.Sum256(fmt.Appendln(nil, path, f.Number(), name))), child)
	}
	for f, value := range part.Range {
		if f.Message() != nil && !f.IsList() {
			visit(f, value.Message())
		} else if f.Message() != nil {
			for i := range value.List().Len() {
				visit(f, value.List().Get(i).Message())
			}
		}
	}
}

func (s *facts) addOptionValues(path string, o options) {
	if m, _ := o.(*descriptorpb.MessageOptions); m.GetMapEntry() {
		return
	}
	add := func(m proto.Message) {
		if raw, _ := (proto.MarshalOptions{Deterministic: true, AllowPartial: true}).Marshal(m); len(raw) > 0 {
			s.add(path, string(raw))
		}
	}
	if len(o.GetUninterpretedOption()) == 0 {
		add(o)
	}
	for _, option := range o.GetUninterpretedOption() {
		if !slices.Contains([]string{"default", "json_name", "map_entry", "packed"}, plainName(option)) { // in the core
			add(option)
		}
	}
}
