package arch

import (
	"maps"
	"slices"
	"strings"
	"testing"
)

// findServiceCycle returns services that import each other in a circle, or nil. The compiler
// forbids that only between packages, and a service has several.
func findServiceCycle(all []pkg) []string {
	imports := map[string][]string{}
	for _, p := range all {
		for _, imp := range p.Imports {
			from, isService := strings.CutPrefix(p.ImportPath, module+"/services/")
			to, toService := strings.CutPrefix(imp, module+"/services/")
			from, to = service("services/"+from), service("services/"+to)
			if isService && toService && from != to {
				imports[from] = append(imports[from], to)
			}
		}
	}
	done := map[string]bool{}
	var visit func(path []string) []string
	visit = func(path []string) []string {
		last := path[len(path)-1]
		if i := slices.Index(path, last); i < len(path)-1 {
			return path[i:]
		}
		for _, next := range imports[last] {
			if done[next] {
				continue
			}
			if cycle := visit(append(path, next)); cycle != nil {
				return cycle
			}
		}
		done[last] = true
		return nil
	}
	for _, name := range slices.Sorted(maps.Keys(imports)) {
		if cycle := visit([]string{name}); cycle != nil {
			return cycle
		}
	}
	return nil
}

func TestImportsBetweenServicesPointOneWay(t *testing.T) {
	all := load(t)
	if cycle := findServiceCycle(all); cycle != nil {
		t.Errorf("services import each other: %s", strings.Join(cycle, " -> "))
	}
	back := pkg{ImportPath: module + "/services/api/admission/x", Imports: []string{module + "/services/api/rpc"}}
	if findServiceCycle(append(all, back)) == nil {
		t.Error("an import of rpc by admission goes unnoticed")
	}
}
