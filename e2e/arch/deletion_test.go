package arch

import (
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"
)

func TestDeletionPageNamesExistingTests(t *testing.T) {
	t.Parallel()
	page, err := os.ReadFile("../../docs/reference/deletion-paths.md")
	if err != nil {
		t.Fatal(err)
	}
	declared, err := exec.CommandContext(t.Context(), "git", "grep", "-ho", `^func Test\w*(`, "--", ":/*_test.go").
		Output()
	if err != nil {
		t.Skip("not a git checkout:", err)
	}
	names := regexp.MustCompile("`(Test\\w+)`").FindAllSubmatch(page, -1)
	if len(names) == 0 {
		t.Fatal("the page names no test")
	}
	for _, name := range names {
		if !strings.Contains(string(declared), "func "+string(name[1])+"(") {
			t.Errorf("there is no test %s", name[1])
		}
	}
}
