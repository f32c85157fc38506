package avro

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"

	library "github.com/twmb/avro"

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

// record takes the JSON of its fields.
func record(name string, fields ...string) string {
	return fmt.Sprintf(`{"type":"record","name":%q,"fields":[%s]}`, name, strings.Join(fields, ","))
}

func typed(name, of string) string { return fmt.Sprintf(`{"name":%q,"type":%s}`, name, of) }

func optional(name, of, fallback string) string {
	return fmt.Sprintf(`{"name":%q,"type":%s,"default":%s}`, name, of, fallback)
}

func annotated(of, logical string) string {
	return fmt.Sprintf(`{"type":%q,"logicalType":%q}`, of, logical)
}

func arrayOf(of string) string { return `{"type":"array","items":` + of + `}` }

const (
	price = `{"type":"bytes","logicalType":"decimal","precision":6,"scale":2}`
	color = `{"type":"enum","name":"Color","symbols":["RED","GRÜN"]}`
)

// values are the forms of one value. The payloads follow the specification.
var values = []struct{ schema, json, payload string }{
	{`"null"`, `null`, ""},
	{`"boolean"`, `true`, "\x01"},
	{`"int"`, `-64`, "\x7f"},
	{`"long"`, `9223372036854775807`, "\xfe\xff\xff\xff\xff\xff\xff\xff\xff\x01"},
	{`"float"`, `0.1`, "\xcd\xcc\xcc\x3d"},
	{`"double"`, `"-Infinity"`, "\x00\x00\x00\x00\x00\x00\xf0\xff"},
	{`"string"`, `"<é\"\n"`, "\x0a<é\"\n"},
	{`"bytes"`, `"AP8="`, "\x00\xff"},
	{`["null","bytes"]`, `"AP8="`, "\x02\x04\x00\xff"},
	{`["int","double"]`, `{"double":1}`, "\x02\x00\x00\x00\x00\x00\x00\xf0\x3f"},
	{`[` + color + `,"string"]`, `{"string":"RED"}`, "\x02\x06RED"},
	{`[` + color + `,"string"]`, `"red"`, "\x02\x06red"},
	{`[` + record("A") + `,` + record("b.B") + `]`, `{"b.B":{}}`, "\x02"},
	{`[` + record("A", optional("n", `"int"`, `1`)) + `,` + record("B") + `]`, `{}`, "\x02"},
	{`[` + record("A", typed("n", color)) + `,` + record("B", typed("n", `"int"`)) + `]`, `{"n":1}`, "\x02\x02"},
	{`{"type":"fixed","name":"F","size":1}`, `"/w=="`, "\xff"},
	{color, `"GRÜN"`, "\x02"},
	{arrayOf(`"long"`), `[3,27]`, "\x04\x06\x36\x00"},
	{`{"type":"map","values":"int"}`, `{"a":1,"b":2}`, "\x04\x02a\x02\x02b\x04\x00"},
	{`["null","string"]`, `"a"`, "\x02\x02a"},
	{`["int","double"]`, `1.5`, "\x02\x00\x00\x00\x00\x00\x00\xf8\x3f"},
	{
		record("a.L", typed("n", `"int"`), typed("next", `["null","L"]`)),
		`{"n":1,"next":{"n":2,"next":null}}`,
		"\x02\x02\x04\x00",
	},
	{record("a.R", typed("x", record("b.R")), typed("y", `["null","R","b.R"]`)), `{"x":{},"y":{}}`, "\x04"},
	{`["null","double","long"]`, `9007199254740993`, "\x04\x82\x80\x80\x80\x80\x80\x80\x20"},
	{`["bytes","float","string"]`, `"John"`, "\x04\x08John"},
	{
		record("my-db.1.R", typed("first-name", `"Color"`), typed("b", color)),
		`{"first-name":"RED","b":"RED"}`,
		"\x00\x00",
	},
	{`{"type":"bytes","logicalType":"decimal","precision":64,"scale":127}`, `"AQ=="`, "\x01"},
	{price, `-0.05`, "\xfb"},
	{price, `1.28`, "\x00\x80"},
	{price, `-1.28`, "\x80"},
	{`{"type":"fixed","name":"D","size":2,"logicalType":"decimal","precision":4}`, `-1`, "\xff\xff"},
	{annotated("int", "date"), `"1969-12-31"`, "\x01"},
	{annotated("int", "date"), `2147483647`, "\xfe\xff\xff\xff\x0f"},
	{annotated("int", "time-millis"), `"00:00:00.001"`, "\x02"},
	{annotated("long", "timestamp-micros"), `"1969-12-31T23:59:59.999999Z"`, "\x01"},
	{annotated("long", "local-timestamp-nanos"), `"1970-01-01T00:00:00.000000001"`, "\x02"},
	{annotated("long", "date"), `1`, "\x02"}, // a date must be an int
	{
		`{"type":"fixed","name":"U","size":16,"logicalType":"uuid"}`,
		`"30313233-3435-3637-3839-616263646566"`, "0123456789abcdef",
	},
}

