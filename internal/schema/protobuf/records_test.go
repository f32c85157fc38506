package protobuf

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/dynamicpb"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
)

// oracle converts the first message of a schema with the library.
type oracle struct {
	message protoreflect.MessageDescriptor
	types   *dynamicpb.Types
}

func newOracle(t testing.TB, text string) oracle {
	file, files := describe(t, text), new(protoregistry.Files)
	files.RegisterFile(file)
	for i := range file.Imports().Len() {
		files.RegisterFile(file.Imports().Get(i).FileDescriptor)
	}
	return oracle{file.Messages().Get(0), dynamicpb.NewTypes(files)}
}

func (o oracle) parse(body []byte) (proto.Message, error) {
	m := dynamicpb.NewMessage(o.message)
	return m, proto.UnmarshalOptions{Resolver: o.types}.Unmarshal(body, m)
}

func (o oracle) format(m proto.Message) ([]byte, error) {
	return protojson.MarshalOptions{UseProtoNames: true, Resolver: o.types}.Marshal(m)
}

// compare takes a valid record. It returns the library's error if that has no JSON for it.
func (o oracle) compare(t *testing.T, body, text []byte) error {
	t.Helper()
	m, err := o.parse(body)
	if err != nil {
		t.Fatalf("%q: got %v, want no error", body, err)
	}
	theirs, err := o.format(m)
	var got, want any
	json.Unmarshal(text, &got)
	json.Unmarshal(theirs, &want)
	if err == nil && !reflect.DeepEqual(got, want) {
		t.Errorf("%q: got %s, want %s", body, text, theirs)
	}
	return err
}

// records has canonical JSON, by schema.
var records = map[string][]string{
	"all": {
		`{}`,
		`{"i32":-1,"first_name":"<é\"\n","child":{"child":{}},"list":[0,-2147483648],"text":""}`,
		`{"other":{},"counts":{"":0,"a":1,"b":2}}`,
		`{"i64":"-9223372036854775808","u32":4294967295,"u64":"18446744073709551615","s64":"-5"}`,
		`{"f32":4294967295,"f64":"1","sf32":-1,"sf64":"-1","float":0.1,"double":1e+21,"bool":true,"bytes":"AP8="}`,
		`{"float":"-Infinity","double":-0,"Color":"RED","maybe":0}`,
		`{"Color":-7,"children":[{},{"i32":1}],"unpacked":[1.5,"NaN"],"names":["","a"]}`,
		`{"by_number":{"-1":{},"2":{"i32":1},"10":{}},"by_truth":{"false":"NONE","true":"RED"}}`,
		`{"time":"0001-01-01T00:00:00Z","mask":"a.firstName,b","duration":"-0.000001s","wrapped":"0","empty":{}}`,
		`{"time":"9999-12-31T23:59:59.120Z","mask":"","duration":"315576000000.000000001s"}`,
		`{"value":null,"struct":{"a":[1,"b",true,null,{},[]],"c":null}}`,
		`{"any":{}}`,
		`{"any":{"@type":"example.com/test.All","i32":1}}`,
		`{"any":{"@type":"/google.protobuf.Empty"}}`,
		`{"any":{"@type":"/google.protobuf.Any","value":{"@type":"/google.protobuf.Duration","value":"1s"}}}`,
	},
	"proto2": {
		`{"id":0,"level":"LOW","Part":[{},{"inner":{"id":1}}],"packed":[1,2],"unpacked":[1,2],"[note]":""}`,
	},
	"edition": {
		`{"explicit":0,"delimited":{"implicit":1},"sized":{},"by_number":{"1":{}},"expanded":[1,2]}`,
	},
}

