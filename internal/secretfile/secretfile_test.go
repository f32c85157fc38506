package secretfile

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestFileMustHoldOneLine(t *testing.T) {
	s := Source{Setting: "KEY_FILE", Path: filepath.Join(t.TempDir(), "key"), Value: "overridden"}
	for content, want := range map[string]string{
		"a b": "a b", "new\n": "new", "\ufeffwindows \r\n": "windows",
		"": "", "\n": "", "SECRET\nSECRET": "", "\xff\xfeS\x00": "", strings.Repeat("SECRET", maxBytes): "",
	} {
		if err := os.WriteFile(s.Path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		got, err := s.Read()
		if got != want || (err != nil) != (want == "") || (err != nil && strings.Contains(err.Error(), "SECRET")) {
			t.Errorf("%.20q: got %.20q, %v", content, got, err)
		}
	}
}

func TestSecretInPlaceOfAPathIsNotQuoted(t *testing.T) {
	t.Setenv("KEY_FILE", "SECRET")
	_, err := FromEnv("KEY").Read()
	if err == nil || strings.Contains(err.Error(), "SECRET") || !strings.Contains(err.Error(), "KEY_FILE") {
		t.Error(err)
	}
}
