package arch

import (
	"fmt"
	"go/ast"
	"go/token"
	"go/types"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/storage"
)

const levelFile = "storage/level.go"

var (
	// levelReference matches the type storage.Level and its constants, with or without the package.
	levelReference = regexp.MustCompile(`^(storage\.)?((First|Current)Level|Level([A-Z]\w*)?)$`)
	// levelName matches names such as LevelMirrors, levelMirrors and mirrorsLevel.
	levelName = regexp.MustCompile(`^[lL]evel([A-Z]|$)|Level$`)
	// levelHeading matches the comment of a level's block of constants.
	levelHeading = regexp.MustCompile(`^Level (\d+), first written by \d+\.\d+\.\d+\.\n$`)
)

func TestFeatureLevelsAreDeclaredInOneFile(t *testing.T) {
	t.Parallel()
	for _, p := range load(t) {
		dir := strings.TrimPrefix(p.ImportPath, module+"/")
		files, _ := filepath.Glob(filepath.Join("../..", dir, "*.go"))
		for _, file := range files {
			if strings.HasSuffix(file, "_test.go") || file == filepath.Join("../..", levelFile) {
				continue
			}
			for _, name := range findLevelConstants(parseSource(t, file, nil)) {
				t.Errorf("%s: %s is a feature level: declare it in %s", file, name, levelFile)
			}
		}
	}
}

func TestLevelCheckReportsEachViolation(t *testing.T) {
	t.Parallel()
	for source, isLevel := range map[string]bool{
		"package p; const x storage.Level = 3":              true,
		"package p; const x = storage.Level(3)":             true,
		"package p; const x = storage.LevelMirrors":         true,
		"package p; const x = storage.CurrentLevel - 1":     true,
		"package p; const usersLevel = 6":                   true,
		"package p; const levelUsers uint32 = 6":            true,
		"package p; func _() { const x storage.Level = 3 }": true,
		"package storage; const x Level = 3":                true,

		"package p; const x Level = 3":             false,
		"package p; const minLevel slog.Level = 4": false,
		`package p; const LevelFile = "LEVEL"`:     false,
		"package p; const level21Version = 9":      false,
		"package p; const x = storage.MaxOffset":   false,
	} {
		if got := findLevelConstants(parseSource(t, "sample.go", source)); (len(got) > 0) != isLevel {
			t.Errorf("%s: found %q", source, got)
		}
	}
}

func TestLevelFileDescribesEveryLevelInOrder(t *testing.T) {
	t.Parallel()
	var last storage.Level
	for _, declaration := range parseSource(t, filepath.Join("../..", levelFile), nil).Decls {
		block, ok := declaration.(*ast.GenDecl)
		if !ok || block.Tok != token.CONST || block.Specs[0].(*ast.ValueSpec).Names[0].Name == "CurrentLevel" {
			continue
		}
		last++
		number := fmt.Sprint(last)
		if heading := levelHeading.FindStringSubmatch(block.Doc.Text()); heading == nil || heading[1] != number {
			t.Fatalf(`block %d has the comment %q, want "Level %[1]d, first written by VERSION."`,
				last, block.Doc.Text())
		}
		for _, spec := range block.Specs {
			constant := spec.(*ast.ValueSpec)
			name := constant.Names[0].Name
			if len(constant.Values) != 1 || types.ExprString(constant.Values[0]) != number {
				t.Errorf("%s is in the block of level %d, and must have that number as its value", name, last)
			}
			if !strings.HasPrefix(constant.Doc.Text(), name+" ") {
				t.Errorf("%s needs a comment that says what it enables", name)
			}
		}
	}
	// A development version starts its level before the first feature needs it.
	version, err := os.ReadFile("../../internal/version/VERSION")
	if err != nil {
		t.Fatal(err)
	}
	awaitsFeature := last+1 == storage.CurrentLevel && strings.Contains(string(version), "-dev")
	if last != storage.CurrentLevel && !awaitsFeature {
		t.Errorf("the last block has level %d, but CurrentLevel is %d", last, storage.CurrentLevel)
	}
}

// findLevelConstants returns the names of the feature levels that a file declares.
func findLevelConstants(file *ast.File) (names []string) {
	for n := range ast.Preorder(file) {
		block, ok := n.(*ast.GenDecl)
		if !ok || block.Tok != token.CONST {
			continue
		}
		for _, spec := range block.Specs {
			constant := spec.(*ast.ValueSpec)
			for _, name := range constant.Names {
				isNumberedLevel := levelName.MatchString(name.Name) && isPlainNumber(constant)
				if isNumberedLevel || refersToLevel(file, constant) {
					names = append(names, name.Name)
				}
			}
		}
	}
	return names
}

// isPlainNumber reports whether a constant is an integer literal that is untyped, or has the type
// of a level in the API.
func isPlainNumber(constant *ast.ValueSpec) bool {
	if constant.Type != nil && types.ExprString(constant.Type) != "uint32" {
		return false
	}
	return slices.ContainsFunc(constant.Values, func(value ast.Expr) bool {
		literal, ok := value.(*ast.BasicLit)
		return ok && literal.Kind == token.INT
	})
}

// refersToLevel reports whether a constant has the type storage.Level, or is derived from a level.
func refersToLevel(file *ast.File, constant *ast.ValueSpec) bool {
	for n := range ast.Preorder(constant) {
		var text string
		switch n := n.(type) {
		case *ast.SelectorExpr:
			text = types.ExprString(n)
		case *ast.Ident:
			if file.Name.Name == "storage" { // other packages have their own types of this name
				text = n.Name
			}
		}
		if levelReference.MatchString(text) {
			return true
		}
	}
	return false
}
