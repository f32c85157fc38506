package textinput

import (
	"bufio"
	"errors"
	"io"
	"reflect"
	"slices"
	"strings"
	"testing"
	"testing/iotest"

	"github.com/malachilog/malachi/storage"
)

// readLines returns all lines, with "!" for a refused one.
func readLines(t *testing.T, r io.Reader, most int, raw bool) (got []string) {
	t.Helper()
	l := NewLines(r, most, raw)
	for {
		line, err := l.Next()
		switch {
		case errors.Is(err, io.EOF):
			return got
		case err != nil && IsLineError(err):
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
		"":                               nil,
		"a":                              {"a"},
		"a\n":                            {"a"},
		"a\n\nb":                         {"a", "", "b"},
		"\n":                             {""},
		"a\r\n\r\nb\r\n":                 {"a", "", "b"},
		"a\r\nb\n":                       {"a", "b"},
		"a\rb\r\n":                       {"a\rb"},
		"caf\xe9\r\n":                    {"caf\xe9"}, // text of another encoding is text
		"\x1b[31mred\r\n\tb\r\n":         {"\x1b[31mred", "\tb"},
		"\xff\x00\r\n":                   {"\xff\x00\r"}, // data, of which the carriage return may be a part
		"a\r":                            {"a\r"},
		"\ufeffa:1\n":                    {"a:1"},
		"\ufeffa\r\n\ufeffb\r\n":         {"a", "b"}, // two concatenated files
		"\ufeff":                         nil,
		"\ufeff\n":                       {""},
		"a\n\ufeff":                      {"a"},
		"\xff\xfe":                       nil,
		"\xff\xfe\n\x00":                 {""},
		"\xff\xfea\x00\n\x00b\x00\n":     {"a", "!"}, // cut off
		"\xff\xfe\x3d\xd8\n\x00b\x00":    {"!", "b"}, // half a pair
		"\xfe\xff\xde\x00\x00\n\xd8\x3d": {"!", "!"},
		"\xff\xfe\x00\x00a\x00\x00\x00\n\x00\x00\x00":                 {"a"},
		"\x00\x00\xfe\xff\x00\x00\x00a\x00\x00\x00\n\x7f\x00\x00\x00": {"a", "!"},
		"\xff\xfe\xfd\xff":                          {"\ufffd"},
		"\xff\xfea\x00\r\x00\n\x00\xfc\x00":         {"a", "ü"},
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
		"a\x00b\x00\n\x00":                                       "UTF-16LE",
		"\x00a\x00b\x00\n":                                       "UTF-16BE",
		"\x1f\x04@\x048\x04\n\x00":                               "UTF-16LE", // Cyrillic
		"N\n\x6d\x77\x89\x7f\x00\n":                              "UTF-16BE", // Chinese, with an LF byte in a character
		"\x00\x00\x00\x00after a truncation\n":                   "",
		"terminated.\x00\nterminated\x00\n":                      "",
		"a log line\n\x01\x02\xff\x00\n":                         "",
		"caf\xe9 au lait\n\x00rest\n":                            "",
		"caf\xe9s\x00\nbar\x00\n":                                "",
		"\xcc\xe8\xf0!\n\x00\xe4\xe0\n":                          "", // Windows-1251
		"\n\x00h\x00i\x00\n\x00":                                 "UTF-16LE",
		"a\x00\n\x00h\x00i\x00\n\x00":                            "UTF-16LE",
		"\n\x00\x1f\x04@\x048\x04\n\x00":                         "UTF-16LE",
		"sleep\x001\x002\x00\n":                                  "",
		"a\x00\x00\x00b\x00\x00\x00\r\x00\x00\x00\n\x00\x00\x00": "UTF-32LE",
		"\x00\x00\x00a\x00\x00\x00b\x00\x00\x00\n":               "UTF-32BE",
		"\x01\x00\x00\x00\x02\x00\x00\x00\x03\x00\x00\x00\n":     "", // numbers
		"\xff\xfea\x00b\x00\n\x00":                               "",
	} {
		_, err := NewLines(strings.NewReader(in), 100, false).Next()
		if want == "" {
			if err != nil {
				t.Errorf("%q: got %v, want no error", in, err)
			}
			continue
		}
		if err == nil || IsLineError(err) || !strings.Contains(err.Error(), "iconv -f "+want+" ") {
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
	endless := NewLines(bufio.NewReader(endless{}), storage.MaxRecordBytes, false)
	if _, err := endless.Next(); !errors.Is(err, storage.ErrTooLarge) || cap(endless.buf) > 4*storage.MaxRecordBytes {
		t.Errorf("got %v with a buffer of %d", err, cap(endless.buf))
	}
	broken := NewLines(iotest.ErrReader(errors.New("broken")), 0, false)
	if _, err := broken.Next(); err == nil || errors.Is(err, io.EOF) {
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

func TestCarriageReturnsEndLines(t *testing.T) {
	for text, want := range map[string][]string{
		"a\rb\r\rc\r":              {"a", "b", "", "c"},
		"\xff\xfea\x00\r\x00b\x00": {"a", "b"},
		"1%\r2%\nb":                {"1%\r2%", "b"},
		"\x01\rb":                  {"\x01\rb"},
		strings.Repeat("ab\r", lineBuffer) + "\nab\n": slices.Repeat([]string{"ab"}, lineBuffer+1),
	} {
		var got []string
		l := NewLines(strings.NewReader(text), 100, false)
		line, err := l.Next()
		for ; err == nil; line, err = l.Next() {
			got = append(got, string(line))
		}
		if !errors.Is(err, io.EOF) || !slices.Equal(got, want) {
			t.Errorf("%.20q: %d lines, %v", text, len(got), err)
		}
	}
}

func TestGzipIsRefused(t *testing.T) {
	if _, err := NewLines(strings.NewReader("\x1f\x8b\x08\x00\n"), 100, false).Next(); err == nil ||
		!strings.Contains(err.Error(), "zcat") {
		t.Error(err)
	}
}

// Normalize works in place, and must agree with the streaming reader.
func FuzzNormalizeAgreesWithLines(f *testing.F) {
	for _, seed := range []string{
		"a\r\nb\r\n", "a\rb\rc", "\ufeffa\n\ufeffb\r\n\r\nc\r", "a\x00\x01\r\n", "a\x00b\x00c\x00\n\x00", "\ufeff",
		"\xff\xfea\x00\r\x00\n\x00", "\x1f\x8b\x08\r\n", "\x01\r\x02\r\x03",
	} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		var want strings.Builder
		l := NewLines(strings.NewReader(text), 2*len(text), false)
		line, wantErr := l.Next()
		for ; wantErr == nil; line, wantErr = l.Next() {
			want.WriteString(string(line) + "\n")
		}
		got, _, err := Normalize([]byte(text))
		if (err == nil) != errors.Is(wantErr, io.EOF) ||
			(err == nil && strings.TrimRight(string(got), "\n") != strings.TrimRight(want.String(), "\n")) {
			t.Errorf("%q: got %q, %v; want %q, %v", text, got, err, want.String(), wantErr)
		}
	})
}
