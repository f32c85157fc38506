package arch

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

const (
	hiddenStatement = "the condition does not test the statement in this header: move it to its own line"
	mixedOperators  = "put parentheses around && inside ||"
)

// TestConditionsAreExplicit walks the tree instead of listing packages, so that it also covers
// tests, the other modules, and files for other platforms.
func TestConditionsAreExplicit(t *testing.T) {
	t.Parallel()
	const root = "../.."
	checked := 0
	err := filepath.WalkDir(root, func(path string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case d.IsDir() && path != root && (strings.HasPrefix(d.Name(), ".") || d.Name() == "node_modules"):
			return fs.SkipDir
		case !d.IsDir() && strings.HasSuffix(path, ".go"):
			checked++
			for _, finding := range findUnclearConditions(t, path, nil) {
				t.Error(finding)
			}
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	if checked < 100 {
		t.Fatalf("only %d files: this test looks in the wrong place", checked)
	}
}

func TestConditionCheckReportsEachViolation(t *testing.T) {
	t.Parallel()
	for statement, problem := range map[string]string{
		"if charge(n); err != nil {}":               hiddenStatement,
		"if done <- err; err != nil {}":             hiddenStatement,
		"if n++; err != nil {}":                     hiddenStatement,
		"if e.err = err; err != nil {}":             hiddenStatement,
		"if n, err = n+1, f(); err != nil {}":       hiddenStatement,
		"if ok {} else if delete(m, k); isEmpty {}": hiddenStatement,
		"switch n = 0; { case ok: use(n) }":         hiddenStatement,
		"switch reset(); v.(type) {}":               hiddenStatement,
		"ok = a && b || c":                          mixedOperators,
		"if a || b && c {}":                         mixedOperators,

		"if err := f(); err != nil {}":     "",
		"if n := f(); ok { use(n) }":       "",
		"if n, err = f(); err != nil {}":   "",
		"if s.n++; s.n > limit {}":         "",
		"switch n = f(); { case n > 0: }":  "",
		"ok = (a && b) || (c && (d || e))": "",
	} {
		var want []string
		if problem != "" {
			want = []string{"sample.go:1: " + problem}
		}
		got := findUnclearConditions(t, "sample.go", "package p; func _() { "+statement+" }")
		if !slices.Equal(got, want) {
			t.Errorf("%s: got %q, want %q", statement, got, want)
		}
	}
}

// findUnclearConditions checks src, or the named file if src is nil. Generated code is exempt.
func findUnclearConditions(t *testing.T, name string, src any) (findings []string) {
	t.Helper()
	files := token.NewFileSet()
	syntax, err := parser.ParseFile(files, name, src, parser.ParseComments|parser.SkipObjectResolution)
	if err != nil {
		t.Fatal(err)
	}
	if ast.IsGenerated(syntax) {
		return nil
	}
	for n := range ast.Preorder(syntax) {
		var problem string
		switch {
		case hidesStatement(n):
			problem = hiddenStatement
		case mixesOperators(n):
			problem = mixedOperators
		default:
			continue
		}
		findings = append(findings, fmt.Sprintf("%s:%d: %s", name, files.Position(n.Pos()).Line, problem))
	}
	return findings
}

// hidesStatement reports whether n is an if or a switch whose header has a statement that its
// conditions do not test. A declaration is allowed, because the header limits its scope.
func hidesStatement(n ast.Node) bool {
	statement, conditions := splitHeader(n)
	isTested := func(target ast.Expr) bool { return containsExpression(conditions, target) }
	switch s := statement.(type) {
	case nil:
		return false
	case *ast.IncDecStmt:
		return !isTested(s.X)
	case *ast.AssignStmt:
		if s.Tok == token.DEFINE {
			return false
		}
		if len(s.Rhs) == 1 { // it is enough to test one result of a call, such as its error
			return !slices.ContainsFunc(s.Lhs, isTested)
		}
		return slices.ContainsFunc(s.Lhs, func(target ast.Expr) bool { return !isTested(target) })
	}
	return true
}

// splitHeader returns the statement in the header of an if or a switch, and the expressions that
// choose its branch. The statement is nil if there is none, or if n is another kind of node.
func splitHeader(n ast.Node) (statement ast.Stmt, conditions []ast.Node) {
	switch n := n.(type) {
	case *ast.IfStmt:
		return n.Init, []ast.Node{n.Cond}
	case *ast.TypeSwitchStmt:
		return n.Init, []ast.Node{n.Assign}
	case *ast.SwitchStmt:
		if n.Tag != nil {
			conditions = append(conditions, n.Tag)
		}
		for _, clause := range n.Body.List {
			for _, condition := range clause.(*ast.CaseClause).List {
				conditions = append(conditions, condition)
			}
		}
		return n.Init, conditions
	}
	return nil, nil
}

func containsExpression(trees []ast.Node, wanted ast.Expr) bool {
	text := types.ExprString(wanted)
	for _, tree := range trees {
		for n := range ast.Preorder(tree) {
			if e, ok := n.(ast.Expr); ok && types.ExprString(e) == text {
				return true
			}
		}
	}
	return false
}

// mixesOperators reports whether n is an || that has an && without parentheses as an operand.
func mixesOperators(n ast.Node) bool {
	isAnd := func(operand ast.Expr) bool {
		e, ok := operand.(*ast.BinaryExpr)
		return ok && e.Op == token.LAND
	}
	e, ok := n.(*ast.BinaryExpr)
	return ok && e.Op == token.LOR && (isAnd(e.X) || isAnd(e.Y))
}
