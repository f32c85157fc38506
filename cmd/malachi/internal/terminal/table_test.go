package terminal

import (
	"encoding/json"
	"testing"
)

func TestVisibleEscapesControlCharacters(t *testing.T) {
	for in, want := range map[string]string{
		"plain\täöü\n":          "plain\täöü\n",
		"\x1b[2J\a\r\x7f":       `\u001b[2J\u0007\u000d\u007f`,
		"\u009b2J\u0085":        `\u009b2J\u0085`,
		"\x9b2J":                `\x9b2J`,
		"a\u202eb\u2066c\u200f": `a\u202eb\u2066c\u200f`,
		"\u2028":                `\u2028`,
	} {
		if got := string(Visible([]byte(in))); got != want {
			t.Errorf("%q: got %q, want %q", in, got, want)
		}
	}
	in := "\u009b\u202e\x7fü"
	text, err := json.Marshal(in)
	if err != nil {
		t.Fatal(err)
	}
	var back string
	if err := json.Unmarshal(Visible(text), &back); err != nil || back != in {
		t.Errorf("%s is read as %q, %v", Visible(text), back, err)
	}
	if got := Cell("a\u009b\u202e\x1b\nb"); got != "a????b" {
		t.Errorf("a cell shows %q", got)
	}
}