func TestRecordsAgreeWithTheLibrary(t *testing.T) {
	for name, texts := range records {
		source := readSchema(t, name)
		o := newOracle(t, source)
		for _, s := range []schema.Schema{compile(t, source), compile(t, asDescriptor(t, source))} {
			for _, text := range texts {
				body := []byte(roundTrip(t, s, "", text))[1:]
				if err := o.compare(t, body, []byte(text)); err != nil {
					t.Errorf("%s: got %v, want no error", text, err)
				}
				m, _ := o.parse(body)
				theirs, _ := proto.MarshalOptions{Deterministic: true}.MarshalAppend([]byte{0}, m)
				got, err := s.AppendJSON(nil, theirs, new(schema.Budget))
				if string(got) != text || (name != "all" && len(theirs) != 1+len(body)) { // they write zeros in entries
					t.Errorf("%s: %q became %s, %v", text, theirs, got, err)
				}
			}
		}
	}
}

// unusual has messages that serializers rarely write. If json is "", AppendJSON fails like
// Validate.
var unusual = []struct{ schema, body, json, invalid string }{
	{"all", "\x20\x02\x08\x01\x22\x01\x04\x08\x02", `{"i32":2,"list":[1,2]}`, ""},
	{"all", "\x08\x01\x08\x00\x12\x00\x22\x00", `{}`, ""},
	{"all", "\x08\xff\xff\xff\xff\x1f", `{"i32":-1}`, ""},
	{"all", "\x1a\x02\x08\x01\x08\x03\x1a\x02\x20\x02", `{"i32":3,"child":{"i32":1,"list":[1]}}`, ""},
	{"all", "\x3a\x02\x08\x01\x2a\x00\x3a\x02\x20\x02\x3a\x02\x20\x04", `{"other":{"list":[1,2]}}`, ""},
	{"all", "\x32\x05\x0a\x01a\x10\x01\x32\x00\x32\x05\x10\x02\x0a\x01a", `{"counts":{"":0,"a":2}}`, ""},
	{"all", "\x4a\x08\x0a\x03a/B\x12\x01\xff", `{"any":{"type_url":"a/B","value":"/w=="}}`, ""},
	{"all", "\x5a\x04\x0a\x02aB", `{"mask":{"paths":["aB"]}}`, ""},
	{"proto2", "\x08\x01\x32\x00\x32\x02\x08\x02", `{"id":1,"next":{"id":2}}`, ""},

	{"proto2", "\x38\x01\x08\x01", `{"id":1,"@unknown":[{"number":7,"wire":"OAE="}]}`, "no field with the number 7"},
	{"all", "\x42\x02\x18\x01", `{"time":{"@unknown":[{"number":3,"wire":"GAE="}]}}`, "field time: "},
	{"all", "\x42\x07\x08\x80\x80\x80\x80\x80\x20", `{"time":{"seconds":"1099511627776"}}`, "field time: "},
	{"all", "\x52\x00", `{"value":{}}`, "field value: "},
	{"all", "\x12\x01\xff\x12\x01a", `{"first_name":"a"}`, "field first_name: a string must be UTF-8"},
	{"proto2", "\x08\x01\x10\x03", `{"id":1,"level":3}`, "field level: "},
	{"proto2", "\x08\x01\x1b\x0a\x00\x1c", `{"id":1,"Part":[{"inner":{}}]}`, "field Part[0].inner.id: it is required"},

	{"all", "\x1a\x03\x12\x01\xff", "", "field child.first_name: a string must be UTF-8"},
	{"all", "\x32\x02\x18\x01", "", "field counts[*]: "},
	{"all", "\x4a\x0d\x0a\x08test.All\x12\x01\x08", "", "field any.i32: the message is cut short"},
	{"all", "\x0a\x00", "", "field i32: want the wire type"},
	{"all", "\x12\x05a", "", "field first_name: the message is cut short"},
	{"all", "\x22\x01\x80\x08\x01", "", "field list: the message is cut short"},
	{"all", "\x00\x00", "", "cut short"},
	{"proto2", "\x08\x01\x1b\x24", "", "field Part: "},
}

