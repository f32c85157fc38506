package records

import (
	"errors"
	"fmt"
	"io"
	"reflect"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/storage"
)

func TestKeysAreExtractedFromLines(t *testing.T) {
	field := func(path string) *input { return &input{format: "text", keyField: path} }
	sep := func(s string) *input { return &input{format: "text", keySep: s} }
	const bad, blank = "!", "-"
	for _, c := range []struct {
		in        *input
		line, key string
	}{
		{field("id"), `{"id":"a b"}`, `"a b"`},
		{field("id"), `{"id":"\u00fc\n"}`, `"ü\n"`},
		{field("id"), `{"id":12345678901234567890}`, `"12345678901234567890"`},
		{field("id"), `{"id": 1.50 , "x":2}`, `"1.50"`},
		{field("id"), `{"id":5}`, `"5"`},
		{field("id"), `{"id":5.0}`, `"5"`},
		{field("id"), `{"id":-0.5E1}`, `"-5"`},
		{field("id"), `{"id":9007199254740991.0}`, `"9007199254740991"`},
		{field("id"), `{"id":9007199254740992.0}`, `"9007199254740992.0"`},
		{field("id"), `{"id":9007199254740990.9}`, `"9007199254740990.9"`},
		{field("id"), `{"id":1e999999999}`, `"1e999999999"`},
		{field("id"), `{"id":true}`, `"true"`},
		{field("id"), `{"id":""}`, `""`},
		{field("user.id"), `{"user":{"id":"u"},"id":"x"}`, `"u"`},
		{field("id"), `{"user":{"id":"u"}}`, bad},
		{field("id"), `{"id":null}`, bad},
		{field("id"), `{"id":{"a":1}}`, bad},
		{field("id"), `{"id":[1]}`, bad},
		{field("id"), `["id"]`, bad},
		{field("id"), `id`, bad},
		{field("id"), `{"id":1} {}`, bad},
		{field("id"), " \t", blank},
		{sep(":"), "a:b:c", `"a"`},
		{sep("::"), "::b", `""`},
		{sep(":"), "abc", bad},
		{sep(":"), "", blank},
		{sep("\t"), "\t", `""`},
	} {
		r, err := c.in.parseLine([]byte(c.line))
		got := fmt.Sprintf("%q", r.Key)
		switch {
		case errors.Is(err, errBlank):
			got = blank
		case err != nil && isLineError(err):
			got = bad
		case err != nil:
			t.Errorf("%s: got %v, want no error", c.line, err)
		}
		if got != c.key {
			t.Errorf("%s: key %s, want %s", c.line, got, c.key)
		}
	}
}

func TestTimesAreExtractedFromLines(t *testing.T) {
	for _, c := range []struct {
		in         input
		text, want string
	}{
		{input{}, "{\"at\":1769860800}\n \n{}\ntext", "@1769860800 blank invalid invalid"},
		{input{keyField: "id"}, "{\"at\":1769860800,\"id\":7}\n{\"at\":1769860800}", "7@1769860800 invalid"},
		{input{keySep: ":"}, "k:{\"at\":1769860800}\nk:", "k@1769860800 invalid"},
		{input{format: "csv", keyField: "id"}, "id,at\n1,\n2\n3,2026-01-31 12:00", "invalid invalid 3@1769860800"},
		{input{format: "csv"}, "id\n1", `the header has no column "at" for the time; its columns are ["id"]`},
	} {
		c.in.timeField = "at"
		var got []string
		for lines, more := c.in.open(strings.NewReader(c.text)), true; more; {
			var r client.Record
			line, err := lines.Next()
			if err == nil {
				r, err = c.in.parseLine(line)
			}
			switch {
			case err == nil:
				got = append(got, fmt.Sprintf("%s@%d", r.Key, r.Time.Unix()))
			case errors.Is(err, errBlank):
				got = append(got, "blank")
			case isLineError(err):
				got = append(got, "invalid")
			case errors.Is(err, io.EOF):
				more = false
			default:
				got, more = append(got, err.Error()), false
			}
		}
		if strings.Join(got, " ") != c.want {
			t.Errorf("%q: got %q, want %s", c.text, got, c.want)
		}
	}
}

func TestJSONRecordsRoundTrip(t *testing.T) {
	in := &input{format: "json"}
	for _, r := range sampleRecords {
		line, err := recordJSON("", &r)
		if err != nil {
			t.Fatal(err)
		}
		got, err := in.parseLine(line)
		if err != nil {
			t.Fatalf("%s: got %v, want no error", line, err)
		}
		if got.Time.Equal(r.Time) {
			got.Time = r.Time
		}
		if !reflect.DeepEqual(got, r) {
			t.Errorf("%s is read as %+v, was %+v", line, got, r)
		}
	}
	full := client.Record{Value: []byte(strings.Repeat("\x01", storage.MaxRecordBytes)), Time: sampleRecords[0].Time}
	line, err := recordJSON("", &full)
	if err != nil {
		t.Fatal(err)
	}
	if got, err := in.open(strings.NewReader(string(line) + "\n")).Next(); err != nil || string(got) != string(line) {
		t.Error("the largest record does not fit a line")
	}
	for _, line := range []string{
		`{`, `[]`, `1`, `{"valu":{}}`, `{"value":{"text":"a"}} x`,
		`{"value":{"json":1e400}}`, `{"value":"a"}`, `{"time":"1500-01-01T00:00:00Z"}`,
	} {
		if _, err := in.parseLine([]byte(line)); err == nil || !isLineError(err) {
			t.Errorf("%s: got %v, want an error of the line", line, err)
		}
	}
	r, err := in.parseLine([]byte(` {"value":{"json":{"b":1.0,"a":2}}} `))
	if err != nil || string(r.Value) != `{"a":2,"b":1}` || r.Key != nil || r.Time.IsZero() {
		t.Errorf("got %+v, %v", r, err)
	}
}
