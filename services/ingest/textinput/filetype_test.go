package textinput

import (
	"fmt"
	"io"
	"strings"
	"testing"
	"testing/iotest"
)

func TestBinaryFilesAreNamed(t *testing.T) {
	tar := "app.log" + strings.Repeat("\x00", 250) + "ustar\x0000"
	for text, name := range map[string]string{
		"BZh91AY&SY\xc1\n": "bzip2", "\xfd7zXZ\x00\x00\n": "xz", "\x28\xb5\x2f\xfd\n": "zstd", "PK\x03\x04\n": "zip",
		tar: "tar", "PAR1\x15\x04": "Parquet", "\x89PNG\r\n\x1a\n": "PNG", "%PDF-1.7\n": "PDF",
		"BZh9 is a code\n": "", "PK,name\n": "", "PAR1 caf\xe9\n": "", "%PDF-1.7 is required\n": "",
	} {
		_, streamed := NewLines(iotest.OneByteReader(strings.NewReader(text)), 1000, false).Next()
		_, _, whole := Normalize([]byte(text))
		for _, err := range []error{streamed, whole} {
			if (err == nil) != (name == "") || !strings.Contains(fmt.Sprint(err), name) {
				t.Errorf("%.20q: got %v, want an error that names %q, unless that is empty", text, err, name)
			}
		}
		if _, err := NewLines(strings.NewReader(text), 1000, true).Next(); err != nil {
			t.Errorf("%.20q as raw input: %v", text, err)
		}
	}
}

func TestJSONDocumentsAreRecognized(t *testing.T) {
	long := `{"a":"` + strings.Repeat("x", lineBuffer) + `"}`
	for text, want := range map[string]bool{
		"[\n  {\n    \"a\": 1\n  }\n]\n": true, "\ufeff[{\"a\":1},\r\n{}]": true, "{\n\"a\": 1}": true,
		"[1]\n[2]\n": false, "[INFO] a\n[INFO] b\n": false, "[\nstarted\n": false, "{\"a\":\n{}\n": false, "[\n": false,

		"{\"a\": 1,\n \"b\": 2}":    true,
		"{\"Records\": [\n{}\n]}\n": true,
		"{\"a\":\r1}":               true,
		"[" + long + ",\n{}]":       true,
		"[\n  {a: 1},\n  {}\n]":     true,
		"[{\"a\" 1},\n{},\n{}]":     true,

		"[\ntest\n":               false,
		"{\"a\":\"cut\n{}\n{}\n":  false,
		"{\"a\":[\n{}\n{}\n":      false,
		"{},\n{},\n":              false,
		"{main} a,\n{main} b,\n":  false,
		long + "\n" + long + "\n": false,
	} {
		for _, r := range []io.Reader{strings.NewReader(text), iotest.OneByteReader(strings.NewReader(text))} {
			l := NewLines(r, 2*lineBuffer, false)
			if _, err := l.Next(); err != nil || (l.Warning() != nil) != want {
				t.Errorf("%.40q: %v, warning %v", text, err, l.Warning())
			}
		}
	}
}

type forbiddenReader struct{ t *testing.T }

func (r forbiddenReader) Read([]byte) (int, error) {
	r.t.Error("the reader waits for more input")
	return 0, io.EOF
}

func TestAnOrdinaryFirstLineIsReturnedAtOnce(t *testing.T) {
	for _, want := range []string{"", "a", `{"a":1}`, "[1]", "[INFO] a"} {
		l := NewLines(io.MultiReader(strings.NewReader(want+"\n"), forbiddenReader{t}), 100, false)
		if line, err := l.Next(); err != nil || string(line) != want {
			t.Errorf("got %q, %v, want %q", line, err, want)
		}
	}
}

func TestCSVRefusesWhatItCouldMisread(t *testing.T) {
	const piped, heroes = "id|name\n1|a\n", "id\ttitle\n1\t\"Heroes\n2\tLow\"\n"
	for _, c := range []struct {
		text             string
		separator        byte
		quoted, unquoted bool
		rows             int
		end              string
	}{
		{text: piped, end: "--separator"},
		{text: piped, separator: ',', rows: 1, end: "EOF"},
		{text: heroes, end: "--quote none"},
		{text: heroes, quoted: true, rows: 1, end: "EOF"},
		{text: heroes, unquoted: true, rows: 2, end: "EOF"},
	} {
		csv, rows := NewCSV(strings.NewReader(c.text), c.separator, ""), 0
		csv.Quoted, csv.Unquoted = c.quoted, c.unquoted
		_, err := csv.Next()
		for ; err == nil; _, err = csv.Next() {
			rows++
		}
		if rows != c.rows || !strings.Contains(err.Error(), c.end) || IsLineError(err) {
			t.Errorf("%+v: got %d rows and %v", c, rows, err)
		}
	}
}
