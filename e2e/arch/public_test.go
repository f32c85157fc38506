package arch

import (
	"go/ast"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// publicPackages lists the packages that programs in other modules rely on
// (docs/develop/clients.md). They are released, so none of them may move. Package storage is one
// because the SDK has a field of the type storage.Offset.
var publicPackages = []string{
	"client", "client/clienttest", "client/tracing",
	"gen/go/malachi/v1", "gen/go/malachi/v1/malachiv1connect",
	"storage",
}

// declaration holds the syntax of a package-level name that its users can see.
type declaration struct {
	imports map[string]string // of its file
	node    ast.Node
}

// collectDeclarations returns the declarations of a package by name. The signatures of exported
// methods are listed under the name of their receiver's type.
func collectDeclarations(files []*ast.File) map[string][]declaration {
	byName := map[string][]declaration{}
	for _, file := range files {
		imports := mapImports(file)
		add := func(name string, node ast.Node) {
			byName[name] = append(byName[name], declaration{imports, node})
		}
		for _, decl := range file.Decls {
			switch decl := decl.(type) {
			case *ast.FuncDecl:
				if decl.Recv == nil {
					add(decl.Name.Name, decl.Type)
				} else if decl.Name.IsExported() {
					add(findReceiverType(decl), decl.Type)
				}
			case *ast.GenDecl:
				for _, spec := range decl.Specs {
					switch spec := spec.(type) {
					case *ast.TypeSpec:
						add(spec.Name.Name, spec)
					case *ast.ValueSpec:
						// The value is included, because it can determine the type.
						for _, name := range spec.Names {
							add(name.Name, spec)
						}
					}
				}
			}
		}
	}
	return byName
}

// findReceiverType returns the name of the type that a method belongs to.
func findReceiverType(method *ast.FuncDecl) string {
	for node := range ast.Preorder(method.Recv.List[0].Type) {
		if name, ok := node.(*ast.Ident); ok {
			return name.Name
		}
	}
	return ""
}

// findExposedPackages returns the import paths that the exported declarations of a package name,
// directly or through unexported types. It ignores function bodies and unexported fields.
func findExposedPackages(files []*ast.File) []string {
	declarations := collectDeclarations(files)
	exposed, visited := map[string]bool{}, map[string]bool{}
	var follow func(name string)
	var inspect func(imports map[string]string, root ast.Node)
	follow = func(name string) {
		if visited[name] {
			return
		}
		visited[name] = true
		for _, d := range declarations[name] {
			inspect(d.imports, d.node)
		}
	}
	inspect = func(imports map[string]string, root ast.Node) {
		ast.Inspect(root, func(node ast.Node) bool {
			switch node := node.(type) {
			case *ast.BlockStmt:
				return false
			case *ast.StructType:
				for _, field := range node.Fields.List {
					isEmbedded := len(field.Names) == 0
					if isEmbedded || slices.ContainsFunc(field.Names, (*ast.Ident).IsExported) {
						inspect(imports, field.Type)
					}
				}
				return false
			case *ast.Field: // the name of a parameter refers to no declaration
				inspect(imports, node.Type)
				return false
			case *ast.SelectorExpr:
				if imported, _ := resolveSelector(imports, node); imported != "" {
					exposed[imported] = true
					return false
				}
			case *ast.Ident:
				follow(node.Name)
			}
			return true
		})
	}
	for name := range declarations {
		if ast.IsExported(name) {
			follow(name)
		}
	}
	return slices.Sorted(maps.Keys(exposed))
}

// A program can name every type in a public signature, so moving that type would break the program.
func TestPublicSignaturesNameOnlyPublicPackages(t *testing.T) {
	all := load(t)
	for _, dir := range publicPackages {
		i := slices.IndexFunc(all, func(p pkg) bool { return p.ImportPath == module+"/"+dir })
		if i < 0 {
			t.Errorf("%s is released, and must keep its import path", dir)
			continue
		}
		var files []*ast.File
		for _, name := range all[i].GoFiles {
			files = append(files, parseSource(t, filepath.Join(all[i].Dir, name), nil))
		}
		for _, imported := range findExposedPackages(files) {
			if to, isOwn := strings.CutPrefix(imported, module+"/"); isOwn && !slices.Contains(publicPackages, to) {
				t.Errorf("an exported declaration of %s names %s, which is not public", dir, to)
			}
		}
	}
}

func TestSignatureCheckFindsEachExposedPackage(t *testing.T) {
	const source = `package p
import ("alias"; "embedded"; "field"; "hidden"; "method"; "parameter"; "value")
type A = alias.T
type S struct { inner; F []field.T; f hidden.T }
type inner struct { E embedded.T }
func (*inner) M() method.T { return hidden.F() }
func (S) m(hidden.T) {}
func F(unused func(parameter.T)) {}
func unused(hidden.T) {}
var V = value.V`
	want := []string{"alias", "embedded", "field", "method", "parameter", "value"}
	if got := findExposedPackages([]*ast.File{parseSource(t, "p.go", source)}); !slices.Equal(got, want) {
		t.Errorf("found %v, want %v", got, want)
	}
}
