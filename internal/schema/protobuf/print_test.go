package protobuf

import (
	"encoding/base64"
	"strings"
	"testing"

	"github.com/bufbuild/protocompile"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"

	"github.com/malachilog/malachi/internal/schema"
)

func TestDescriptorIsPrintedWithTheSameRecords(t *testing.T) {
	for _, c := range []struct{ text, want string }{
		{text: `syntax = "proto3"; package x; option java_package = "y"; import "google/protobuf/timestamp.proto";
			message A { optional int32 a_b = 1; oneof o { string s = 2 [json_name = "t"]; E e = 3; } reserved 5, 7 to 9;
			reserved "r"; map<string, A> m = 4; repeated google.protobuf.Timestamp at = 6; } enum E { Z = 0; reserved 2; }
			service S { rpc Do(stream A) returns (A); }`, want: "map<string, .x.A> m = 4;"},
		{text: `syntax = "proto2"; message A { required string s = 1 [default = "é\""]; extensions 10 to max;
			optional bytes b = 2 [default = "\0"]; repeated int32 n = 3 [packed = true]; }
			extend A { optional double d = 10 [default = 1.5]; }`, want: "[packed = true]"},
		{text: `edition = "2023"; message A { int32 n = 1 [features.field_presence = IMPLICIT]; }`, want: "IMPLICIT"},
		{text: `syntax = "proto3"; import "google/protobuf/descriptor.proto"; message A { int32 n = 1 [(unit) = "m"]; }
			extend google.protobuf.FieldOptions { string unit = 5000; }`, want: `[(unit) = "m"]`},
		{text: `syntax = "proto3"; message A { map<string, int32> m = 1; message B {} }`,
			want: "option map_entry = true;"},
	} {
		compiler := protocompile.Compiler{Resolver: protocompile.WithStandardImports(&protocompile.SourceResolver{
			Accessor: protocompile.SourceAccessorFromMap(map[string]string{"a.proto": c.text}),
		})}
		files, err := compiler.Compile(t.Context(), "a.proto")
		if err != nil {
			t.Fatal(err)
		}
		raw, _ := proto.Marshal(protodesc.ToFileDescriptorProto(files[0]))
		descriptor := base64.StdEncoding.EncodeToString(raw)
		if form, err := Describe(&schema.Source{Text: descriptor}); err != nil || !strings.Contains(form.Text, c.want) {
			t.Fatalf("%s: got %+v, %v; want the text %q", c.text, form, err, c.want)
		}
	}
}
