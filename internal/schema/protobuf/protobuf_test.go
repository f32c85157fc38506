package protobuf

import (
	"encoding/base64"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/bufbuild/protocompile"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
)

func compile(t testing.TB, text string, references ...schema.Reference) schema.Schema {
	t.Helper()
	s, err := Compile(&schema.Source{Text: text, References: references})
	if err != nil {
		t.Fatalf("%.200s: got %v, want no error", text, err)
	}
	return s
}

func readSchema(t testing.TB, name string) string {
	t.Helper()
	text, err := os.ReadFile("testdata/" + name + ".proto")
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// describe uses the library's whole compiler, which is independent of our linker.
func describe(t testing.TB, text string) protoreflect.FileDescriptor {
	t.Helper()
	c := protocompile.Compiler{Resolver: protocompile.WithStandardImports(&protocompile.SourceResolver{
		Accessor: protocompile.SourceAccessorFromMap(map[string]string{"a.proto": text}),
	})}
	files, err := c.Compile(t.Context(), "a.proto")
	if err != nil {
		t.Fatal(err)
	}
	return files[0]
}

func toBase64(file *descriptorpb.FileDescriptorProto) string {
	raw, _ := proto.Marshal(file)
	return base64.StdEncoding.EncodeToString(raw)
}

func asDescriptor(t testing.TB, text string) string {
	return toBase64(protodesc.ToFileDescriptorProto(describe(t, text)))
}

// roundTrip returns the payload.
func roundTrip(t *testing.T, s schema.Schema, message, text string) string {
	t.Helper()
	payload, err := s.AppendPayload([]byte("x"), []byte(text), message, new(schema.Budget))
	if err != nil {
		t.Fatalf("%s: got %v, want no error", text, err)
	}
	if back, err := s.AppendJSON([]byte("x"), payload[1:], new(schema.Budget)); string(back) != "x"+text {
		t.Errorf("%s became %s, %v", text, back, err)
	}
	return string(payload[1:])
}

func TestIndexesNameAMessage(t *testing.T) {
	text := proto3 + `package p; enum E { Z = 0; } message A { int32 a = 1; }
		message B { map<int32, int32> m = 1; message C { int32 c = 1; } }`
	written := strings.Replace(text, "map<int32, int32> m = 1;",
		"repeated MEntry m = 1; message MEntry { option map_entry = true; int32 key = 1; int32 value = 2; }", 1)
	for _, c := range []struct{ schema, message, json, payload string }{
		{text, "", `{"a":1}`, "\x00\x08\x01"},
		{text, "p.B", `{}`, "\x02\x02"},
		{text, "B.C", `{"c":1}`, "\x04\x02\x00\x08\x01"},
		{written, ".p.B.C", `{"c":1}`, "\x04\x02\x02\x08\x01"},
		{written, "B", `{"m":{"1":2}}`, "\x02\x02\x0a\x04\x08\x01\x10\x02"},
		{asDescriptor(t, text), "B.C", `{"c":1}`, "\x04\x02\x02\x08\x01"},
	} {
		if got := roundTrip(t, compile(t, c.schema), c.message, c.json); got != c.payload {
			t.Errorf("%s: got %q, want %q", c.message, got, c.payload)
		}
	}
	s := compile(t, text)
	for payload, valid := range map[string]bool{
		"\x02\x00": true, "\x04\x02\x02\x08\x01": true,
		"": false, "\x01": false, "\x02": false, "\x02\x04": false, "\x02\x01": false, "\x04\x00\x00": false,
	} {
		if err := s.Validate([]byte(payload), new(schema.Budget)); (err == nil) != valid {
			t.Errorf("%q: got %v, want success: %t", payload, err, valid)
		}
	}
	if compile(t, written).Validate([]byte("\x04\x02\x00"), new(schema.Budget)) == nil {
		t.Error("the entry of a map is a record")
	}
	_, refusal := s.AppendPayload(nil, []byte(`{}`), "B.MEntry", new(schema.Budget))
	if !errors.Is(refusal, storage.ErrInvalid) {
		t.Errorf("got %v, want %v", refusal, storage.ErrInvalid)
	}
}

func TestMessageThatDependsOnTheSerializerIsNotGuessed(t *testing.T) {
	s := compile(t, proto3+`message Cart { map<string, int32> tags = 1;
		message Line { string sku = 1; } message Coupon { int32 cents = 2; } }`)
	const line, coupon = "\x0a\x01x", "\x10\x05"
	for payload, want := range map[string]string{
		"\x04\x00\x00" + line:   `{"sku":"x"}`, // only Java writes this index
		"\x04\x00\x04" + coupon: `{"cents":5}`, // only the others write this one
		"\x04\x00\x02" + line:   "",
		"\x04\x00\x02" + coupon: "",
	} {
		got, err := s.AppendJSON(nil, []byte(payload), new(schema.Budget))
		if string(got) != want || (want == "" && !strings.Contains(err.Error(), "Cart.Coupon or a Cart.Line")) {
			t.Errorf("%q: got %s, %v, want %q", payload, got, err, want)
		}
		if err := s.Validate([]byte(payload), new(schema.Budget)); err != nil {
			t.Errorf("%q is refused: %v", payload, err)
		}
	}
	if got, err := s.AppendPayload(nil, []byte(`{}`), "Cart.Coupon", new(schema.Budget)); err == nil {
		t.Errorf("got %q, which other readers take for a line", got)
	}
}

func TestImportsAreResolved(t *testing.T) {
	s := compile(t, proto3+`package a.b; import "outer"; import "confluent/meta.proto";
		import "confluent/types/decimal.proto"; import "google/type/date.proto"; import "google/type/money.proto";
		import "google/protobuf/timestamp.proto"; import "google/protobuf/duration.proto";
		message M {
			c.Inner inner = 1 [(confluent.field_meta) = {doc: "}", params: [{key: "a", value: '\''}]}]; // {
			confluent.type.Decimal price = 2;
			.google.type.Date date = 3;
			google.type.Money money = 4;
			google.protobuf.Timestamp time = 5;
			google.protobuf.Duration duration = 6;
		}`,
		schema.Reference{Name: "inner", Text: asDescriptor(t, proto3+`package a.c; message Inner { bool ok = 1; }`)},
		schema.Reference{Name: "outer", Text: proto3 + `import public "inner";`},
		schema.Reference{Name: "google/type/money.proto", Text: googleType + `message Money { bool own = 1; }`},
		schema.Reference{
			Name: "google/protobuf/timestamp.proto",
			Text: proto3 + `package google.protobuf; message Timestamp { int64 seconds = 1; int32 nanos = 2; }`,
		},
		schema.Reference{
			Name: "google/protobuf/duration.proto",
			Text: proto3 + `package google.protobuf; message Duration { string seconds = 1; int32 nanos = 2; }`,
		})
	roundTrip(t, s, "", `{"inner":{"ok":true},"price":{"value":"AQ==","scale":2},"date":{"day":3},`+
		`"money":{"own":true},"time":"1970-01-01T00:00:01Z","duration":{"seconds":"many"}}`)

	var imports strings.Builder
	for name := range builtInTexts {
		fmt.Fprintf(&imports, "import %q;", name)
	}
	for _, f := range standardFiles {
		fmt.Fprintf(&imports, "import %q;", f.Path())
	}
	compile(t, imports.String())
}

func TestInvalidSchemasAreRefused(t *testing.T) {
	future := &descriptorpb.FileDescriptorProto{Syntax: new("editions"), Edition: new(descriptorpb.Edition(5000))}
	references := []schema.Reference{
		{Name: "hidden", Text: `message Hidden {}`},
		{Name: "private", Text: `import "hidden";`},
		{Name: "cycle", Text: `import "cycle";`},
		{Name: "cmd/protoc-gen-go/testdata/a", Text: toBase64(future)},
	}
	for text, want := range map[string]string{
		"message M {\n int32 = 1; }":                                  "<schema>:2:8: syntax error",
		`import "testdata/all.proto";`:                                "add a reference",
		`import "cycle";`:                                             "cycle",
		`import "cmd/protoc-gen-go/testdata/a";`:                      "edition 5000",
		`import "private"; message M { optional Hidden h = 1; }`:      "Hidden is neither declared nor imported",
		`import "hidden"; message Hidden {}`:                          "conflict",
		proto3 + `message M { int32 a = 1; int32 b = 1; }`:            "conflicting fields",
		proto3 + `message M { reserved 1; int32 a = 1; }`:             "reserved number",
		proto3 + `message M { repeated int32 a = 1 [packed = 5]; }`:   "option packed",
		proto3 + `message M { option map_entry = true; M again = 1;}`: "invalid map",
		"AAAA": "not a FileDescriptorProto",
	} {
		_, err := Compile(&schema.Source{Text: text, References: references})
		if !errors.Is(err, storage.ErrInvalid) || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %s", text, err, want)
		}
	}
}