func TestValuesAreDecodedAndEncoded(t *testing.T) {
	for _, c := range values {
		s := compile(t, c.schema)
		text, err := s.AppendJSON([]byte("x"), []byte(c.payload), new(schema.Budget))
		if err = errors.Join(
			err,
			s.Validate([]byte(c.payload), new(schema.Budget)),
		); err != nil ||
			string(text) != "x"+c.json {
			t.Errorf("%s: decoded %s, %v; want %s", c.schema, text, err, c.json)
		}
		if payload, err := s.AppendPayload(
			[]byte("x"),
			[]byte(c.json),
			"",
			new(schema.Budget),
		); string(payload) != "x"+c.payload {
			t.Errorf("%s: encoded %q, %v; want %q", c.schema, payload, err, c.payload)
		}
	}
}

func TestBytesKeepTheirValueInBothForms(t *testing.T) {
	const raised = 100
	for _, c := range []struct {
		schema, payload string
		appended        storage.Time
		want            string
	}{
		{`"bytes"`, "\x04\x00\xff", raised - 1, `"AP8="`},
		{`"bytes"`, "\x00\xff", raised - 1, `"AP8="`},
		{`"bytes"`, "\x00", raised - 1, `""`},
		{`"bytes"`, "\x80\x00", raised - 1, `"gAA="`},
		{price, "\x02\xfb", raised - 1, `-0.05`},
		{`"bytes"`, "\x06abc", raised, `"BmFiYw=="`},
		{price, "\x02\x00", raised, `5.12`},
	} {
		compiled := schema.Compiled{Schema: compile(t, c.schema), LengthBefore: raised}
		find := func(schema.Name) (schema.Compiled, error) { return compiled, nil }
		d := schema.Decoder{Appended: c.appended, Find: find}
		got, _, err := d.AppendJSON(nil, append(schema.AppendPrefix(nil, 1), c.payload...), nil, "")
		if string(got) != c.want {
			t.Errorf("%q at time %d: got %s, %v, want %s", c.payload, c.appended, got, err, c.want)
		}
		payload, err := compiled.AppendPayload(nil, []byte(c.want), "", new(schema.Budget))
		if c.appended == raised && string(payload) != c.payload {
			t.Errorf("%s: got %q, %v, want %q", c.want, payload, err, c.payload)
		}
	}
}

