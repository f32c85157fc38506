// Package clients runs the quick starts in docs/clients.md verbatim.
package clients

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client/clienttest"
)

const root = "../.."

// TestQuickStarts needs python3, node, npm and grpcurl. `make quickstarts` fetches missing tools.
func TestQuickStarts(t *testing.T) {
	if os.Getenv("QUICKSTARTS") == "" {
		t.Skip("make quickstarts runs it")
	}
	address := strings.TrimPrefix(clienttest.Start(t).URL(), "http://")
	for language, want := range map[string]string{
		"Python": "u1 12.5", "TypeScript": "u1 paid", "grpcurl": `"text": "hello"`,
	} {
		t.Run(language, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			secondRun := map[string]string{"Python": "python3 orders.py", "TypeScript": "npx tsx orders.ts"}[language]
			cmd := exec.CommandContext(t.Context(), "sh", "-c", quickStart(t, dir, language, address)+secondRun)
			cmd.Dir = dir
			if out, err := cmd.CombinedOutput(); err != nil || !strings.Contains(string(out), want) {
				t.Errorf("%v:\n%s", err, out)
			}
		})
	}
}

// quickStart writes the programs in a section of docs/clients.md to a directory and returns the
// section's commands.
func quickStart(t *testing.T, dir, section, address string) string {
	t.Helper()
	page, err := os.ReadFile(filepath.Join(root, "docs/clients.md"))
	if err != nil {
		t.Fatal(err)
	}
	if err := os.CopyFS(filepath.Join(dir, "gen"), os.DirFS(filepath.Join(root, "gen/ts"))); err != nil {
		t.Fatal(err)
	}
	_, text, found := strings.Cut(strings.ReplaceAll(string(page), "127.0.0.1:4040", address), "\n## "+section+"\n")
	if !found {
		t.Fatalf("docs/clients.md has no section %s", section)
	}
	text, _, _ = strings.Cut(text, "\n## ")
	script := "set -e\n"
	program := map[string]string{"Python": "orders.py", "TypeScript": "orders.ts", "Web page": "page.ts"}[section]
	for _, block := range regexp.MustCompile("(?s)```(\\w+)\n(.*?)```").FindAllStringSubmatch(text, -1) {
		switch block[1] {
		case "sh":
			script += block[2]
		default:
			write(t, filepath.Join(dir, program), block[2])
		}
	}
	if section == "Python" {
		script += "python3 orders.py\n"
	}
	return script
}

func write(t *testing.T, path, text string) {
	t.Helper()
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}
