// Package arch enforces the repository's rules for layers, imports, purity, conditions, feature
// levels, comments, pages and checks.
package arch

import (
	"encoding/json"
	"errors"
	"io"
	"io/fs"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

const module = "github.com/malachilog/malachi"

type pkg struct {
	ImportPath string
	Imports    []string
	Dir        string
	GoFiles    []string // without tests
}

func load(t *testing.T) []pkg {
	t.Helper()
	// Walk the tree so that the test cache tracks it. The cache does not see what go list reads.
	if err := filepath.WalkDir("../..", func(path string, d fs.DirEntry, err error) error {
		if d != nil && d.IsDir() && path != "../.." &&
			(strings.HasPrefix(d.Name(), ".") || d.Name() == "node_modules") {
			return fs.SkipDir
		}
		return err
	}); err != nil {
		t.Fatal(err)
	}
	cmd := exec.CommandContext(t.Context(), "go", "list", "-json=ImportPath,Imports,Dir,GoFiles", module+"/...")
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("go list: %v", err)
	}
	var all []pkg
	for d := json.NewDecoder(strings.NewReader(string(out))); ; {
		var p pkg
		if err := d.Decode(&p); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			t.Fatal(err)
		}
		all = append(all, p)
	}
	if len(all) < 20 {
		t.Fatalf("only %d packages: this test looks in the wrong place", len(all))
	}
	return all
}

// isWithin reports whether path is the directory dir, or is below it.
func isWithin(path, dir string) bool {
	return path == dir || strings.HasPrefix(path, dir+"/")
}

// matchesAny reports whether path matches one of the patterns. As for the go command, "dir" is one
// package, and "dir/..." also includes the packages below it.
func matchesAny(path string, patterns []string) bool {
	return slices.ContainsFunc(patterns, func(pattern string) bool {
		if dir, isTree := strings.CutSuffix(pattern, "/..."); isTree {
			return isWithin(path, dir)
		}
		return path == pattern
	})
}

// isBrokerCode reports whether a package is a service, or is in a library that services are built
// on. Helpers such as internal/jobs and internal/secretfile are not included.
func isBrokerCode(path string) bool {
	return matchesAny(path, []string{
		"services/...", "tiering/...", "internal/schema/...", "internal/core/...", "internal/codec", "storage/...",
	})
}
