package protobuf

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
)

// LimitName bounds full names, because each repeats its package and its enclosing messages.
var LimitName = storage.Limit{
	Name:    "protobuf_name_bytes",
	Subject: "full Protobuf name or import",
	Unit:    "bytes",
	Max:     500,
}

const (
	// mainFile is the name of Source.Text in errors.
	mainFile = "<schema>"
	// bytesPerStep is how much of a name or a group counts as one step.
	bytesPerStep = 16
)

// linker resolves imports and the names of types, and then lets protodesc validate each file. The
// libraries could resolve them too, but follow every path of public imports, in exponential time.
type linker struct {
	budget schema.Budget
	texts  map[string]string
	// exports has the files that an import makes visible. It is nil while the file is being loaded.
	exports map[string]map[string]bool
	types   map[string]declaration // by full name
	// withDefaults keeps the default values of the main file, which no record shows.
	withDefaults bool

	registry protoregistry.Files
	files    []protoreflect.FileDescriptor // each after its imports
}

type declaration struct {
	file   string
	isEnum bool
	// isImplied is set for the entry of a map<K, V> in text, which does not declare that message.
	isImplied bool
}

func link(source *schema.Source, withDefaults bool) (*linker, error) {
	l := &linker{texts: map[string]string{}, exports: map[string]map[string]bool{}, types: map[string]declaration{}}
	for _, r := range source.References {
		l.texts[r.Name] = r.Text
	}
	l.texts[mainFile], l.withDefaults = source.Text, withDefaults
	return l, l.load(mainFile)
}

func (l *linker) load(name string) error {
	if exports, started := l.exports[name]; started && exports == nil {
		return invalid("the imports form a cycle")
	} else if started {
		return nil
	}
	l.exports[name] = nil
	u, err := l.open(name)
	if err != nil {
		return err
	}
	exports, err := u.loadImports()
	if err != nil {
		return err
	}
	if err := u.prepare(); err != nil {
		return err
	}
	linked, err := protodesc.NewFile(u.file, &l.registry)
	if err == nil {
		err = l.registry.RegisterFile(linked)
	}
	if err != nil {
		return invalid(err)
	}
	l.exports[name], l.files = exports, append(l.files, linked)
	return nil
}

// open prefers a reference to a built-in file.
func (l *linker) open(name string) (u *unit, err error) {
	if err := l.checkName(name); err != nil {
		return nil, err
	}
	u = &unit{linker: l, name: name, visible: map[string]bool{name: true}}
	text, found := l.texts[name]
	if !found {
		if u.file = findStandardFile(name); u.file != nil {
			return u, nil
		}
		if text, found = builtInTexts[name]; !found {
			return nil, fmt.Errorf("it is not built in: add a reference of this name: %w", storage.ErrInvalid)
		}
	}
	u.file, u.isText, err = parse(name, text, &l.budget)
	return u, err
}

func (l *linker) checkName(name string) error {
	if len(name) > LimitName.Max {
		return LimitName.Exceeded(len(name))
	}
	return l.budget.Spend(1 + len(name)/bytesPerStep)
}

// unit is one file while it is linked.
type unit struct {
	*linker
	name    string
	file    *descriptorpb.FileDescriptorProto
	isText  bool
	visible map[string]bool // files
	fields  []scopedField
}

type scopedField struct {
	*descriptorpb.FieldDescriptorProto
	scope string
}

// loadImports replaces the imports with all visible files, none of them public.
func (u *unit) loadImports() (exports map[string]bool, _ error) {
	imports, public := u.file.GetDependency(), map[int]bool{}
	for _, i := range u.file.GetPublicDependency() {
		public[int(i)] = true
	}
	exports = map[string]bool{u.name: true}
	for i, name := range imports {
		err := u.load(name)
		if err == nil {
			err = u.budget.Spend(len(u.exports[name]))
		}
		if err != nil {
			return nil, fmt.Errorf("import %.200q: %w", name, err)
		}
		maps.Copy(u.visible, u.exports[name])
		if public[i] {
			maps.Copy(exports, u.exports[name])
		}
	}
	imports = slices.DeleteFunc(slices.Sorted(maps.Keys(u.visible)), func(name string) bool { return name == u.name })
	u.file.Dependency, u.file.PublicDependency, u.file.WeakDependency, u.file.OptionDependency = imports, nil, nil, nil
	return exports, nil
}

