package arch

import (
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"os/exec"
	"path"
	"slices"
	"strings"
	"testing"
)

// raftTree is the only directory that may depend on dragonboat. See docs/internals/decisions.md.
const raftTree = "services/controlplane/raft"

// raftLibraries are the path prefixes of dragonboat, of its companion modules and of its log store.
var raftLibraries = []string{"github.com/lni/", "github.com/cockroachdb/pebble"}

// raftCompanions lists, by directory, the companion package that may be used outside raftTree.
var raftCompanions = map[string]string{
	"services/host/machine": "github.com/lni/vfs",            // to supply the library's file system
	"e2e/sim/memdisk":       "github.com/lni/vfs",            // the same, in memory
	"e2e/sim/world":         "github.com/lni/goutils/random", // to seed the elections
}

// findRaftUses returns the packages of raftLibraries that a file imports, and the names in them
// that it reaches with go:linkname, which needs no import.
func findRaftUses(t *testing.T, name, source string) []string {
	t.Helper()
	file, err := parser.ParseFile(token.NewFileSet(), name, source, parser.ImportsOnly)
	if err != nil {
		t.Fatal(err)
	}
	var used []string
	for _, spec := range file.Imports {
		used = append(used, strings.Trim(spec.Path.Value, `"`))
	}
	for line := range strings.Lines(source) {
		if names, isLink := strings.CutPrefix(line, "//go:linkname "); isLink {
			used = append(used, strings.Fields(names)...)
		}
	}
	return slices.DeleteFunc(used, func(target string) bool {
		return !slices.ContainsFunc(raftLibraries, func(prefix string) bool {
			return strings.HasPrefix(target, prefix)
		})
	})
}

// mayUseRaft reports whether the files in a directory may have a use that findRaftUses has found.
func mayUseRaft(dir, use string) bool {
	return isWithin(dir, raftTree) || use == raftCompanions[dir]
}

// The test reads the files itself, so that it also covers tests, other platforms and other modules.
func TestOneDirectoryDependsOnTheRaftLibrary(t *testing.T) {
	t.Parallel()
	repository, seen := os.DirFS("../.."), false
	err := fs.WalkDir(repository, ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		isHidden := name != "." && strings.HasPrefix(entry.Name(), ".")
		if entry.IsDir() && (isHidden || entry.Name() == "node_modules" || entry.Name() == "testdata") {
			return fs.SkipDir
		}
		if path.Ext(name) != ".go" {
			return nil
		}
		source, err := fs.ReadFile(repository, name)
		if err != nil {
			return err
		}
		for _, use := range findRaftUses(t, name, string(source)) {
			seen = true
			if !mayUseRaft(path.Dir(name), use) {
				t.Errorf("%s uses %s, which belongs to %s", name, use, raftTree)
			}
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	if !seen {
		t.Error("no file uses the Raft library: this test looks in the wrong place")
	}
}

func TestRaftCheckFindsImportsAndLinknames(t *testing.T) {
	const (
		imported = "github.com/lni/dragonboat/v4/statemachine"
		linked   = "github.com/lni/dragonboat/v4/internal/vfs.DefaultFS"
		source   = "package p\nimport (\"os\"; sm \"" + imported + "\")\n//go:linkname files " + linked + "\n"
	)
	if got, want := findRaftUses(t, "p.go", source), []string{imported, linked}; !slices.Equal(got, want) {
		t.Errorf("found %v, want %v", got, want)
	}
	for _, dir := range []string{"services/controlplane", raftTree + "transport", "services/host/machine"} {
		if mayUseRaft(dir, imported) {
			t.Errorf("%s may import %s", dir, imported)
		}
	}
}

func TestPebbleHasTheVersionThatTheRaftLibraryNeeds(t *testing.T) {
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
}
