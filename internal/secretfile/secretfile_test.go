package secretfile

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"syscall"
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

// The old secret is a pipe, so that both files are replaced while it is being read.
func TestPairIsNotTornByARotation(t *testing.T) {
	t.Chdir(t.TempDir())
	if err := errors.Join(os.WriteFile("name", []byte("old"), 0o600), syscall.Mkfifo("secret", 0o600)); err != nil {
		t.Fatal(err)
	}
	rotated := make(chan error, 1)
	go func() {
		pipe, opened := os.OpenFile("secret", os.O_WRONLY, 0)
		_, written := pipe.WriteString("old")
		rotated <- errors.Join(opened, written, os.WriteFile("name", []byte("new"), 0o600),
			os.Remove("secret"), os.WriteFile("secret", []byte("new"), 0o600), pipe.Close())
	}()
	name, secret, err := Pair{Source{Path: "name"}, Source{Path: "secret"}}.Read()
	if err = errors.Join(err, <-rotated); err != nil || name != "new" || secret != "new" {
		t.Errorf("got %q and %q: %v", name, secret, err)
	}
}
