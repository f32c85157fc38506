package arch

import (
	"go/ast"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// pure lists the packages that do no I/O, read no clock and no randomness, and take no locks. Their
// results depend only on their arguments, so a simulation can repeat them exactly.
var pure = []string{
	"internal/core/...",

	// These stay next to the code that runs them.
	"storage", "storage/batch/...", "storage/compaction", "storage/keyindex", "storage/producers",
	"storage/replication/...", "storage/timeindex",
	"internal/schema", "internal/schema/registry",
	"tiering", "tiering/page", "tiering/policy/...", "tiering/watermark",
	"services/controlplane/metadata", "services/controlplane/root", "services/controlplane/split",
	"services/controlplane/voters", "services/cluster/decommission/succession", "services/broker/departure",
	"services/cluster/decommission/scalein",
}

// impureImports lists the packages that a pure package must not import.
var impureImports = []string{"os/...", "syscall", "net", "net/http/...", "math/rand/...", "crypto/rand"}

// pureNames lists the only names that a pure package may use from these packages.
var pureNames = map[string][]string{
	"time":    {"Time", "Duration", "Millisecond", "Second", "Minute", "Hour", "ParseDuration"},
	"sync":    {"Pool"},    // to reuse buffers and codecs
	"context": {"Context"}, // to pass it on to a collaborator
}

// findImpurities returns the imports and the names in a file that a pure package must not use.
func findImpurities(file *ast.File) (found []string) {
	for _, spec := range file.Imports {
		imported := strings.Trim(spec.Path.Value, `"`)
		hidesNames := spec.Name != nil && spec.Name.Name == "." && pureNames[imported] != nil
		if matchesAny(imported, impureImports) || hidesNames {
			found = append(found, imported)
		}
	}
	imports := mapImports(file)
	for node := range ast.Preorder(file) {
		imported, name := resolveSelector(imports, node)
		if allowed, isRestricted := pureNames[imported]; isRestricted && !slices.Contains(allowed, name) {
			found = append(found, imported+"."+name)
		}
	}
	slices.Sort(found)
	return slices.Compact(found)
}

func TestPurePackagesUseNoIOClockOrRandomness(t *testing.T) {
	for _, pattern := range pure {
		if _, err := os.Stat("../../" + strings.TrimSuffix(pattern, "/...")); err != nil {
			t.Error(err)
		}
	}
	for _, p := range load(t) {
		dir := strings.TrimPrefix(p.ImportPath, module+"/")
		if !matchesAny(dir, pure) {
			continue
		}
		for _, name := range p.GoFiles {
			if found := findImpurities(parseSource(t, filepath.Join(p.Dir, name), nil)); len(found) > 0 {
				t.Errorf("%s/%s must be pure, and uses %v", dir, name, found)
			}
		}
	}
}

func TestPurityCheckReportsEachViolation(t *testing.T) {
	const source = `package p
import ("context"; "math/rand/v2"; "net/url"; "os"; "sync"; clock "time")
var allowed = []any{clock.Second, sync.Pool{}, context.Context(nil), url.PathEscape}
var forbidden = []any{clock.Now, sync.Mutex{}, context.WithTimeout, rand.Int, os.Open}`
	want := []string{"context.WithTimeout", "math/rand/v2", "os", "sync.Mutex", "time.Now"}
	if got := findImpurities(parseSource(t, "p.go", source)); !slices.Equal(got, want) {
		t.Errorf("found %v, want %v", got, want)
	}
	if got := findImpurities(parseSource(t, "p.go", `package p; import . "time"`)); len(got) == 0 {
		t.Error("a dot import of time goes unnoticed")
	}
}
