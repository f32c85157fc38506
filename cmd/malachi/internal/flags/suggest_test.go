package flags

import (
	"testing"

	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
)

func TestNearest(t *testing.T) {
	if got, _ := Nearest("topc", []string{"top", "topic"}); got != "topic" {
		t.Errorf("topc is taken for %s", got)
	}
	words := []string{"produce", "consume", "topic", "segment", "dev", "server"}
	for in, want := range map[string]string{
		"prodcue": "produce", "topics": "topic", "SERVER": "server", "serve": "server", "consmue": "consume", "zzz": "",
		"": "", "x": "",
	} {
		if got, _ := Nearest(in, words); got != want {
			t.Errorf("%q: got %q, want %q", in, got, want)
		}
	}
	if d := editDistance("kitten", "sitting"); d != 3 {
		t.Errorf("distance %d, want 3", d)
	}
	if d := editDistance("ab", "ba"); d != 1 {
		t.Errorf("distance of a swap is %d, want 1", d)
	}
}