func TestUnusualMessages(t *testing.T) {
	for _, c := range unusual {
		s, payload := compile(t, readSchema(t, c.schema)), []byte("\x00"+c.body)
		err := s.Validate(payload, new(schema.Budget))
		if errors.Is(err, storage.ErrInvalid) != (c.invalid != "") || !strings.Contains(fmt.Sprint(err), c.invalid) {
			t.Errorf("%q: got %v, want %s", c.body, err, c.invalid)
		}
		got, err := s.AppendJSON([]byte("x"), payload, new(schema.Budget))
		if string(got) != "x"+c.json || (c.json == "" && !strings.Contains(fmt.Sprint(err), c.invalid)) {
			t.Errorf("%q: got %s, %v, want %s", c.body, got, err, c.json)
		}
	}
}

func TestOtherSpellingsAreEncoded(t *testing.T) {
	s := compile(t, readSchema(t, "all"))
	for _, c := range [][2]string{
		{`{"perhaps":1,"firstName":"a","child":null,"list":null}`, `{"first_name":"a","maybe":1}`},
		{
			`{"i32":"1.5e3","i64":9007199254740993,"u32":-0,"u64":1.0}`,
			`{"i32":1500,"i64":"9007199254740993","u64":"1"}`,
		},
		{
			`{"double":"1.5","bytes":"_w","Color":"CRIMSON"}`,
			`{"double":1.5,"bytes":"/w==","Color":"RED"}`,
		},
		{
			`{"time":"2000-01-01T01:00:00.5+01:00","duration":"-1.5s"}`,
			`{"time":"2000-01-01T00:00:00.500Z","duration":"-1.500s"}`,
		},
		{
			`{"text":null,"other":{},"any":{"i32":1,"@type":"test.All"}}`,
			`{"other":{},"any":{"@type":"test.All","i32":1}}`,
		},
	} {
		text, want := c[0], c[1]
		payload, err := s.AppendPayload(nil, []byte(text), "", new(schema.Budget))
		if got, _ := s.AppendJSON(nil, payload, new(schema.Budget)); string(got) != want {
			t.Errorf("%s: got %s, %v", text, got, err)
		}
	}
}

func TestBadJSONIsRefusedWithoutItsValues(t *testing.T) {
	s := compile(t, readSchema(t, "all"))
	for text, want := range map[string]string{
		`{"i32":1,"i32":2}`:                            "want one JSON value",
		`["secret"]`:                                   "want a value of type test.All",
		`{"child":{"nope":"secret"}}`:                  `field child: test.All has no field "nope"`,
		`{"@unknown":[]}`:                              "has no field",
		`{"first_name":"a","firstName":"secret"}`:      "field first_name: it already has a value",
		`{"text":"secret","other":{}}`:                 "choice already has a value",
		`{"children":[{},{"i32":"secret"}]}`:           "field children[1].i32: ",
		`{"children":[null]}`:                          "field children[0]: ",
		`{"list":[1,2147483648]}`:                      "field list[1]: ",
		`{"list":1}`:                                   "field list: ",
		`{"counts":{"secret":null}}`:                   "field counts[*]: ",
		`{"by_number":{"1":{},"1.0":{}}}`:              "field by_number[*]: ",
		`{"by_truth":{"secret":0}}`:                    "field by_truth[*]: ",
		`{"i32":1.5}`:                                  "field i32: ",
		`{"i64":1e999999}`:                             "field i64: ",
		`{"u32":-1}`:                                   "field u32: ",
		`{"float":1e39}`:                               "field float: ",
		`{"double":"0x10"}`:                            "field double: ",
		`{"first_name":1}`:                             "field first_name: ",
		`{"bytes":"secret!"}`:                          "field bytes: ",
		`{"Color":"secret"}`:                           "field Color: ",
		`{"time":"0000-01-01T00:00:00Z"}`:              "field time: ",
		`{"time":"2000-01-01T00:00:00.0000000001Z"}`:   "field time: ",
		`{"duration":"315576000001s"}`:                 "field duration: ",
		`{"mask":"secret_path"}`:                       "field mask: ",
		`{"any":{"@type":"secret"}}`:                   "field any: ",
		`{"any":{"@type":"google.protobuf.Duration"}}`: "field any: ",
	} {
		out, err := s.AppendPayload([]byte("x"), []byte(text), "", new(schema.Budget))
		if !errors.Is(err, storage.ErrInvalid) || string(out) != "x" ||
			!strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "secret") {
			t.Errorf("%s: got %v, want %s", text, err, want)
		}
	}
}

