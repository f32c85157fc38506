package protobuf

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"encoding/json"
	"encoding/json/jsontext"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
)

// AppendPayload implements schema.Schema.
func (f *file) AppendPayload(dst, text []byte, name string, b *schema.Budget) ([]byte, error) {
	out, m, err := f.appendIndexes(dst, name)
	if err != nil {
		return dst, err
	}
	if err := b.CheckJSON(text, schema.LimitDepth); err != nil { // this also bounds the recursion
		return dst, err
	}
	if !jsontext.Value(text).IsValid() {
		return dst, schema.Mismatchf("want one JSON value, in UTF-8 and without repeated names")
	}
	var value any
	d := json.NewDecoder(bytes.NewReader(text))
	d.UseNumber()
	_ = d.Decode(&value) // it is valid
	e := encoder{messages: f.messages, budget: b, out: out, end: len(dst) + storage.LimitLargeRecord.Max}
	if err := e.writeMessage(m, value); err != nil {
		return dst, err
	}
	if err := e.checkSize(); err != nil {
		return dst, err
	}
	// This finds missing fields, and values that are out of range.
	if err := f.Validate(e.out[len(dst):], b); err != nil {
		return dst, err
	}
	return e.out, nil
}

// encoder writes decoded JSON.
type encoder struct {
	messages map[string]*message
	budget   *schema.Budget
	out      []byte
	end      int // the limit of len(out)
}

// member is a field with its JSON value.
type member struct {
	*field
	value any
}

var examples = map[form]string{
	formTimestamp: `, such as "2006-01-02T15:04:05Z"`,
	formDuration:  `, such as "1.5s"`,
	formFieldMask: `, such as "id,user.firstName"`,
}

func (e *encoder) writeMessage(m *message, value any) error {
	steps := 4 // a message costs a map
	if text, isText := value.(string); isText && m.form == formFieldMask {
		steps += strings.Count(text, ",")
	}
	if err := e.budget.Spend(steps); err != nil {
		return err
	}
	object := expand(m, value)
	if object == nil {
		return schema.Mismatchf("want a value of type %.200s%s", m.name, examples[m.form])
	}
	if _, hasType := object["@type"]; hasType && m.form == formAny {
		return e.writeAny(m, object)
	}
	members, err := listMembers(m, object)
	if err != nil {
		return err
	}
	for _, member := range members {
		if err := e.writeField(member.field, member.value); err != nil {
			return schema.InField(member.name, err)
		}
	}
	return nil
}

func (e *encoder) checkSize() error {
	if len(e.out) > e.end {
		return storage.LimitLargeRecord.Exceeded(0)
	}
	return nil
}

// listMembers refuses unknown names, and two values for a field or a oneof, because one would be
// lost.
func listMembers(m *message, object map[string]any) ([]member, error) {
	members := make([]member, 0, len(object))
	for _, name := range slices.Sorted(maps.Keys(object)) {
		f := m.byName[name]
		if f == nil {
			return nil, schema.Mismatchf("%.200s has no field %.100q", m.name, name)
		}
		if object[name] != nil || f.hasNullValue() {
			members = append(members, member{f, object[name]})
		}
	}
	slices.SortFunc(members, func(a, b member) int { return cmp.Compare(a.slot, b.slot) })
	for i := 1; i < len(members); i++ {
		if f, g := members[i-1], members[i]; f.slot == g.slot {
			return nil, schema.InField(g.name, schema.Mismatchf("%.200s already has a value", cmp.Or(f.oneof, "it")))
		}
	}
	return members, nil
}

// hasNullValue reports whether null is a value of the field. Otherwise, it leaves the field unset.
func (f *field) hasNullValue() bool {
	return !f.isRepeated && ((f.enum != nil && f.enum.isNull) || (f.message != nil && f.message.form == formValue))
}

func (e *encoder) writeAny(m *message, object map[string]any) error {
	url, _ := object["@type"].(string)
	content := findAnyType(e.messages, []byte(url))
	if content == nil {
		return schema.Mismatchf("@type is not a message of the schema: give type_url, and value in base64")
	}
	delete(object, "@type")
	value, hasValue := object["value"]
	if content.form == formPlain {
		value = object
	} else if !hasValue || len(object) > 1 {
		return schema.Mismatchf("want only @type and value")
	}
	if err := e.writeTagged(m.fields[0], url); err != nil {
		return err
	}
	return e.writeSized(m.fields[1], func() error { return e.writeMessage(content, value) })
}

func (e *encoder) writeField(f *field, value any) error {
	list, isList := value.([]any)
	switch object, isObject := value.(map[string]any); {
	case !f.isRepeated:
		return e.writeTagged(f, value)
	case f.isMap() && isObject:
		return schema.InField("[*]", e.writeEntries(f, object))
	case f.isMap():
		return schema.Mismatchf("want an object")
	case !isList:
		return schema.Mismatchf("want an array")
	case f.isPacked && len(list) > 0:
		return e.writeSized(f, func() error { return writeList(f, list, e.writeScalar) })
	default:
		return writeList(f, list, e.writeTagged)
	}
}

func writeList(f *field, list []any, write func(*field, any) error) error {
	for i, value := range list {
		if err := write(f, value); err != nil {
			return inElement(i, err)
		}
	}
	return nil
}

func (e *encoder) writeEntries(f *field, object map[string]any) error {
	keyField, valueField := f.message.fields[0], f.message.fields[1]
	for _, name := range slices.Sorted(maps.Keys(object)) {
		var key any = name
		switch {
		case keyField.kind == protoreflect.BoolKind && (name == "true" || name == "false"):
			key = name == "true"
		case keyField.isNumeric() && (name == "-0" || strings.ContainsAny(name, ".eE")): // two could be equal
			return schema.Mismatchf("want a key of type %v, in its simplest form", keyField.kind)
		}
		err := e.writeSized(f, func() error {
			return cmp.Or(e.writeTagged(keyField, key), e.writeTagged(valueField, object[name]))
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// writeSized puts the tag and the length before what writeBody writes.
func (e *encoder) writeSized(f *field, writeBody func() error) error {
	e.out = protowire.AppendTag(e.out, f.number, protowire.BytesType)
	start := len(e.out)
	if err := writeBody(); err != nil {
		return err
	}
	var length [binary.MaxVarintLen64]byte
	e.out = slices.Insert(e.out, start, protowire.AppendVarint(length[:0], uint64(len(e.out)-start))...)
	return e.checkSize() // before each enclosing message moves it again
}

// writeTagged writes one value with its tag, or nothing if that means the same.
func (e *encoder) writeTagged(f *field, value any) error {
	if f.kind == protoreflect.MessageKind {
		return e.writeSized(f, func() error { return e.writeMessage(f.message, value) })
	}
	before := len(e.out)
	e.out = protowire.AppendTag(e.out, f.number, f.wire)
	if f.kind == protoreflect.GroupKind {
		err := e.writeMessage(f.message, value)
		e.out = protowire.AppendTag(e.out, f.number, protowire.EndGroupType)
		return err
	}
	start := len(e.out)
	err := e.writeScalar(f, value)
	if f.isImplicit && len(bytes.TrimLeft(e.out[start:], "\x00")) == 0 {
		e.out = e.out[:before]
	}
	return err
}
