package metadata

import (
	"bytes"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// The compiler requires the methods of a command. This test requires what it cannot: a case in
// decodeBody for each body in the protobuf definition, and a codec that handles each of its fields.
func TestEveryCommandHasACompleteCodec(t *testing.T) {
	for _, body := range listChoices(&intrav1.MetadataCommand{}, "body") {
		entry := &intrav1.MetadataCommand{}
		fillField(entry.ProtoReflect(), body, 0)
		checkRoundTrip(t, entry, body)
	}
}

func TestEveryCompactStepHasACompleteCodec(t *testing.T) {
	for _, step := range listChoices(&intrav1.Compact{}, "step") {
		in, out := &intrav1.Compact{}, &intrav1.Compact{}
		fillField(in.ProtoReflect(), step, 0)
		c := new(decoder).decodeCompact(in)
		if c.Step == nil {
			t.Errorf("add a case for %s to decodeCompact", step.Name())
			continue
		}
		c.Step.encodeTo(out)
		checkFieldsSurvived(t, in.ProtoReflect(), out.ProtoReflect(), step)
	}
}

// checkRoundTrip decodes an entry and encodes it again. Its values need not be valid.
func checkRoundTrip(t *testing.T, entry *intrav1.MetadataCommand, body protoreflect.FieldDescriptor) {
	t.Helper()
	cmd := new(decoder).decodeBody(entry, new(newState()))
	if cmd == nil {
		t.Errorf("add a case for %s to decodeBody", body.Name())
		return
	}
	if level := LevelOf(cmd); level < storage.FirstLevel || level > storage.CurrentLevel {
		t.Errorf("%T requires level %d, which does not exist", cmd, level)
	}
	again := &intrav1.MetadataCommand{}
	cmd.encodeTo(again)
	checkFieldsSurvived(t, entry.ProtoReflect(), again.ProtoReflect(), body)
}

// checkFieldsSurvived checks that out has the chosen member of a oneof, with every field of in.
func checkFieldsSurvived(t *testing.T, in, out protoreflect.Message, choice protoreflect.FieldDescriptor) {
	t.Helper()
	if !out.Has(choice) {
		t.Errorf("%s is decoded as something else, or encodeTo does not set it", choice.Name())
		return
	}
	if choice.Message() == nil {
		return
	}
	for field := range in.Get(choice).Message().Range {
		if !out.Get(choice).Message().Has(field) {
			t.Errorf("%s is lost in decoding or in encoding", field.FullName())
		}
	}
}

func listChoices(m protoreflect.ProtoMessage, oneof protoreflect.Name) (all []protoreflect.FieldDescriptor) {
	fields := m.ProtoReflect().Descriptor().Oneofs().ByName(oneof).Fields()
	for i := range fields.Len() {
		all = append(all, fields.Get(i))
	}
	return all
}

// fillField sets a field, and all fields within it, to values that are not zero. Of a oneof, the
// last member stays set.
func fillField(m protoreflect.Message, field protoreflect.FieldDescriptor, depth int) {
	const maxDepth = 5 // messages can contain themselves
	if depth > maxDepth || field.IsMap() {
		return
	}
	var value protoreflect.Value
	switch field.Kind() {
	case protoreflect.MessageKind:
		value = m.NewField(field)
		if field.IsList() {
			value = value.List().NewElement()
		}
		for i, inner := 0, field.Message().Fields(); i < inner.Len(); i++ {
			fillField(value.Message(), inner.Get(i), depth+1)
		}
	case protoreflect.BoolKind:
		value = protoreflect.ValueOf(true)
	case protoreflect.StringKind:
		value = protoreflect.ValueOf("a")
	case protoreflect.BytesKind:
		value = protoreflect.ValueOf(bytes.Repeat([]byte{1}, len(Nonce{})))
	case protoreflect.EnumKind:
		value = protoreflect.ValueOfEnum(1)
	case protoreflect.Int32Kind, protoreflect.Sint32Kind, protoreflect.Sfixed32Kind:
		value = protoreflect.ValueOf(int32(1))
	case protoreflect.Uint32Kind, protoreflect.Fixed32Kind:
		value = protoreflect.ValueOf(uint32(1))
	case protoreflect.Int64Kind, protoreflect.Sint64Kind, protoreflect.Sfixed64Kind:
		value = protoreflect.ValueOf(int64(1))
	default:
		value = protoreflect.ValueOf(uint64(1))
	}
	if field.IsList() {
		m.Mutable(field).List().Append(value)
	} else {
		m.Set(field, value)
	}
}
