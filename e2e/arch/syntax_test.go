package arch

import (
	"go/ast"
	"go/parser"
	"go/token"
	"path"
	"strings"
	"testing"
)

// parseSource parses src, or the named file if src is nil.
func parseSource(t *testing.T, name string, src any) *ast.File {
	t.Helper()
	syntax, err := parser.ParseFile(token.NewFileSet(), name, src, parser.ParseComments|parser.SkipObjectResolution)
	if err != nil {
		t.Fatal(err)
	}
	return syntax
}

// mapImports returns the import paths of a file by their names. An import without an explicit name
// is assumed to have the last element of its path as its name.
func mapImports(file *ast.File) map[string]string {
	imports := map[string]string{}
	for _, spec := range file.Imports {
		imported := strings.Trim(spec.Path.Value, `"`)
		if spec.Name != nil {
			imports[spec.Name.Name] = imported
		} else {
			imports[path.Base(imported)] = imported
		}
	}
	return imports
}

// resolveSelector returns the import path and the name that a node such as time.Now refers to. The
// path is empty for any other node.
func resolveSelector(imports map[string]string, node ast.Node) (imported, name string) {
	if selector, ok := node.(*ast.SelectorExpr); ok {
		if qualifier, ok := selector.X.(*ast.Ident); ok {
			return imports[qualifier.Name], selector.Sel.Name
		}
	}
	return "", ""
}
