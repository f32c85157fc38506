package arch

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// findCycle returns an import cycle that can be reached from the last module of path, or nil.
func findCycle(imports map[string][]string, path []string) []string {
	last := path[len(path)-1]
	for _, next := range imports[last] {
		if slices.Contains(path, next) {
			return append(path, next)
		}
		if cycle := findCycle(imports, append(slices.Clip(path), next)); cycle != nil {
			return cycle
		}
	}
	delete(imports, last) // it leads to none
	return nil
}

// Imports of types, and those inside functions, count too.
func TestSDKsHaveNoImportCycles(t *testing.T) {
	for files, pattern := range map[string]string{
		"../../sdk/python/src/malachi/*.py": `from \.(\w+) import`,
		"../../sdk/typescript/src/*.ts":     `from "\./(\w+)\.js"`,
	} {
		paths, _ := filepath.Glob(files)
		imports := map[string][]string{}
		for _, path := range paths {
			text, err := os.ReadFile(path)
			if err != nil {
				t.Fatal(err)
			}
			name := strings.TrimSuffix(filepath.Base(path), filepath.Ext(path))
			for _, m := range regexp.MustCompile(pattern).FindAllStringSubmatch(string(text), -1) {
				imports[name] = append(imports[name], m[1])
			}
		}
		if len(imports) == 0 {
			t.Errorf("no imports in %s", files)
		}
		for name := range imports {
			if cycle := findCycle(imports, []string{name}); cycle != nil {
				t.Errorf("%s: got %s, want no cycle", files, strings.Join(cycle, " imports "))
				break
			}
		}
	}
}