func TestOtherFormsOfJSONAreEncoded(t *testing.T) {
	defaults := record(
		"R",
		optional("a", `"long"`, `1`),
		optional("b", `"bytes"`, `"\u00ff"`),
		typed("c", `["null","int"]`),
		optional("d", record("D", optional("e", `"float"`, `0.5`)), `{}`),
		optional("f", price, `"\u0001"`),
	)
	for _, c := range []struct{ schema, json, want string }{
		{defaults, `{}`, `{"a":1,"b":"/w==","c":null,"d":{"e":0.5},"f":0.01}`},
		{`["null","string","bytes"]`, `{"bytes":"AP8="}`, `{"bytes":"AP8="}`},
		{`["null","string"]`, `{"string":"a"}`, `"a"`},
		{arrayOf(`"int"`), `[1.0,1e3,-2.50E+1,100e-2,0.05e2,-0.0,0e99999999999]`, `[1,1000,-25,1,5,0,0]`},
		{`["null","long"]`, `9.223372036854775807e18`, `9223372036854775807`},
		{`["long","float"]`, `16777217.0`, `{"float":16777216}`}, // it is written as a float, so it stays one
		{price, `"12.5"`, `12.50`},
		{price, `1250e-2`, `12.50`},
		{annotated("long", "timestamp-millis"), `"2026-01-31T01:00:00+01:00"`, `"2026-01-31T00:00:00Z"`},
		{annotated("long", "timestamp-millis"), `1000`, `"1970-01-01T00:00:01Z"`},
	} {
		s := compile(t, c.schema)
		payload, err := s.AppendPayload(nil, []byte(c.json), "", new(schema.Budget))
		if got, _ := s.AppendJSON(nil, payload, new(schema.Budget)); err != nil || string(got) != c.want {
			t.Errorf("%s: got %s, %v; want %s", c.json, got, err, c.want)
		}
	}
}

var order = record("Order", typed("id", `"int"`), typed("items", arrayOf(record("Item",
	typed("price", `["null",`+price+`]`), typed("tags", `{"type":"map","values":`+color+`}`)))))

func TestRefusalOfJSONNamesTheField(t *testing.T) {
	for text, want := range map[string]string{
		`{"id":2147483648,"items":[]}`:                "field id: want a value of type int",
		`{"id":"1","items":[]}`:                       "field id: want a value of type int",
		`{"id":1.5,"items":[]}`:                       "field id: want a value of type int",
		`{"id":1e10,"items":[]}`:                      "field id: want a value of type int",
		`{"id":1e999999999,"items":[]}`:               "field id: want a value of type int",
		`{"id":1.00000000000000000001,"items":[]}`:    "field id: want a value of type int",
		`{"items":[]}`:                                "field id: it is missing, and has no default",
		`{"id":1,"items":[],"itmes":[]}`:              `Order has no field "itmes"`,
		`{"id":1,"items":[{"price":1.005}]}`:          "field items[0].price: want at most 6 digits, 2 of them after the point",
		`{"id":1,"items":[{"price":10000}]}`:          "field items[0].price: want at most 6 digits, 2 of them after the point",
		`{"id":1,"items":[{"price":".-5"}]}`:          "field items[0].price: want a decimal number",
		`{"id":1,"items":[{"price":1e999999}]}`:       "limit exceeded",
		`{"id":1,"items":[{"tags":{"anna":"BLUE"}}]}`: "field items[0].tags[*]: want a symbol of Color",
		`{"id":1,"id":2,"items":[]}`:                  "without repeated names",
		`{"id":1,"items":[]} x`:                       "want one JSON value",
	} {
		got, err := compile(t, order).AppendPayload([]byte("x"), []byte(text), "", new(schema.Budget))
		if err == nil || !strings.Contains(err.Error(), want) || string(got) != "x" {
			t.Errorf("%s: got %q, %v; want %s", text, got, err, want)
		}
	}
}

func TestTimeIsNeverRounded(t *testing.T) {
	for logical, text := range map[string]string{
		"timestamp-millis": `"2026-01-31T00:00:00.0005Z"`, "timestamp-nanos": `"9000-01-01T00:00:00Z"`,
	} {
		_, err := compile(t, annotated("long", logical)).AppendPayload(nil, []byte(text), "", new(schema.Budget))
		if !errors.Is(err, storage.ErrInvalid) {
			t.Errorf("%s as %s: %v", text, logical, err)
		}
	}
}

