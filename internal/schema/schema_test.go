package schema

import (
	"bytes"
	"encoding/json/jsontext"
	"errors"
	"math"
	"strings"
	"testing"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

func TestFrameNamesItsSchemaInAPrefixOrAHeader(t *testing.T) {
	const guid = "0123456789abcdef"
	header := func(key, value string) batch.RecordHeader {
		return batch.RecordHeader{Key: []byte(key), Value: []byte(value)}
	}
	for name, c := range map[string]struct {
		data    string
		headers []batch.RecordHeader
		want    Name
		payload string
	}{
		"prefix":        {data: string(AppendPrefix(nil, 258)) + "x", want: Name{ID: 258}, payload: "x"},
		"empty payload": {data: "\x00\x00\x00\x00\x07", want: Name{ID: 7}},
		"short":         {data: "\x00\x00\x00\x07"},
		"zeros":         {data: "\x00\x00\x00\x00\x00x"},
		"negative":      {data: "\x00\x80\x00\x00\x00x"},
		"text":          {data: `{"a":"long enough for a GUID"}`},
		"byte 1":        {data: "\x01" + guid},
		"last header": {
			"\x00\x00\x00\x00\x07",
			[]batch.RecordHeader{header(ValueHeader, "\x00\x00\x00\x00\x09"), header(ValueHeader, "\x01"+guid)},
			Name{GUID: GUID([]byte(guid))},
			"\x00\x00\x00\x00\x07",
		},
		"message indexes": {"x", []batch.RecordHeader{header(ValueHeader, "\x00\x00\x00\x00\x09\x02\x04")}, Name{ID: 9}, "\x02\x04x"},
		"key's header":    {data: "x", headers: []batch.RecordHeader{header(KeyHeader, "\x01"+guid)}},
		"short header":    {data: "\x00\x00\x00\x00\x07", headers: []batch.RecordHeader{header(ValueHeader, "\x01")}},
	} {
		f, ok := ParseFrame([]byte(c.data), c.headers, ValueHeader)
		if ok != (c.want != Name{}) || (ok && (f.Name != c.want || string(f.Payload) != c.payload)) {
			t.Errorf("%s: got %+v, %t", name, f, ok)
		}
	}
}

func TestSourceBeyondALimitIsRefused(t *testing.T) {
	half := strings.Repeat("x", LimitBytes.Max/2)
	for want, s := range map[string]Source{
		"262145 bytes":   {Text: half, References: []Reference{{"a", half}}},
		"101 references": {Text: "x", References: make([]Reference, 101)},
		"not UTF-8":      {Text: "x", References: []Reference{{"a", "\xff\xfe{"}}},
		"is empty":       {Text: " \n"},
	} {
		if err := s.Check(); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func TestNestingIgnoresBracketsInStrings(t *testing.T) {
	limit := storage.Limit{Max: 2}
	for text, refused := range map[string]bool{
		`[{"a":"[[[\"[["},{}]`: false, `[{"a\\":[]}]`: true, `]]][[[`: true, `"\`: false,
	} {
		if err := new(Budget).CheckJSON([]byte(text), limit); errors.Is(err, storage.ErrTooLarge) != refused {
			t.Errorf("%s: got %v, want ErrTooLarge: %t", text, err, refused)
		}
	}
}

func TestValuesOfJSONAreCounted(t *testing.T) {
	var b Budget
	if err := b.CheckJSON([]byte(`{"a":[1,2,",,"],"b":null}`), LimitDepth); err != nil || b.Steps() != 6 {
		t.Errorf("%d steps, %v", b.Steps(), err)
	}
	if b.Spend(math.MaxInt) == nil || b.Spend(0) == nil {
		t.Error("an exhausted budget has recovered")
	}
}

func TestDecoderRemembersLightSchemasButNotAllHeavyOnes(t *testing.T) {
	for weight, want := range map[int]int{1000: 10, maxWeight / 2: 2} {
		d := Decoder{Find: func(Name) (Compiled, error) { return Compiled{Type: Avro, Weight: weight}, nil }}
		for id := range ID(10) {
			if _, _, err := d.Resolve(AppendPrefix(nil, id+1), nil, ValueHeader); err != nil {
				t.Fatal(err)
			}
		}
		if len(d.known) != want {
			t.Errorf("it holds %d schemas of weight %d", len(d.known), weight)
		}
	}
}

func TestStringIsQuotedAsByTheLibrary(t *testing.T) {
	for size := range 26 {
		for at := range size {
			for c := range 256 {
				text := bytes.Repeat([]byte(" !#]"), size)[:size] // the neighbors of what needs an escape
				text[at] = byte(c)
				want, err := jsontext.AppendQuote([]byte("x"), text)
				if got, isValid := AppendString([]byte("x"), text); !bytes.Equal(got, want) || isValid != (err == nil) {
					t.Fatalf("%q gives %s and %v", text, got, isValid)
				}
			}
		}
	}
}

func TestMismatchHasThePathOfItsField(t *testing.T) {
	err := InField("items", InField("[2]", InField("price", Mismatchf("want a number"))))
	if err.Error() != "field items[2].price: want a number" || !errors.Is(err, storage.ErrInvalid) {
		t.Error(err)
	}
}

func TestHeaderCarriesNoPartOfTheValue(t *testing.T) {
	for _, c := range []struct {
		of          Type
		after, want string
	}{
		{Avro, "", "v"}, {Avro, "\x02", ""}, {JSON, "[", ""}, {Protobuf, "", "\x00v"}, {Protobuf, "\x00", "\x00v"},
		{Protobuf, "\x04\x02\x06", "\x04\x02\x06v"}, {Protobuf, "\x00\x08", ""}, {Protobuf, "\x04\x02", ""},
	} {
		d := Decoder{Find: func(Name) (Compiled, error) { return Compiled{Type: c.of}, nil }}
		headers := []batch.RecordHeader{{Key: []byte(ValueHeader), Value: append(AppendPrefix(nil, 7), c.after...)}}
		got, _, err := d.Resolve([]byte("v"), headers, ValueHeader)
		if string(got) != c.want || (err == nil) != (c.want != "") {
			t.Errorf("%s with %q after the ID: got %q, %v", c.of, c.after, got, err)
		}
	}
}
