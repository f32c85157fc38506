package protobuf

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
)

func checkReads(t *testing.T, reader, writer schema.Schema, want string) {
	t.Helper()
	err := reader.CheckReads(writer, new(schema.Budget))
	if errors.Is(err, storage.ErrInvalid) != (want != "") || !strings.Contains(fmt.Sprint(err), want) {
		t.Errorf("got %v, want %q", err, want)
	}
}

func TestChangesOfAMessage(t *testing.T) {
	const a, b, both = `int32 a = 1;`, `int32 b = 2;`, `oneof o { int32 a = 1; int32 b = 2; }`
	// The errors are for the new schema as the reader, and for the old one.
	for _, c := range []struct{ old, updated, backward, forward string }{
		{a, b, "", ""},
		{a, `uint64 renamed = 1;`, "", ""},
		{`bool a = 1;`, `enum E { Z = 0; } E a = 1;`, "", ""},
		{`sint32 a = 1; fixed32 b = 2; fixed64 c = 3;`, `sint64 a = 1; sfixed32 b = 2; sfixed64 c = 3;`, "", ""},
		{`string a = 1; M m = 2;`, `repeated bytes a = 1; repeated M m = 2;`, "", ""},
		{a, `sint32 a = 1;`, "field M.a: int32 cannot be read as sint32", "M.a"},
		{`float a = 1;`, `double a = 1;`, "M.a", "M.a"},
		{`fixed32 a = 1;`, `float a = 1;`, "M.a", "M.a"},
		{`bytes a = 1;`, `M a = 1;`, "bytes cannot be read as message M", "M.a"},
		{`message N {} N a = 1;`, `message N {} M a = 1;`, "message M.N cannot be read as message M", "M.a"},
		{`message N { int32 a = 1; }`, `message N { string a = 1; }`, "M.N.a", "M.N.a"},
		{``, `message N {}`, "", "the reader lacks the message M.N"},
		{``, `map<int32, M> a = 1;`, "", ""},
		{`map<int32, string> a = 1;`, `map<int64, bytes> b = 1;`, "", ""},
		{`map<int32, string> a = 1;`, `map<string, string> a = 1;`, "M.a[*]", "M.a[*]"},
		{`map<int32, string> a = 1;`, `map<int32, M> a = 1;`, "M.a[*]", "M.a[*]"},
		{`map<int32, M> a = 1;`, `repeated M a = 1;`, "a map cannot", "as a map"},
		{a, `optional int32 a = 1;`, "", ""},
		{a, `repeated int32 a = 1;`, "", "repeated cannot be read as optional"},
		{`optional int32 a = 1;`, `repeated int32 a = 1;`, "M.a", "M.a"},
		{``, `required string a = 1;`, "the reader requires it", "the writer requires it"},
		{`optional string a = 1;`, `required string a = 1;`, "the reader requires it", ""},
		{`optional group G = 1 {}`, `message G {} optional G g = 1;`, "group M.G cannot", "as group M.G"},
		{a, both, "", ""},
		{a + b, both, "together with a", ""},
		{`oneof o { int32 a = 1; }`, both, "", "field M.b: the reader's oneof o lacks it"},
		{`oneof o { int32 a = 1; }` + b, both, "together with a", "lacks it"},
		{`oneof p { int32 a = 1; } oneof q { int32 b = 2; }`, both, "together with a", ""},
		{`oneof p { int32 a = 1; int32 b = 2; }`, both, "", ""},
	} {
		t.Run(c.old+c.updated, func(t *testing.T) {
			start := proto3
			if strings.Contains(c.old+c.updated, "required") || strings.Contains(c.old, "group") {
				start = ""
			}
			old, updated := compile(t, start+"message M {"+c.old+"}"), compile(t, start+"message M {"+c.updated+"}")
			checkReads(t, updated, old, c.backward)
			checkReads(t, old, updated, c.forward)
		})
	}
}

func TestChangesOfAFile(t *testing.T) {
	importing := func(pkg, fields string) schema.Schema {
		return compile(t, proto3+`import "r"; message M { `+pkg+`.R r = 1; }`,
			schema.Reference{Name: "r", Text: proto3 + `package ` + pkg + `; message R {` + fields + `}`})
	}
	checkReads(t, importing("p", `int32 a = 1;`), importing("q", `int64 a = 1;`), "")
	checkReads(t, importing("p", `int32 a = 1;`), importing("p", `string a = 1;`), "field R.a")
	checkReads(t, compile(t, `package a;`), compile(t, `package b;`), "package")
	checkReads(
		t,
		compile(t, `message A {} message B {}`),
		compile(t, `message B {} message A {} enum E { Z = 0; }`),
		"",
	)
	checkReads(t, compile(t, `package a;`), nil, schema.ErrOtherType.Error())

	all := readSchema(t, "all")
	checkReads(t, compile(t, all), compile(t, asDescriptor(t, all)), "")
	chain := compile(t, proto3+`message M500 {}`+repeat(500, "message M%[1]d { M%[2]d a = 1; M%[2]d b = 2; }"))
	checkReads(t, chain, chain, "")
}
