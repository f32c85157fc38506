package records

import (
	"strings"
	"testing"

	"github.com/malachilog/malachi/cmd/malachi/internal/codec"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/formats"
)

func compileEncoder(t *testing.T, of schema.Type, text string) *codec.Encoder {
	t.Helper()
	compiled, err := formats.Compile(&schema.Source{Type: of, Text: text})
	if err != nil {
		t.Fatal(err)
	}
	return &codec.Encoder{Compiled: schema.Compiled{Schema: compiled, ID: 1, Type: of}}
}

// readKey returns the key of the first record of a text, or "refused".
func readKey(t *testing.T, in *input, text string) string {
	t.Helper()
	line, err := in.open(strings.NewReader(text)).Next()
	if err != nil {
		t.Fatal(err)
	}
	r, err := in.parseLine(line)
	if isLineError(err) {
		return "refused"
	}
	if err != nil {
		t.Fatal(err)
	}
	return string(r.Key)
}

func TestKeyIsItsFieldAsStoredInCSVAndJSONLines(t *testing.T) {
	avro := func(field string) *codec.Encoder {
		return compileEncoder(t, schema.Avro, `{"type":"record","name":"R","fields":[
			{"name":"x","type":"string"}, {"name":"id","type":`+field+`}]}`)
	}
	jsonSchema := func(field string) *codec.Encoder {
		return compileEncoder(t, schema.JSON, `{"type":"object","properties":{"id":{"type":`+field+`}}}`)
	}
	protobuf := compileEncoder(t, schema.Protobuf, `syntax = "proto3";
		message R { string x = 1; int64 user_id = 2; string name = 3; E e = 4; } enum E { A = 0; B = 1; }`)
	const millis = `{"type":"long","logicalType":"timestamp-millis"}`
	for _, c := range []struct {
		encoder                 *codec.Encoder
		field, cell, json, want string
	}{
		{avro(`"long"`), "id", "1001.0", `1001`, "1001"},
		{avro(`"long"`), "id", " +007", `7.0`, "7"},
		{avro(`"long"`), "id", "9007199254740993.0", `9007199254740993`, "9007199254740993"},
		{avro(`"double"`), "id", "1.50", `15e-1`, "1.5"},
		{avro(`"boolean"`), "id", "TRUE", `true`, "true"},
		{avro(`"string"`), "id", "007.0", `"007.0"`, "007.0"},
		{avro(`"string"`), "id", "", `""`, ""},
		{avro(`["int","long"]`), "id", "5.0", `5`, "5"},
		{avro(`["null","long"]`), "id", "", `null`, "refused"},
		{avro(`["null","long"]`), "id", "null", `null`, "refused"},
		{avro(`"long","default":1`), "id", "", `null`, "refused"},
		{avro(millis), "id", "2026-03-04 11:00:00+01", `1772618400000`, "2026-03-04T10:00:00Z"},
		{protobuf, "user_id", "1001.0", `"1001"`, "1001"},
		{protobuf, "userId", "01001", `1001`, "1001"},
		{protobuf, "userId", "0.0", `0`, "0"},
		{protobuf, "user_id", "", `null`, "refused"},
		{protobuf, "name", "", `""`, ""},
		{protobuf, "e", "A", `0`, "A"},
		{protobuf, "e", "B", `1`, "B"},
		{jsonSchema(`"integer"`), "id", "1001.0", `1001`, "1001"},
		{jsonSchema(`"integer"`), "id", "", `null`, "refused"},
		{jsonSchema(`"string"`), "id", "1001.0", `"1001.0"`, "1001.0"},
	} {
		for format, text := range map[string]string{
			"csv":  "x," + c.field + "\nx," + c.cell + "\n",
			"text": `{"x":"x","` + c.field + `":` + c.json + "}\n",
		} {
			in := &input{format: format, keyField: c.field, schemas: &schemaEncoder{value: c.encoder}}
			if got := readKey(t, in, text); got != c.want {
				t.Errorf("%s, %q: got the key %q, want %q", c.encoder.Type, text, got, c.want)
			}
		}
	}
}

func TestKeyFieldCanBeNestedOrARecord(t *testing.T) {
	encoder := compileEncoder(t, schema.Protobuf, `syntax = "proto3";
		message R { User the_user = 1; } message User { int32 user_id = 1; }`)
	for _, c := range []struct{ format, field, text, want string }{
		{"text", "theUser.userId", `{"theUser":{"userId":"1e3"}}`, "1000"},
		{"csv", "the_user", "the_user\n" + `"{""user_id"": 7}"`, `{"user_id": 7}`},
	} {
		in := &input{format: c.format, keyField: c.field, schemas: &schemaEncoder{value: encoder}}
		if got := readKey(t, in, c.text); got != c.want {
			t.Errorf("%q: got the key %q, want %q", c.text, got, c.want)
		}
	}
}

func TestKeySchemaCanTakeTheKeyFieldAsItIsSpelled(t *testing.T) {
	key := compileEncoder(t, schema.Avro, `"long"`)
	value := compileEncoder(t, schema.Avro, `{"type":"record","name":"R","fields":[
		{"name":"at","type":{"type":"long","logicalType":"timestamp-millis"}}]}`)
	want, err := key.EncodeKey([]byte("1700000000000"))
	if err != nil {
		t.Fatal(err)
	}
	in := &input{format: "text", keyField: "at", schemas: &schemaEncoder{key: key, value: value}}
	if got := readKey(t, in, `{"at":1700000000000}`); got != string(want) {
		t.Errorf("got the key %q, want %q", got, want)
	}
}
