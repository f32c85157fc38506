package arch

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

func TestManualLinksResolve(t *testing.T) {
	t.Parallel()
	var pages []string
	for _, pattern := range []string{"../../*.md", "../../docs/*.md", "../../docs/*/*.md"} {
		matches, err := filepath.Glob(pattern)
		if err != nil || len(matches) == 0 {
			t.Fatalf("no pages match %s: %v", pattern, err)
		}
		pages = append(pages, matches...)
	}
	relativeLink := regexp.MustCompile(`\]\(([^():\s]+)\)`)
	for _, page := range pages {
		text, err := os.ReadFile(page)
		if err != nil {
			t.Fatal(err)
		}
		for _, link := range relativeLink.FindAllStringSubmatch(string(text), -1) {
			file, anchor, _ := strings.Cut(link[1], "#")
			target := page
			if file != "" {
				target = filepath.Join(filepath.Dir(page), file)
			}
			if _, err := os.Stat(target); err != nil || (anchor != "" && !hasHeading(t, target, anchor)) {
				t.Errorf("%s has a broken link to %s", page, link[1])
			}
		}
	}
}

// hasHeading reports whether a Markdown page has a heading with this anchor.
func hasHeading(t *testing.T, page, anchor string) bool {
	t.Helper()
	text, err := os.ReadFile(page)
	if err != nil {
		t.Fatal(err)
	}
	punctuation := regexp.MustCompile(`^#+ |[^\w -]`)
	for line := range strings.Lines(strings.ToLower(string(text))) {
		if line[0] == '#' && strings.ReplaceAll(punctuation.ReplaceAllString(line, ""), " ", "-") == anchor {
			return true
		}
	}
	return false
}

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
