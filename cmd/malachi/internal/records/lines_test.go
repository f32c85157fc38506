package records

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"reflect"
	"strings"
	"testing"
	"testing/iotest"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/storage"
)

// readLines returns all lines, with "!" for a refused one.
func readLines(t *testing.T, r io.Reader, most int, raw bool) (got []string) {
	t.Helper()
	l := newLines(r, most, raw)
	for {
		line, err := l.next()
		switch {
		case errors.Is(err, io.EOF):
			return got
		case err != nil && isLineError(err):
			line = []byte("!")
		case err != nil:
			t.Fatal(err)
		}
		got = append(got, string(line))
	}
}

// The result must not depend on how reads split the input.
func TestLinesNormalizeEncodingAndLineEnds(t *testing.T) {
	long := strings.Repeat("x", 300<<10) // longer than the reader's buffer
	for in, want := range map[string][]string{
		"":                                  nil,
		"a":                                 {"a"},
		"a\n":                               {"a"},
		"a\n\nb":                            {"a", "", "b"},
		"\n":                                {""},
		"a\r\n\r\nb\r\n":                    {"a", "", "b"},
		"a\r\nb\n":                          {"a", "b"},
		"a\rb\r\n":                          {"a\rb"},
		"caf\xe9\r\n":                       {"caf\xe9"}, // text of another encoding is text
		"\x1b[31mred\r\n\tb\r\n":            {"\x1b[31mred", "\tb"},
		"\xff\x00\r\n":                      {"\xff\x00\r"}, // data, of which the carriage return may be a part
		"a\r":                               {"a\r"},
		"\ufeffa:1\n":                       {"a:1"},
		"\ufeffa\r\n\ufeffb\r\n":            {"a", "b"}, // two concatenated files
		"\ufeff":                            nil,
		"\ufeff\n":                          {""},
		"a\n\ufeff":                         {"a"},
		"\xff\xfe":                          nil,
		"\xff\xfe\n\x00":                    {""},
		"\xff\xfea\x00\n\x00b\x00\n":        {"a", "!"}, // cut off
		"\xff\xfe\x3d\xd8\n\x00b\x00":       {"!", "b"}, // half a pair
		"\xfe\xff\xde\x00\x00\n\xd8\x3d":    {"!", "!"},
		"\xff\xfe\xfd\xff":                  {"\ufffd"},
		"\xff\xfea\x00\r\x00\n\x00\xfc\x00": {"a", "ü"},
		"\xfe\xff\x00a\x00\n\xd8\x3d\xde\x00\x00\n": {"a", "\U0001F600"},
		"\xff":                  {"\xff"},
		"\xff\xfb\n":            {"\xff\xfb"},
		long + "\r\ny\n" + long: {long, "y", long},
	} {
		for name, r := range map[string]io.Reader{
			"whole": strings.NewReader(in), "half": iotest.HalfReader(strings.NewReader(in)),
			"bytes": iotest.OneByteReader(strings.NewReader(in)),
		} {
			if got := readLines(t, r, storage.MaxRecordBytes, false); !reflect.DeepEqual(got, want) {
				t.Errorf("%.40q, %s: got %.40q, want %.40q", in, name, got, want)
			}
		}
	}
	in := "\ufeffa\r\n\r\n\xff\xfe\x00"
	if got := readLines(t, strings.NewReader(in), 100, true); strings.Join(got, "\n") != in {
		t.Errorf("raw: got %q", got)
	}
}

// The error gives the encoding's name for iconv.
func TestUnsupportedEncodingsAreRefused(t *testing.T) {
	for in, want := range map[string]string{
		"a\x00b\x00\n\x00": "UTF-16LE",
		"\x00a\x00b\x00\n": "UTF-16BE",
		"\xff\xfe\x00\x00a\x00\x00\x00\n\x00\x00\x00":            "UTF-32LE",
		"\x00\x00\xfe\xff\x00\x00\x00a\x00\x00\x00\n":            "UTF-32BE",
		"a\x00\x00\x00b\x00\x00\x00\r\x00\x00\x00\n\x00\x00\x00": "UTF-32LE",
		"\x00\x00\x00a\x00\x00\x00b\x00\x00\x00\n":               "UTF-32BE",
		"\x01\x00\x00\x00\x02\x00\x00\x00\x03\x00\x00\x00\n":     "", // numbers
		"\xff\xfea\x00b\x00\n\x00":                               "",
	} {
		_, err := newLines(strings.NewReader(in), 100, false).next()
		if want == "" {
			if err != nil {
				t.Errorf("%q: %v", in, err)
			}
			continue
		}
		if err == nil || isLineError(err) || !strings.Contains(err.Error(), "iconv -f "+want+" ") {
			t.Errorf("%q: got %v, want %s", in, err, want)
		}
	}
}

func TestOverlongLineIsSkippedInBoundedMemory(t *testing.T) {
	full := strings.Repeat("x", storage.MaxRecordBytes)
	in := "a\n" + full + "\r\n" + full + full + "\nb\n" + strings.Repeat(full, 2)
	if got := readLines(t, strings.NewReader(in), storage.MaxRecordBytes, false); !reflect.DeepEqual(got,
		[]string{"a", full, "!", "b", "!"}) {
		t.Errorf("got %.10q", got)
	}
	endless := newLines(bufio.NewReader(endless{}), storage.MaxRecordBytes, false)
	if _, err := endless.next(); !errors.Is(err, storage.ErrTooLarge) || cap(endless.buf) > 4*storage.MaxRecordBytes {
		t.Errorf("got %v with a buffer of %d", err, cap(endless.buf))
	}
	broken := newLines(iotest.ErrReader(errors.New("broken")), 0, false)
	if _, err := broken.next(); err == nil || errors.Is(err, io.EOF) {
		t.Errorf("got %v", err)
	}
}

type endless struct{}

func (endless) Read(b []byte) (int, error) {
	for i := range b {
		b[i] = 'x'
	}
	return len(b), nil
}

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
			t.Errorf("%s: %v", c.line, err)
		}
		if got != c.key {
			t.Errorf("%s: key %s, want %s", c.line, got, c.key)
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
			t.Fatalf("%s: %v", line, err)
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
	if got := readLines(t, strings.NewReader(string(line)+"\n"), in.maxLineBytes(), false); got[0] != string(line) {
		t.Error("the largest record does not fit a line")
	}
	for _, line := range []string{
		`{`, `[]`, `1`, `{"valu":{}}`, `{"value":{"text":"a"}} x`,
		`{"value":{"json":1e400}}`, `{"value":"a"}`, `{"time":"1500-01-01T00:00:00Z"}`,
	} {
		if _, err := in.parseLine([]byte(line)); err == nil || !isLineError(err) {
			t.Errorf("%s: %v", line, err)
		}
	}
	r, err := in.parseLine([]byte(` {"value":{"json":{"b":1.0,"a":2}}} `))
	if err != nil || string(r.Value) != `{"a":2,"b":1}` || r.Key != nil || r.Time.IsZero() {
		t.Errorf("got %+v, %v", r, err)
	}
}