func TestInvalidPayloadIsRefusedWithItsField(t *testing.T) {
	for _, c := range []struct{ schema, payload, want string }{
		{order, "\x02\x02\x02\x08a", "field items[0].price: the record ends before this value does"},
		{order, "\x02\x02\x04", "field items[0].price: the index is not one of the 2 branches"},
		{order, "\x02\x02\x00\x02\x02a\x01", "field items[0].tags[*]: the index is not one of the 2 symbols"},
		{order, "\x02\x02\x00\x02\x02\xff\x00", "field items[0].tags[*]: a string must be UTF-8"},
		{order, "\x80\x80\x80\x80\x10\x00", "field id: an int must fit into 32 bits"},
		{order, "\x02\x00ab", "2 bytes follow the record"},
		{`"long"`, strings.Repeat("\xff", 11), "a number must fit into 64 bits"},
		{`"boolean"`, "\x02", "a boolean must be 0 or 1"},
		{`["bytes"]`, "\x00\x01", "the record ends before this value does"},
		{arrayOf(`"int"`), "\x01\x04\x02\x00", "a block does not have the size that it states"},
		{arrayOf(`"int"`), "\x01\x01\x02\x00", "a block has a negative size"},
	} {
		s := compile(t, c.schema)
		got, err := s.AppendJSON([]byte("x"), []byte(c.payload), new(schema.Budget))
		for _, err := range []error{err, s.Validate([]byte(c.payload), new(schema.Budget))} {
			if !errors.Is(err, storage.ErrInvalid) || err.Error() != c.want || string(got) != "x" {
				t.Errorf("%q: got %s, %v; want %s", c.payload, got, err, c.want)
			}
		}
	}
}

func TestArrayCanHaveSeveralBlocksWithSizes(t *testing.T) {
	got, err := compile(t, arrayOf(`"int"`)).AppendJSON(nil, []byte("\x03\x04\x02\x04\x02\x06\x00"), new(schema.Budget))
	if string(got) != "[1,2,3]" {
		t.Errorf("got %s, %v", got, err)
	}
}

func TestReferencesAreResolved(t *testing.T) {
	s := compile(t, record("shop.Order", typed("to", `"Customer"`), typed("color", `"ui.Color"`)),
		schema.Reference{Name: "ui.Color", Text: strings.Replace(color, "Color", "ui.Color", 1)},
		schema.Reference{Name: "shop.Customer", Text: record("shop.Customer", typed("likes", `"ui.Color"`))})
	if got, err := s.AppendJSON(
		nil,
		[]byte("\x00\x02"),
		new(schema.Budget),
	); string(got) != `{"to":{"likes":"RED"},"color":"GRÜN"}` {
		t.Errorf("got %s, %v", got, err)
	}
	_, err := Compile(&schema.Source{Text: record("Order", typed("to", `"Customer"`))})
	if !errors.Is(err, storage.ErrInvalid) || !strings.Contains(err.Error(), "Customer") {
		t.Errorf("without the reference: %v", err)
	}
}

func TestInvalidSchemaIsRefusedWithItsCause(t *testing.T) {
	id := typed("id", `"int"`)
	for text, want := range map[string]string{
		`{"type":"int"`:                                            "it is not JSON: line 1, column 14: unexpected EOF",
		"{\r\n\"doc\": \"é\" \"type\"}":                            "line 2, column 12: invalid character",
		"\"int\"\n\n x":                                            "line 3, column 2: invalid character 'x'",
		`{"type":"record","name":"R"}`:                             "needs a list of fields",
		record("R", id, id):                                        "two fields with the name id",
		record("R", `{"name":"a"}`):                                "field a: want the name of a type",
		record("R", typed("a", record("R"))):                       "R is defined twice",
		record("int"):                                              "int is defined twice",
		arrayOf(`"record"`):                                        "the type record is unknown",
		`["int",` + annotated("int", "date") + `]`:                 "another int",
		`["int",["long"]]`:                                         "another union",
		`{"type":"enum","name":"E","symbols":["A","A"]}`:           "distinct symbols",
		`{"type":"enum","name":"E","symbols":["A"],"default":"B"}`: "its default",
		`{"type":"fixed","name":"F","size":9223372036854775807}`:   "the size of F",
	} {
		_, err := Compile(&schema.Source{Text: text})
		if !errors.Is(err, storage.ErrInvalid) || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %s", text, err, want)
		}
	}
}

