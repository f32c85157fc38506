package rpc

import (
	"encoding/json"
	"strings"
	"testing"
)

func TestEventDataIsOneLineForEveryLineReader(t *testing.T) {
	const breaks = "\u0085\u2028\u2029"
	const want = "Åsa \\" + breaks + " Müller" + breaks
	escaped := escapeLineBreaks([]byte(`"` + strings.ReplaceAll(want, `\`, `\\`) + `"`))
	var got string
	if err := json.Unmarshal(escaped, &got); err != nil || got != want || strings.ContainsAny(string(escaped), breaks) {
		t.Errorf("%q is decoded as %q, want %q: %v", escaped, got, want, err)
	}
}
