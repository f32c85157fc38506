package textinput

import (
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/malachilog/malachi/storage"
)

// readCSV returns one entry per row: its line and its object, or "!" and its error.
func readCSV(c *CSV) (rows []string) {
	for {
		object, err := c.Next()
		switch {
		case errors.Is(err, io.EOF):
			return rows
		case err == nil:
			rows = append(rows, fmt.Sprintf("%d %s", c.Line(), object))
		case IsLineError(err):
			rows = append(rows, fmt.Sprintf("%d ! %v", c.Line(), err))
		default:
			return append(rows, fmt.Sprintf("%d !! %v", c.Line(), err))
		}
	}
}

func TestCSVRows(t *testing.T) {
	const plain = `{"a":"1","b":"2"}`
	for text, want := range map[string][]string{ // each entry is a prefix
		"":                               nil,
		"a,b\n":                          nil,
		"a,b\n1,2":                       {"2 " + plain},
		"\ufeffa;b\r\n\r\n;\r\n1;2\r\n":  {"4 " + plain},
		"\n a \t b\n1\t2\n":              {"3 " + plain},
		"sep=|\na|b\n1|2\n":              {"3 " + plain},
		"a,b,,\n1,2,,\n1,2\n1,2,,,\n":    {"2 " + plain, "3 " + plain, "4 " + plain},
		"a,b\r1,2\r":                     {"2 " + plain},
		`"a", "b"` + "\n" + `"1" ,"2"`:   {"2 " + plain},
		"\"x,y,z\";b\n1,5;007\n":         {`2 {"x,y,z":"1,5","b":"007"}`},
		"a\n\"1\r\n\r\n\"\"2\"\"\"\n5\"": {`2 {"a":"1\n\n\"2\""}`, `5 {"a":"5\""}`},
		"a,b\n,12345678901234567890\n":   {`2 {"a":"","b":"12345678901234567890"}`},

		"a,b\n1\n1,2,3\n1,2":     {"2 ! it has 1 cells", "3 ! it has 3 cells", "4 " + plain},
		"Report\na,b\n":          {"2 ! it has 2 cells, but the header has 1"},
		"Report,\na,b\n":         {"2 ! it has a value in column 2"},
		"a,b\n\"1\"x,2\n1,2":     {"2 ! cell 1 has text after", "3 " + plain},
		"a,b\nM\xfcller,2\n1,2":  {"2 ! it is not UTF-8", "3 " + plain},
		"a,b\n1,\"2\n3,4\n":      {"2 !! cell 2 has no closing quote"},
		"a,a\n1,2\n":             {`1 !! the header names the column "a" twice`},
		"a,b;c\n":                {"1 !! the header has as many ',' as ';'"},
		"a,b\r1,\"x\ny\"\r3,4\r": {`2 {"a":"1","b":"x\ny"}`, `4 {"a":"3","b":"4"}`},
		"a, b\n1, 2\n":           {"2 " + plain},
		"a,b\n1, 2\n":            {`2 {"a":"1","b":" 2"}`},
		"a\n\"" + strings.Repeat("x\n", storage.MaxLargeRecordBytes): {"2 !! cell 1 has no closing quote within"},
	} {
		got := readCSV(NewCSV(strings.NewReader(text), 0, ""))
		for i := range max(len(got), len(want)) {
			if len(got) != len(want) || !strings.HasPrefix(got[i], want[i]) {
				t.Errorf("%.40q: got %q, want %q", text, got, want)
				break
			}
		}
	}
}

func TestCSVKeyColumn(t *testing.T) {
	c := NewCSV(strings.NewReader("a|user.id\n1|007\n2|\n"), '|', "user.id")
	for _, want := range []string{"007", ""} {
		if _, err := c.Next(); err != nil || c.Key() == nil || string(c.Key()) != want {
			t.Errorf("key %q, want %q: %v", c.Key(), want, err)
		}
	}
	got := readCSV(NewCSV(strings.NewReader("a,b\n1,2\n"), 0, "id"))
	if want := `1 !! the header has no column "id" for the key; its columns are ["a" "b"]`; got[0] != want {
		t.Errorf("got %q", got)
	}
}
