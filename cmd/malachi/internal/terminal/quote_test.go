package terminal

import (
	"fmt"
	"os/exec"
	"strings"
	"testing"
)

func TestQuoteArgSurvivesAShell(t *testing.T) {
	checkQuote(t, "sh", "plain", "", "two words", "it's", `a"b$HOME\`, "*", "~", "#x", "-n", "ü", "a~1.2.3")
	checkQuote(t, "bash", "new\nline\n", "\x1b1'\\ü", "\u202e$HOME", "\x9b\t")
}

func checkQuote(t *testing.T, shell string, words ...string) {
	t.Helper()
	if line := Quote(words...); Escape(line) != line {
		t.Errorf("%q has control characters", line)
	}
	script := "for w in " + Quote(words...) + `; do printf '%s\0' "$w"; done`
	out, err := exec.CommandContext(t.Context(), shell, "-c", script).Output()
	if err != nil {
		t.Fatal(err)
	}
	if got := strings.Split(strings.TrimSuffix(string(out), "\x00"), "\x00"); fmt.Sprint(got) != fmt.Sprint(words) ||
		len(got) != len(words) {
		t.Errorf("got %q, want %q", got, words)
	}
}
