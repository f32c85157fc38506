package consent

import (
	"errors"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/storage"
)

func TestRefusalNamesEveryRiskThatIsNotAccepted(t *testing.T) {
	needs := []Need{{OlderValues, "values get older"}, {MovedKeys, "keys move"}, {MovedKeys, "more keys move"}}
	for _, c := range []struct{ accept, missing []string }{
		{nil, []string{MovedKeys, OlderValues}},
		{[]string{MovedKeys}, []string{OlderValues}},
		{[]string{UnreadErasures}, []string{MovedKeys, OlderValues}},
		{[]string{OlderValues, MovedKeys}, nil},
		{[]string{All}, nil},
	} {
		err := Check(c.accept, needs...)
		var missing []string
		if refusal, ok := errors.AsType[*Refusal](err); ok {
			missing = refusal.Words()
		}
		if !slices.Equal(missing, c.missing) || (err == nil) != (c.missing == nil) {
			t.Fatalf("accepting %q gives %v, want a refusal for %q", c.accept, err, c.missing)
		}
		for _, n := range needs {
			if slices.Contains(c.missing, n.Word) && !strings.Contains(err.Error(), n.Loss) {
				t.Errorf("the refusal is %q, want it to say %q", err, n.Loss)
			}
		}
	}
}

func TestUnknownWordIsRefusedEvenWithoutARisk(t *testing.T) {
	for _, word := range []string{"move-keys", "", "ALL", "moved-keys,all"} {
		if err := Check([]string{All, word}); !errors.Is(err, storage.ErrInvalid) {
			t.Errorf("accepting %q gives %v, want %v", word, err, storage.ErrInvalid)
		}
	}
}

func TestManualDescribesEveryWord(t *testing.T) {
	page, err := os.ReadFile("../../../docs/reference/consent.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, word := range Words() {
		if row := "| `" + word + "` |"; !strings.Contains(string(page), row) {
			t.Errorf("the page has no row %s", row)
		}
	}
}
