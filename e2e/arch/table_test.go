package arch

import (
	"os"
	"regexp"
	"strings"
	"testing"
)

func TestPackageReferenceListsEveryPackage(t *testing.T) {
	page, err := os.ReadFile("../../docs/internals/packages.md")
	if err != nil {
		t.Fatal(err)
	}
	listed := map[string]bool{}
	for _, row := range regexp.MustCompile(`(?m)^\|[^|]*\|([^|]*)\|`).FindAllStringSubmatch(string(page), -1) {
		// A cell lists paths such as `storage` and `storage/{batch,segment}`.
		for _, path := range regexp.MustCompile("`([^`{]*)\\{?([^`}]*)\\}?`").FindAllStringSubmatch(row[1], -1) {
			for last := range strings.SplitSeq(path[2], ",") {
				listed[path[1]+last] = true
			}
		}
	}
	for _, p := range load(t) {
		if path := strings.TrimPrefix(p.ImportPath, module+"/"); !listed[path] {
			t.Errorf("add %s to the package table of docs/internals/packages.md", path)
		}
	}
	for path := range listed {
		if _, err := os.Stat("../../" + path); err != nil {
			t.Errorf("remove %s from the package table of docs/internals/packages.md: %v", path, err)
		}
	}
}