// checkPayload returns the JSON of a valid payload, which must survive a round trip, or else nil.
func checkPayload(t *testing.T, s schema.Schema, payload []byte) []byte {
	text, err := s.AppendJSON(nil, payload, new(schema.Budget))
	if err == nil && !json.Valid(text) {
		t.Fatalf("%q: got %s, want valid JSON", payload, text)
	}
	if s.Validate(payload, new(schema.Budget)) != nil || errors.Is(err, storage.ErrTooLarge) {
		return nil
	}
	m, _, _ := s.(*file).readIndexes(payload)
	roundTrip(t, s, m.name, string(text))
	return text
}

func FuzzRecords(f *testing.F) {
	var schemas []schema.Schema
	var oracles []oracle
	for _, name := range []string{"all", "proto2", "edition"} {
		s := compile(f, readSchema(f, name))
		schemas, oracles = append(schemas, s), append(oracles, newOracle(f, readSchema(f, name)))
		for _, text := range records[name] {
			payload, _ := s.AppendPayload(nil, []byte(text), "", new(schema.Budget))
			f.Add(payload[1:])
			f.Add([]byte(text))
		}
	}
	for _, c := range unusual {
		f.Add([]byte(c.body))
	}
	f.Fuzz(func(t *testing.T, input []byte) { // a message, or its JSON
		for i, s := range schemas {
			payload, err := s.AppendPayload(nil, input, "", new(schema.Budget))
			if err != nil {
				payload = append([]byte{0}, input...)
			}
			if text := checkPayload(t, s, payload); text != nil {
				oracles[i].compare(t, payload[1:], text)
			}
		}
	})
}

func BenchmarkOrder(b *testing.B) {
	source := proto3 + `import "google/protobuf/timestamp.proto";
		message Order {
			string id = 1; int64 customer = 2; google.protobuf.Timestamp time = 3; Status status = 4;
			repeated Item items = 5; map<string, string> labels = 6; string address = 7; string note = 8;
		}
		message Item { string sku = 1; string title = 2; int32 quantity = 3; double price = 4; }
		enum Status { NEW = 0; PAID = 1; }`
	item := `{"sku":"SKU-0012345","title":"Stainless steel water bottle, 750 ml","quantity":2,"price":19.99}`
	text := []byte(`{"id":"0b9d6c1e-5f0a-4a57-9d55-2f3c8a7e41b6","customer":"123456789",` +
		`"time":"2026-01-02T03:04:05.678Z","status":"PAID","items":[` + strings.Repeat(item+",", 9) + item + `],` +
		`"labels":{"channel":"web","region":"eu-west"},"address":"12 Long Street, 12345 Springfield",` +
		`"note":"` + strings.Repeat("Leave it at the door. ", 12) + `"}`)
	s, o := compile(b, source), newOracle(b, source)
	payload, err := s.AppendPayload(nil, text, "", new(schema.Budget))
	if err != nil {
		b.Fatal(err)
	}
	var out []byte
	var budget schema.Budget
	run := func(name string, call func()) {
		b.Run(name, func(b *testing.B) {
			b.SetBytes(int64(len(payload)))
			b.ReportAllocs()
			for b.Loop() {
				budget = schema.Budget{}
				call()
			}
		})
	}
	run("Validate", func() { s.Validate(payload, &budget) })
	run("AppendJSON", func() { out, _ = s.AppendJSON(out[:0], payload, &budget) })
	run("library", func() { m, _ := o.parse(payload[1:]); o.format(m) })
	run("substring", func() { _ = bytes.Contains(text, []byte("SKU-0099999")) })
	run("json.Valid", func() { json.Valid(text) })
}
