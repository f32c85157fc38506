package terminal

import (
	"fmt"
	"os/exec"
	"strings"
	"testing"
)

func TestQuoteArgSurvivesAShell(t *testing.T) {
	words := []string{"plain", "", "two words", "it's", `a"b$HOME\`, "*", "~", "new\nline", "#x", "-n", "ü", "a~1.2.3"}
	script := "for w in " + Quote(words...) + `; do printf '%s\0' "$w"; done`
	out, err := exec.CommandContext(t.Context(), "sh", "-c", script).Output()
	if err != nil {
		t.Fatal(err)
	}
	if got := strings.Split(strings.TrimSuffix(string(out), "\x00"), "\x00"); fmt.Sprint(got) != fmt.Sprint(words) ||
		len(got) != len(words) {
		t.Errorf("got %q, want %q", got, words)
	}
}