// newOrder returns a schema, and one of its records of about 1 KiB.
func newOrder(t testing.TB) (schema.Schema, []byte) {
	t.Helper()
	s := compile(t, record("Order", typed("id", `"string"`), typed("at", annotated("long", "timestamp-millis")),
		typed("items", arrayOf(record("Item", typed("name", `"string"`), typed("count", `"int"`),
			typed("price", `"double"`), typed("note", `["null","string"]`))))))
	item := `{"name":"A box of 200 wood screws, 4 x 40 mm","count":3,"price":12.95,"note":"Leave it at the door"}`
	text := `{"id":"order-4711","at":1769817600000,"items":[` + strings.Repeat(item+",", 14) + item + `]}`
	payload, err := s.AppendPayload(nil, []byte(text), "", new(schema.Budget))
	if err != nil {
		t.Fatal(err)
	}
	return s, payload
}

func BenchmarkValidate(b *testing.B) {
	s, payload := newOrder(b)
	for b.SetBytes(int64(len(payload))); b.Loop(); {
		_ = s.Validate(payload, new(schema.Budget))
	}
}

func BenchmarkAppendJSON(b *testing.B) {
	s, payload := newOrder(b)
	var text []byte
	for b.SetBytes(int64(len(payload))); b.Loop(); {
		text, _ = s.AppendJSON(text[:0], payload, new(schema.Budget))
	}
}

// The library is the second opinion: it must read what is valid here, and what is encoded here.
func FuzzPayload(f *testing.F) {
	for _, c := range values {
		f.Add(c.schema, []byte(c.payload), []byte(c.json))
	}
	f.Add(order, []byte("\x02\x02\x02\x02\x05\x02\x02a\x02\x00\x00"), []byte(`{"id":1,"items":[{"tags":{}}]}`))
	f.Fuzz(func(t *testing.T, source string, payload, text []byte) {
		s, err := Compile(&schema.Source{Text: source})
		if err != nil {
			return
		}
		if err := s.CheckReads(s, new(schema.Budget)); errors.Is(err, storage.ErrInvalid) {
			t.Errorf("it cannot read itself: %v", err)
		}
		encoded, err := s.AppendPayload(nil, text, "", new(schema.Budget))
		if err == nil && !strings.Contains(source, `"uuid"`) && !strings.Contains(source, `"time-`) {
			if err := s.Validate(encoded, new(schema.Budget)); errors.Is(err, storage.ErrInvalid) {
				t.Errorf("%q was encoded, and is invalid: %v", encoded, err)
			}
		}
		var b schema.Budget
		invalid := s.Validate(payload, &b)
		decoded, err := s.AppendJSON(nil, payload, new(schema.Budget))
		if invalid != nil && strings.Contains(source, "logicalType") {
			return // only validation checks those
		}
		if !errors.Is(err, storage.ErrTooLarge) && (invalid == nil) != (err == nil && json.Valid(decoded)) {
			t.Fatalf("validation: %v; decoding: %s, %v", invalid, decoded, err)
		}
		if invalid != nil || b.Steps() > 1000 || len(source) > 1000 || strings.Contains(source, "logicalType") {
			return // the library has its own limits and ranges
		}
		if s.(*node).kind == kindBytes {
			return // the library expects a length
		}
		other, err := library.Parse(source, library.WithLaxNames(library.JavaNaming))
		if err != nil {
			return // it is stricter
		}
		if rest, err := other.Decode(payload, new(any)); err != nil || len(rest) > 0 {
			t.Errorf("the library leaves %d bytes: %v", len(rest), err)
		}
	})
}
