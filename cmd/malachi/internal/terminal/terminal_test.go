package terminal

import (
	"errors"
	"strings"
	"testing"
	"time"
)

func TestSayEscapesEveryArgument(t *testing.T) {
	const name, shown = "a\x1b[31m\n\t\u202e\x9b", `a\u001b[31m\u000a\u0009\u202e\x9b`
	var out strings.Builder
	Say(&out, "%s\n%v %s %v %[1]s", name, errors.New(name), []byte(name), []string{name})
	if want := shown + "\n" + shown + " " + shown + " [" + shown + "] " + shown + "\n"; out.String() != want {
		t.Errorf("got %q, want %q", out.String(), want)
	}
}

func TestSayKeepsVerbsAndLines(t *testing.T) {
	var out strings.Builder
	Say(&out, "%3d %.2q %v %s", 7, "äbc", time.Second, Lines("a\n\x1bb"))
	if want := "  7 \"äb\" 1s a\n\\u001bb\n"; out.String() != want {
		t.Errorf("got %q, want %q", out.String(), want)
	}
}
