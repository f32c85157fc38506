package protobuf

import (
	"strings"
	"testing"

	"github.com/malachilog/malachi/internal/schema"
)

func formOf(t *testing.T, text string) *schema.Form {
	t.Helper()
	form, err := Describe(&schema.Source{Text: text})
	if err != nil {
		t.Fatalf("%s: got %v, want no error", text, err)
	}
	return form
}

const formText = `syntax = "proto2"; package p; import "google/protobuf/descriptor.proto";
	option java_package = "j"; option go_package = "g";
	extend google.protobuf.FieldOptions { optional string tag = 5000; }
	message A {
		message B {} message C {}
		map<string, B> m = 1;
		optional E e = 2 [default = Y]; optional bytes b = 3 [default = "\0\\a", (tag) = "t"];
		oneof o { double d = 4 [default = -inf]; sint32 n = 5 [default = -1]; }
		repeated int32 r = 6 [packed = true]; optional string s_t = 7 [default = "ü"];
		optional float f = 8 [default = 1e3];
		reserved 20 to 30;
	}
	enum E { X = 0; Y = 1; }
	service S { rpc Get(A) returns (A); }`

func TestFormIgnoresOnlyHowAFileIsWritten(t *testing.T) {
	text, descriptor := formOf(t, formText), formOf(t, asDescriptor(t, formText))
	if !text.Matches(descriptor) || !text.Matches(formOf(t, text.Descriptor)) {
		t.Error("a text does not match its descriptors")
	}
	const entry = `repeated MEntry m = 1;
		message MEntry { option map_entry = true; optional string key = 1; optional B value = 2; }`
	for _, c := range []struct {
		old, new            string
		inOneForm, inTheTwo bool
	}{
		{"optional E e", "/* c */ optional .p.E e", true, true},
		{
			`option java_package = "j"; option go_package = "g";`,
			`option go_package="g"; option java_package="j";`, true, true,
		},
		{`"j"`, `"k"`, false, true}, {`"t"`, `"u"`, false, true}, {"rpc Get", "rpc Put", false, true},
		{"message B {} message C {}", "message C {} message B {}", false, false},
		{"default = Y", "default = X", false, false}, {`\0`, `\1`, false, false}, {"1e3", "1e4", false, false},
		{"sint32", "int32", false, false}, {"= true", "= false", false, false}, {"Y = 1", "Y = 2", false, false},
		{"to 30", "to 31", false, false},
		{"oneof o", "oneof q", false, false}, {"string, B", "string, C", false, false},
		{`default = "ü"`, `default = "ü", json_name = "x"`, false, false},
	} {
		changed := strings.Replace(formText, c.old, c.new, 1)
		asText, described := formOf(t, changed), formOf(t, asDescriptor(t, changed))
		if text.Matches(asText) != c.inOneForm || descriptor.Matches(described) != c.inOneForm ||
			text.Matches(described) != c.inTheTwo {
			t.Errorf("%+v does not hold", c)
		}
	}
	if !text.Matches(formOf(t, strings.Replace(formText, "map<string, B> m = 1;", entry, 1))) {
		t.Error("a map does not match its declared entry")
	}
}

func TestFormHasTheIndexesOfMessagesThatFollowAMap(t *testing.T) {
	const text = `syntax = "proto3"; message A { map<int32, B> m = 1; message B {} message C { int32 n = 1; } }`
	form := formOf(t, text)
	if form.Matches(formOf(t, asDescriptor(t, text))) || !form.Matches(formOf(t, form.Descriptor)) {
		t.Error("the forms do not follow the indexes")
	}
	if roundTrip(t, compile(t, text), "A.B", `{}`) != roundTrip(t, compile(t, form.Descriptor), "A.B", `{}`) {
		t.Error("the descriptor of a text has other indexes")
	}
}
