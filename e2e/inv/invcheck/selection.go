package main

import (
	"cmp"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io"
	"maps"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

const modulePrefix = "github.com/malachilog/malachi/"

var testName = regexp.MustCompile(`^(Test|Fuzz|Example)($|[^a-z])`)

// symbol is a top-level name or a method. Our own packages are named by their directories.
type symbol struct{ pkg, name string }

// testGraph records which names the tests and their helpers mention. It has no types, so it merges
// the methods of a package that share a name, and can select more tests than necessary.
type testGraph struct {
	tests    []symbol
	users    map[symbol][]symbol
	declared map[string][]symbol // by file
}

// readTestGraph parses the root module's test files, and the other files of helper packages.
func readTestGraph() (*testGraph, error) {
	paths, err := findFiles(".", ".go")
	if err != nil {
		return nil, err
	}
	g := &testGraph{users: map[symbol][]symbol{}, declared: map[string][]symbol{}}
	for _, name := range paths {
		if !strings.Contains(name, "test") || !inRootModule(name) {
			continue
		}
		file, err := parser.ParseFile(token.NewFileSet(), name, nil, parser.SkipObjectResolution)
		if err != nil {
			return nil, err
		}
		g.addFile(name, file)
	}
	return g, nil
}

func inRootModule(file string) bool {
	for dir := path.Dir(file); dir != "."; dir = path.Dir(dir) {
		if _, err := os.Stat(dir + "/go.mod"); err == nil || path.Base(dir) == "testdata" {
			return false
		}
	}
	return true
}

func (g *testGraph) addFile(name string, file *ast.File) {
	pkg, imports := path.Dir(name), map[string]string{}
	for _, spec := range file.Imports {
		imported := strings.TrimPrefix(strings.Trim(spec.Path.Value, `"`), modulePrefix)
		imports[cmp.Or(spec.Name, ast.NewIdent(path.Base(imported))).Name] = imported
	}
	declare := func(id *ast.Ident, body ast.Node) {
		user := symbol{pkg, id.Name}
		g.declared[name] = append(g.declared[name], user)
		ast.Inspect(body, func(n ast.Node) bool {
			var used symbol
			switch n := n.(type) {
			case *ast.Ident:
				used = symbol{pkg, n.Name}
			case *ast.SelectorExpr:
				if x, ok := n.X.(*ast.Ident); ok {
					used = symbol{imports[x.Name], n.Sel.Name}
				}
			}
			if used.pkg != "" && used.name != "_" {
				g.users[used] = append(g.users[used], user)
			}
			return true
		})
	}
	ast.Inspect(file, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.FuncDecl:
			declare(n.Name, n)
			if n.Recv == nil && strings.HasSuffix(name, "_test.go") && testName.MatchString(n.Name.Name) {
				g.tests = append(g.tests, symbol{pkg, n.Name.Name})
			} else if n.Recv != nil && n.Name.IsExported() {
				// Other packages can call the method, so it counts for every user of its type.
				for part := range ast.Preorder(n.Recv.List[0].Type) {
					if receiver, ok := part.(*ast.Ident); ok {
						declare(receiver, n)
					}
				}
			}
		case *ast.TypeSpec:
			declare(n.Name, n)
		case *ast.ValueSpec:
			for _, id := range n.Names {
				declare(id, n)
			}
		default:
			return true
		}
		return false
	})
}

// findUsers returns the tests that mention one of the symbols, directly or not.
func (g *testGraph) findUsers(queue ...symbol) map[symbol]bool {
	reached := map[symbol]bool{}
	for ; len(queue) > 0; queue = queue[1:] {
		if next := queue[0]; !reached[next] {
			reached[next] = true
			queue = append(queue, g.users[next]...)
		}
	}
	tests := map[symbol]bool{}
	for _, test := range g.tests {
		if reached[test] || reached[symbol{test.pkg, "TestMain"}] || reached[symbol{test.pkg, "init"}] {
			tests[test] = true
		}
	}
	return tests
}

// findTouched returns the packages whose code or fixtures differ from a commit, and the tests that
// are in these packages or use a changed test file.
func (g *testGraph) findTouched(since string) (packages map[string]bool, tests map[symbol]bool, err error) {
	files, err := runIn(".", "sh", "-c",
		`git diff --name-only --no-renames "$0" -- && git ls-files --others --exclude-standard`, since)
	if err != nil {
		return nil, nil, err
	}
	packages = map[string]bool{}
	var changed []symbol
	for file := range strings.FieldsSeq(files) {
		if pkg, _, isFixture := strings.Cut(file, "/testdata/"); isFixture {
			packages[pkg] = true
		} else if strings.HasSuffix(file, "_test.go") {
			changed = append(changed, g.declared[file]...)
		} else if strings.HasPrefix(file, ".ci/") || file == "Makefile" {
			packages["e2e/arch"] = true
		} else if !strings.HasSuffix(file, ".md") {
			packages[findPackage(file)] = true
		}
	}
	for _, test := range g.tests {
		if packages[test.pkg] {
			changed = append(changed, test)
		}
	}
	return packages, g.findUsers(changed...), nil
}

// findPackage returns the closest directory above a file that has Go code.
func findPackage(file string) string {
	dir := path.Dir(file)
	if sources, _ := filepath.Glob(dir + "/*.go"); sources == nil && dir != "." {
		return findPackage(dir)
	}
	return dir
}

// With -short, package rapid tries a fifth of its cases.
var (
	rapidChecks = []symbol{{"pgregory.net/rapid", "Check"}, {"pgregory.net/rapid", "MakeCheck"}}
	readsShort  = append([]symbol{{"testing", "Short"}}, rapidChecks...)
	readsSeed   = append([]symbol{{"internal/testutil/testseed", "For"}}, rapidChecks...)
)

// printTests prints the arguments of go test for each package's tests that use one of the symbols.
// If since is a commit, it prints only those that later changes touch.
func printTests(out io.Writer, symbols []symbol, since string) error {
	g, err := readTestGraph()
	if err != nil {
		return err
	}
	tests := g.findUsers(slices.Clone(symbols)...)
	if since != "" {
		_, touched, err := g.findTouched(since)
		if err != nil {
			return err
		}
		maps.DeleteFunc(tests, func(test symbol, _ bool) bool { return !touched[test] })
	}
	names := map[string][]string{}
	for test := range tests {
		names[test.pkg] = append(names[test.pkg], test.name)
	}
	for _, pkg := range slices.Sorted(maps.Keys(names)) {
		slices.Sort(names[pkg])
		fmt.Fprintf(out, "./%s -run=^(%s)$\n", pkg, strings.Join(names[pkg], "|"))
	}
	return nil
}

// keepTouched keeps the mutations whose line, test or patched package has changed since a commit.
func keepTouched(all []mutation, since string) ([]mutation, error) {
	g, err := readTestGraph()
	if err != nil {
		return nil, err
	}
	packages, tests, err := g.findTouched(since)
	if err != nil {
		return nil, err
	}
	diff, err := runIn(".", "git", "diff", "--no-color", "--no-ext-diff", since, "--", mutations)
	if err != nil {
		return nil, err
	}
	var patches strings.Builder
	for pkg := range packages {
		text, _ := os.ReadFile(path.Join(pkg, patchName)) // many packages have none
		patches.Write(text)
	}
	return slices.DeleteFunc(all, func(m mutation) bool {
		test, _, _ := strings.Cut(m.test, "/")
		return !tests[symbol{path.Clean(m.pkg), test}] && !strings.Contains(diff, "\n+"+m.name+" ") &&
			!strings.Contains(patches.String(), `"`+m.name+`"`)
	}), nil
}
