// Command invcheck verifies that every invariant in e2e/inv/README.md has a test. It then disables
// each safety rule of e2e/inv/mutations.txt in turn, and requires an assertion of the named test
// to fail. A detection is kept until the code or the inputs of its test change.
//
//	go run ./e2e/inv/invcheck              check, then mutate
//	go run ./e2e/inv/invcheck -since REV   the same, for the switches that later changes touch
//	go run ./e2e/inv/invcheck -long        list the tests that -short skips or shortens
//	go run ./e2e/inv/invcheck -write       update e2e/inv/TESTS.md
//	go run ./e2e/inv/invcheck -regenerate  port the patches to renamed or reformatted code
//	go run ./e2e/inv/invcheck -overlay DIR write DIR/overlay.json, for a build with the switches
package main

import (
	"errors"
	"flag"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

const (
	page      = "e2e/inv/README.md"
	testList  = "e2e/inv/TESTS.md"
	mutations = "e2e/inv/mutations.txt"
)

func main() {
	write := flag.Bool("write", false, "update "+testList)
	regenerate := flag.Bool("regenerate", false, "port every "+patchName+" to the current code")
	only := flag.String("only", "", "run only the mutations whose name matches this regular expression")
	overlay := flag.String("overlay", "", "only write the code with all switches into this absolute directory")
	long := flag.Bool("long", false, "only list the tests that -short skips or shortens")
	seeded := flag.Bool("seeded", false, "only list the tests that depend on a seed")
	since := flag.String("since", "", "select only what the changes since this commit touch")
	flag.Parse()
	scratch, err := os.MkdirTemp("", "invcheck")
	switch {
	case err != nil:
	case *regenerate:
		err = regeneratePatches(scratch)
	case *overlay != "":
		_, err = writeOverlay(*overlay)
	case *long:
		err = printTests(os.Stdout, readsShort, *since)
	case *seeded:
		err = printTests(os.Stdout, readsSeed, *since)
	case *write:
		err = checkPage(true)
	case *only != "":
		err = runMutations(scratch, *only, *since)
	default:
		if err = errors.Join(checkPage(false), checkSwitchesListed(".")); err == nil {
			err = runMutations(scratch, "", *since)
		}
	}
	if err = errors.Join(err, os.RemoveAll(scratch)); err != nil {
		fmt.Fprintln(os.Stderr, "invcheck:", err)
		os.Exit(1)
	}
}

// checkPage verifies or, with write, updates the list of the tests of the page's invariants.
func checkPage(write bool) error {
	tests, err := findCoveringTests(".")
	if err != nil {
		return err
	}
	text, err := os.ReadFile(page)
	if err != nil {
		return err
	}
	list, missing, err := listTests(string(text), tests)
	if err != nil {
		return err
	}
	if write {
		return os.WriteFile(testList, []byte(list), 0o644)
	}
	if stored, err := os.ReadFile(testList); err != nil || list != string(stored) {
		return errors.Join(err, fmt.Errorf("%s is stale: go run ./e2e/inv/invcheck -write", testList))
	}
	if len(missing) > 0 {
		return fmt.Errorf("invariants without a test: %s", strings.Join(missing, " "))
	}
	return nil
}

// findCoveringTests maps invariant IDs to the tests that call inv.Covers with them.
func findCoveringTests(root string) (map[string][]string, error) {
	paths, err := findFiles(root, "_test.go")
	if err != nil {
		return nil, err
	}
	out := map[string][]string{}
	for _, path := range paths {
		file, err := parser.ParseFile(token.NewFileSet(), path, nil, 0)
		if err != nil {
			return nil, err
		}
		for _, decl := range file.Decls {
			if fn, ok := decl.(*ast.FuncDecl); ok {
				collectCovers(out, filepath.Dir(path), fn)
			}
		}
	}
	return out, nil
}

func collectCovers(out map[string][]string, dir string, fn *ast.FuncDecl) {
	ast.Inspect(fn, func(n ast.Node) bool {
		call, ok := n.(*ast.CallExpr)
		if !ok {
			return true
		}
		sel, ok := call.Fun.(*ast.SelectorExpr)
		if !ok || sel.Sel.Name != "Covers" {
			return true
		}
		for _, a := range call.Args[1:] {
			lit, ok := a.(*ast.BasicLit)
			if !ok {
				continue
			}
			id, err := strconv.Unquote(lit.Value)
			if err != nil {
				continue
			}
			name := dir + "." + fn.Name.Name
			if !slices.Contains(out[id], name) {
				out[id] = append(out[id], name)
			}
		}
		return true
	})
}

var row = regexp.MustCompile(`(?m)^\| (INV-[A-Z]\d+) \| `)

// listTests returns the content of testList, and the IDs of the page that have no test. A test that
// names an ID which the page lacks is an error.
func listTests(text string, tests map[string][]string) (_ string, missing []string, _ error) {
	var list strings.Builder
	list.WriteString("# Tests of the invariants\n\n" +
		"`go run ./e2e/inv/invcheck -write` generates this list for the [invariants](README.md).\n")
	known := map[string]bool{}
	for _, m := range row.FindAllStringSubmatch(text, -1) {
		id := m[1]
		known[id] = true
		fmt.Fprintf(&list, "\n## %s\n\n", id)
		for _, name := range slices.Sorted(slices.Values(tests[id])) {
			fmt.Fprintf(&list, "- `%s`\n", name)
		}
		if len(tests[id]) == 0 {
			missing = append(missing, id)
		}
	}
	for id := range tests {
		if !known[id] {
			return "", nil, fmt.Errorf("a test covers %s, which %s does not list", id, page)
		}
	}
	return list.String(), missing, nil
}
