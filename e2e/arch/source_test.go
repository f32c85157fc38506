package arch

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"unicode/utf8"
)

// TestSDKDoesNotPullInTheBroker follows imports as `go mod tidy` does for a program that imports
// the SDK: it includes the tests of every imported package.
func TestSDKDoesNotPullInTheBroker(t *testing.T) {
	list := func(args ...string) []string {
		out, err := exec.CommandContext(t.Context(), "go", append([]string{"list", "-deps"}, args...)...).Output()
		if err != nil {
			t.Fatal(err)
		}
		return slices.Compact(slices.Sorted(strings.FieldsSeq(string(out))))
	}
	own := list("-f", "{{if and .Module .Module.Main}}{{.ImportPath}}{{end}}", module+"/client")
	got := list(append([]string{"-test", "-f", "{{with .Module}}{{.Path}}{{end}}"}, own...)...)
	want := []string{
		"connectrpc.com/connect/v2", "github.com/cespare/xxhash/v2", "github.com/coder/websocket",
		"github.com/google/go-cmp", "github.com/klauspost/compress", module, "github.com/pierrec/lz4/v4",
		"go.uber.org/goleak", "golang.org/x/sync", "google.golang.org/protobuf", "pgregory.net/rapid",
	}
	if !slices.Equal(got, want) {
		t.Errorf("SDK users download %v, want %v; tests that need a broker belong in e2e/sdk", got, want)
	}
}

// TestCommentsFitIn100Columns checks what the formatter does not. Indented examples are exempt.
func TestCommentsFitIn100Columns(t *testing.T) {
	for _, p := range load(t) {
		dir := strings.TrimPrefix(p.ImportPath, module+"/")
		if strings.HasPrefix(dir, "gen/") {
			continue
		}
		files, _ := filepath.Glob(filepath.Join("../..", dir, "*.go"))
		for _, file := range files {
			source, err := os.ReadFile(file)
			if err != nil {
				t.Fatal(err)
			}
			for i, line := range strings.Split(string(source), "\n") {
				width := utf8.RuneCountInString(line) + 3*strings.Count(line, "\t")
				if width > 100 && strings.HasPrefix(strings.TrimSpace(line), "// ") {
					t.Errorf("%s:%d: the comment is %d columns wide", file, i+1, width)
				}
			}
		}
	}
}