// prepare bounds the names, interprets the options, and makes the name of each field's type
// absolute.
func (u *unit) prepare() error {
	f := u.file
	f.Name, f.Service, f.SourceCodeInfo = &u.name, nil, nil
	// protodesc checks this too, but skips the check for some file names, and then panics.
	if e := f.GetEdition(); f.GetSyntax() == "editions" &&
		e != descriptorpb.Edition_EDITION_2023 && e != descriptorpb.Edition_EDITION_2024 {
		return invalid(fmt.Sprintf("the edition %v is not supported", e))
	}
	if _, err := u.declare("", f.GetPackage(), f.GetOptions()); err != nil {
		return err
	}
	if err := u.declareAll(f.GetPackage(), f.GetMessageType(), f.GetEnumType(), f.GetExtension()); err != nil {
		return err
	}
	for _, field := range u.fields {
		if err := u.resolveField(field); err != nil {
			return fmt.Errorf("field %q: %w", qualify(field.scope, field.GetName()), err)
		}
	}
	return nil
}

func qualify(scope, name string) string {
	if scope == "" {
		return name
	}
	return scope + "." + name
}

// declare returns the full name.
func (u *unit) declare(scope, name string, o options) (string, error) {
	name = qualify(scope, name)
	if err := u.checkName(name); err != nil {
		return "", err
	}
	return name, interpretOptions(o)
}

func (u *unit) declareAll(
	scope string,
	messages []*descriptorpb.DescriptorProto,
	enums []*descriptorpb.EnumDescriptorProto,
	fields []*descriptorpb.FieldDescriptorProto,
) error {
	for _, m := range messages {
		if err := u.declareMessage(scope, m); err != nil {
			return err
		}
	}
	for _, e := range enums {
		name, err := u.declare(scope, e.GetName(), e.GetOptions())
		if err != nil {
			return err
		}
		u.types[name] = declaration{file: u.name, isEnum: true}
		for _, v := range e.GetValue() {
			if _, err := u.declare(scope, v.GetName(), v.GetOptions()); err != nil {
				return err
			}
		}
	}
	for _, f := range fields {
		if err := interpretFieldOptions(f, u.withDefaults && u.name == mainFile); err != nil {
			return err
		}
		if _, err := u.declare(scope, f.GetName(), f.GetOptions()); err != nil {
			return err
		}
		u.fields = append(u.fields, scopedField{f, scope})
	}
	return nil
}

func (u *unit) declareMessage(scope string, m *descriptorpb.DescriptorProto) error {
	isImplied := u.isText && m.GetOptions().GetMapEntry() // a written option is not interpreted yet
	name, err := u.declare(scope, m.GetName(), m.GetOptions())
	if err != nil {
		return err
	}
	u.types[name] = declaration{file: u.name, isImplied: isImplied}
	for _, o := range m.GetOneofDecl() {
		if _, err := u.declare(name, o.GetName(), o.GetOptions()); err != nil {
			return err
		}
	}
	for _, r := range m.GetExtensionRange() {
		r.Options = nil // the ranges of one statement share them, and protodesc would copy them for each
	}
	return u.declareAll(name, m.GetNestedType(), m.GetEnumType(), slices.Concat(m.GetField(), m.GetExtension()))
}

func (u *unit) resolveField(f scopedField) error {
	if f.Extendee != nil {
		name, err := u.resolve(f.scope, f.GetExtendee())
		if err != nil {
			return err
		}
		f.Extendee = new("." + name)
	}
	if f.GetTypeName() == "" {
		return nil
	}
	name, err := u.resolve(f.scope, f.GetTypeName())
	f.TypeName = new("." + name)
	if f.Type == nil && u.types[name].isEnum {
		f.Type = descriptorpb.FieldDescriptorProto_TYPE_ENUM.Enum()
	} else if f.Type == nil {
		f.Type = descriptorpb.FieldDescriptorProto_TYPE_MESSAGE.Enum()
	}
	return err
}

// resolve searches from the innermost scope outwards, and returns the full name of a type.
func (u *unit) resolve(scope, name string) (string, error) {
	if err := u.checkName(name); err != nil {
		return "", err
	}
	if strings.HasPrefix(name, ".") {
		scope, name = "", name[1:]
	}
	for ; ; scope = scope[:max(strings.LastIndexByte(scope, '.'), 0)] {
		full := qualify(scope, name)
		if err := u.budget.Spend(1 + len(full)/bytesPerStep); err != nil {
			return "", err
		}
		if d, found := u.types[full]; found && u.visible[d.file] {
			return full, nil
		}
		if scope == "" {
			return "", invalid("the type " + name + " is neither declared nor imported")
		}
	}
}
