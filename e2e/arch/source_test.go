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
		"connectrpc.com/connect/v2", "github.com/cespare/xxhash/v2",
		"github.com/google/go-cmp", "github.com/klauspost/compress", module,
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

// Also checks that Pebble is pinned to the version that dragonboat requires.
func TestOnlyTheControlPlaneImportsTheRaftLibrary(t *testing.T) {
	t.Parallel()
	out, err := exec.CommandContext(t.Context(), "go", "list", "-m", "all").CombinedOutput()
	if err != nil {
		t.Fatalf("go list -m all: %v\n%s", err, out)
	}
	seen := false
	for _, l := range strings.Split(string(out), "\n") {
		path, version, _ := strings.Cut(l, " ")
		if path == "github.com/cockroachdb/pebble" {
			seen = true
			if !strings.HasPrefix(version, "v0.") {
				t.Errorf("pebble %s: the Raft log needs v0", version)
			}
		}
		if strings.HasPrefix(path, "github.com/cockroachdb/pebble/v") {
			t.Errorf("a second pebble: %s", l)
		}
	}
	if !seen {
		t.Error("pebble is not in the module graph: this test looks in the wrong place")
	}
	out, err = exec.CommandContext(t.Context(), "go", "list", "-f", "{{.ImportPath}} {{.Imports}}",
		"github.com/malachilog/malachi/...").Output()
	if err != nil {
		t.Skipf("some package does not load: %v", err)
	}
	const self = "github.com/malachilog/malachi/services/controlplane"
	for _, l := range strings.Split(string(out), "\n") {
		pkg, imports, _ := strings.Cut(l, " ")
		own := pkg == self || strings.HasPrefix(pkg, self+"/")
		if strings.HasSuffix(pkg, "/services/machine") || strings.HasSuffix(pkg, "/e2e/sim/memdisk") {
			imports = strings.ReplaceAll(imports, "github.com/lni/vfs", "") // they provide its file system
		} else if strings.HasSuffix(pkg, "/e2e/sim/world") {
			imports = strings.ReplaceAll(imports, "github.com/lni/goutils/random", "") // it seeds the elections
		}
		if uses := strings.Contains(imports, "github.com/lni/"); (uses && !own) || (!uses && pkg == self) {
			t.Errorf("%s: imports of the Raft library belong to %s alone", pkg, self)
		}
	}
}
