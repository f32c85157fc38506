package users

import (
	"strings"
	"testing"

	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/e2e/inv"
)

func TestPasswordFilesAreReadAsPeopleSaveThem(t *testing.T) {
	inv.Covers(t, "INV-O6")
	for saved, want := range map[string]string{
		"pä": "pä", "pä\n": "pä", "pä\r\n\r\n": "pä", "\ufeffpä\r\n": "pä", " p ä \n": " p ä ",
		"\xff\xfep\x00\xe4\x00\r\x00\n\x00": "pä", // from Windows PowerShell
		// These are refused.
		"": "", "\n": "", "user\npä\n": "", "p\xe4": "", "p\x00": "", "mlk_pä": "", strings.Repeat("p", 1<<20): "",
	} {
		got, err := readPassword(t.Context(), terminal.Streams{In: strings.NewReader(saved)}, "-")
		if (err != nil) != (want == "") || (err == nil && got != want) ||
			(err != nil && strings.Contains(err.Error(), "pä")) {
			t.Errorf("%.20q: got %.20q, %v", saved, got, err)
		}
	}
}
