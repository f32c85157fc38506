package records

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client"
)

// This also holds through a symlink, and with a byte order mark.
func TestCursorFileKeepsOtherTopics(t *testing.T) {
	dir := t.TempDir()
	file, link := filepath.Join(dir, "file"), filepath.Join(dir, "link")
	a, b := strings.Repeat("a", 30), strings.Repeat("b", 30)
	if err := os.WriteFile(file, []byte("\ufeffone "+a+"\r\n\r\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	if err := os.Symlink(file, link); err != nil {
		t.Fatal(err)
	}
	first, err := openCursorFile(link)
	if err != nil {
		t.Fatal(err)
	}
	if first.startPosition("one", client.Latest()) != client.Cursor(a) {
		t.Error("the cursor behind the mark was not found")
	}
	second, err := openCursorFile(file)
	if err != nil {
		t.Fatal(err)
	}
	if err := second.save("two", b); err != nil {
		t.Fatal(err)
	}
	if err := first.save("one", b); err != nil {
		t.Fatal(err)
	}
	if got, err := os.ReadFile(file); string(got) != "one "+b+"\ntwo "+b+"\n" {
		t.Errorf("the file holds %q, %v", got, err)
	}
}
