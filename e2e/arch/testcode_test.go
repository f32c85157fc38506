package arch

import (
	"os/exec"
	"slices"
	"strings"
	"testing"
)

// listImports returns a list field of `go list`, such as Imports, for each package that the
// arguments select.
func listImports(t *testing.T, field string, args ...string) map[string][]string {
	t.Helper()
	format := `{{.ImportPath}} {{join .` + field + ` " "}}`
	cmd := exec.CommandContext(t.Context(), "go", append([]string{"list", "-f", format}, args...)...)
	cmd.Dir = "../.."
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("go list %v: %v", args, err)
	}
	imports := map[string][]string{}
	for line := range strings.Lines(string(out)) {
		words := strings.Fields(line)
		imports[words[0]] = words[1:]
	}
	return imports
}

// The Raft library and its file system import the package, so only this module is checked.
func TestShippedCodeDoesNotImportTesting(t *testing.T) {
	load(t) // makes the cached result depend on the sources
	for name, imports := range listImports(t, "Imports", "-deps", "./cmd/malachi") {
		if strings.HasPrefix(name, module) && slices.Contains(imports, "testing") {
			t.Errorf("%s is part of the binary, and imports testing: want its tests to pass what differs", name)
		}
	}
}

func TestTestsCannotReachCloudMetadata(t *testing.T) {
	load(t) // makes the cached result depend on the sources
	const guard = module + "/internal/testutil/testenv"
	needsGuard := []string{
		"internal/process", "tiering/objectstore/azurestore", "tiering/objectstore/gcsstore",
		"tiering/objectstore/s3store",
	}
	for name, linked := range listImports(t, "Deps", "-test", "./...") {
		if !strings.HasSuffix(name, ".test") || slices.Contains(linked, guard) {
			continue
		}
		for _, path := range needsGuard {
			if slices.Contains(linked, module+"/"+path) {
				t.Errorf("%s uses %s: want a blank import of %s in one of its tests", name, path, guard)
			}
		}
	}
}
