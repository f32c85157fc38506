// Command invcheck verifies that every invariant in e2e/inv/README.md has a test. It then disables
// each safety rule of e2e/inv/mutations.txt in turn, and requires an assertion of the named test
// to fail. A detection is kept until the code or the inputs of its test change.
//
//	go run ./e2e/inv/invcheck              check, then mutate
//	go run ./e2e/inv/invcheck -since REV   the same, for the switches that later changes touch
//	go run ./e2e/inv/invcheck -long        list the tests that -short skips or shortens
//	go run ./e2e/inv/invcheck -write       update the test column of e2e/inv/README.md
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
	mutations = "e2e/inv/mutations.txt"
)

func main() {
	write := flag.Bool("write", false, "update the test column of "+page)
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

// checkPage verifies or, with write, updates the test column of the page.
func checkPage(write bool) error {
	tests, err := findCoveringTests(".")
	if err != nil {
		return err
	}
	text, err := os.ReadFile(page)
	if err != nil {
		return err
	}
	filled, missing, err := fillTestColumn(string(text), tests)
	if err != nil {
		return err
	}
	if write {
		return os.WriteFile(page, []byte(filled), 0o644)
	}
	if filled != string(text) {
		return fmt.Errorf("%s is stale: go run ./e2e/inv/invcheck -write", page)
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

var row = regexp.MustCompile(`^\| (INV-[A-Z]\d+) \| (.*) \| ([^|]*)\|$`)

// fillTestColumn writes the test column and returns the IDs that have no test. A test that names an
// id which the page lacks is an error.
func fillTestColumn(text string, tests map[string][]string) (filled string, missing []string, err error) {
	known := map[string]bool{}
	lines := strings.Split(text, "\n")
	for i, l := range lines {
		m := row.FindStringSubmatch(l)
		if m == nil {
			continue
		}
		known[m[1]] = true
		names := slices.Clone(tests[m[1]])
		slices.Sort(names)
		cell := ""
		for k, n := range names {
			if k > 0 {
				cell += ", "
			}
			cell += "`" + n + "`"
		}
		if cell != "" {
			cell += " "
		}
		lines[i] = fmt.Sprintf("| %s | %s | %s|", m[1], m[2], cell)
		if len(names) == 0 {
			missing = append(missing, m[1])
		}
	}
	for id := range tests {
		if !known[id] {
			return "", nil, fmt.Errorf("a test covers %s, which %s does not list", id, page)
		}
	}
	return strings.Join(lines, "\n"), missing, nil
}