func TestEdition2024IsTakenOnlyAsADescriptor(t *testing.T) {
	for _, text := range []string{
		`edition = "2024"; message M {}`,
		"\ufeff// a\n/* b\n*/ edition='2024'; import option \"o\"; export message M {}",
	} {
		_, err := Compile(&schema.Source{Text: text})
		if !errors.Is(err, storage.ErrInvalid) || !strings.Contains(err.Error(), "use edition 2023, or register") {
			t.Errorf("%s: got %v, want ErrInvalid and the text %q", text, err, "use edition 2023, or register")
		}
	}
	s := compile(t, toBase64(&descriptorpb.FileDescriptorProto{
		Syntax: new("editions"), Edition: descriptorpb.Edition_EDITION_2024.Enum(),
		MessageType: []*descriptorpb.DescriptorProto{{
			Name: new("M"), Visibility: descriptorpb.SymbolVisibility_VISIBILITY_EXPORT.Enum(),
			Field: []*descriptorpb.FieldDescriptorProto{{
				Name: new("ok"), Number: new(int32(1)), Type: descriptorpb.FieldDescriptorProto_TYPE_BOOL.Enum(),
			}},
		}},
	}))
	roundTrip(t, s, "", `{"ok":true}`)
}

func FuzzCompile(f *testing.F) {
	for _, name := range []string{"all", "proto2", "edition"} {
		text := readSchema(f, name)
		raw, _ := base64.StdEncoding.DecodeString(asDescriptor(f, text))
		f.Add([]byte(text), false, []byte("\x00\x08\x01\x1a\x00"))
		f.Add(raw, true, []byte("\x00\x08\x01\x1a\x00"))
	}
	f.Fuzz(func(t *testing.T, text []byte, isDescriptor bool, payload []byte) {
		if isDescriptor {
			text = base64.StdEncoding.AppendEncode(nil, text)
		}
		s, err := Compile(&schema.Source{Text: string(text)})
		if err != nil {
			if !errors.Is(err, storage.ErrInvalid) && !errors.Is(err, storage.ErrTooLarge) {
				t.Fatal(err)
			}
			return
		}
		if err := s.CheckReads(s, new(schema.Budget)); err != nil {
			t.Fatal(err)
		}
		checkPayload(t, s, payload)
	})
}
