package root

import (
	"testing"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// The compiler requires the methods of a command. This test requires what it cannot: a case in
// decodeBody for each body in the protobuf definition, whose command encodes the same body.
func TestEveryCommandHasACodec(t *testing.T) {
	bodies := new(intrav1.RootCommand).ProtoReflect().Descriptor().Oneofs().ByName("body").Fields()
	for i := range bodies.Len() {
		body := bodies.Get(i)
		entry := &intrav1.RootCommand{}
		entry.ProtoReflect().Mutable(body) // sets an empty body
		cmd := new(decoder).decodeBody(entry)
		if cmd == nil {
			t.Errorf("add a case for %s to decodeBody", body.Name())
			continue
		}
		if level := LevelOf(cmd); level < storage.FirstLevel || level > storage.CurrentLevel {
			t.Errorf("%T requires level %d, which does not exist", cmd, level)
		}
		again := &intrav1.RootCommand{}
		cmd.encodeTo(again)
		if !again.ProtoReflect().Has(body) {
			t.Errorf("%s is decoded as %T, which encodes another body", body.Name(), cmd)
		}
	}
}
