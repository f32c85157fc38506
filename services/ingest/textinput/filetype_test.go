package textinput

import (
	"errors"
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
				t.Errorf("%.20q: %v", text, err)
			}
		}
		if _, err := NewLines(strings.NewReader(text), 1000, true).Next(); err != nil {
			t.Errorf("%.20q as raw input: %v", text, err)
		}
	}
}

func TestJSONDocumentsAreRecognized(t *testing.T) {
	for text, want := range map[string]bool{
		"[\n  {\n    \"a\": 1\n  }\n]\n": true, "\ufeff[{\"a\":1},\r\n{}]": true, "{\n\"a\": 1}": true,
		"[1]\n[2]\n": false, "[INFO] a\n[INFO] b\n": false, "[\nstarted\n": false, "{\"a\":\n{}\n": false, "[\n": false,
	} {
		l := NewLines(iotest.OneByteReader(strings.NewReader(text)), 1000, false)
		if _, err := l.Next(); err != nil || (l.Warning() != nil) != want {
			t.Errorf("%q: %v, warning %v", text, err, l.Warning())
		}
	}
}

func TestCSVWarnsOfMisreading(t *testing.T) {
	const heroes = "id\ttitle\n1\t\"Heroes\n2\tLow\"\n"
	for _, c := range []struct {
		text     string
		unquoted bool
		rows     int
		warning  string
	}{
		{"id|name\n1|a\n", false, 1, "--separator"},
		{heroes, false, 1, "--quote none"},
		{heroes, true, 2, "<nil>"},
	} {
		csv, rows := NewCSV(strings.NewReader(c.text), 0, ""), 0
		csv.Unquoted = c.unquoted
		_, err := csv.Next()
		for ; err == nil; _, err = csv.Next() {
			rows++
		}
		if !errors.Is(err, io.EOF) || rows != c.rows || !strings.Contains(fmt.Sprint(csv.Warning()), c.warning) {
			t.Errorf("%q: %d rows, %v, warning %v", c.text, rows, err, csv.Warning())
		}
	}
}
