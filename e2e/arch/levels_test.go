package arch

import (
	"go/ast"
	"go/token"
	"go/types"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/malachilog/malachi/storage"
)

const levelFile = "storage/level.go"

var (
	// levelReference matches the type storage.Level and its constants, with or without the package.
	levelReference = regexp.MustCompile(`^(storage\.)?((First|Floor|Current)Level|Level([A-Z]\w*)?)$`)
	// levelName matches names such as LevelHolds, levelHolds and holdsLevel.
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
		"package p; const x = storage.LevelHolds":           true,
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

// readersOfOldLevels lists the only packages and files that may name a level up to the floor. A
// broker serves at the floor or above, so any other code that tests such a level is dead.
var readersOfOldLevels = []string{
	// The state machines replay old logs, and a recovery edits their states.
	"services/controlplane/metadata/", "services/controlplane/root/", "services/controlplane/recovery/",
	// The version of a manifest follows from the level of its content.
	"tiering/manifest/", "tiering/policy/topicconfig/level.go",
	"tiering/policy/override/declared.go", "tiering/policy/override/settings.go",
	"storage/datadir/datadir.go",       // the marker of a directory without a cluster
	"services/tier/restore/preview.go", // the source of a restore
}

// listLevelBlocks returns the blocks of constants in levelFile, each of which has one level.
func listLevelBlocks(t *testing.T) (blocks []*ast.GenDecl) {
	for _, declaration := range parseSource(t, filepath.Join("../..", levelFile), nil).Decls {
		if block, ok := declaration.(*ast.GenDecl); ok && block.Tok == token.CONST && block.Lparen.IsValid() {
			blocks = append(blocks, block)
		}
	}
	return blocks
}

func TestOnlyReadersOfStoredDataNameALevelUpToTheFloor(t *testing.T) {
	t.Parallel()
	uses := map[string]int{} // of each old constant
	for _, block := range listLevelBlocks(t) {
		for _, spec := range block.Specs {
			constant := spec.(*ast.ValueSpec)
			if n, _ := strconv.Atoi(types.ExprString(constant.Values[0])); storage.Level(n) <= storage.FloorLevel {
				uses["storage."+constant.Names[0].Name] = 0
			}
		}
	}
	for _, p := range load(t) {
		dir := strings.TrimPrefix(p.ImportPath, module+"/")
		files, _ := filepath.Glob(filepath.Join("../..", dir, "*.go"))
		for _, file := range slices.DeleteFunc(files, func(f string) bool { return strings.HasSuffix(f, "_test.go") }) {
			path := dir + "/" + filepath.Base(file)
			isReader := slices.ContainsFunc(
				readersOfOldLevels,
				func(r string) bool { return r == path || r == dir+"/" },
			)
			for n := range ast.Preorder(parseSource(t, file, nil)) {
				selector, ok := n.(*ast.SelectorExpr)
				if !ok {
					continue
				}
				name := types.ExprString(selector)
				if _, isOld := uses[name]; isOld {
					uses[name]++
					if !isReader {
						t.Errorf("%s names %s, but every serving cluster has that level", path, name)
					}
				}
			}
		}
	}
	for name, n := range uses {
		if n == 0 {
			t.Errorf("nothing depends on %s: delete it", name)
		}
	}
}

func TestLevelFileDescribesItsLevelsInOrder(t *testing.T) {
	t.Parallel()
	var last storage.Level
	for _, block := range listLevelBlocks(t) {
		heading := levelHeading.FindStringSubmatch(block.Doc.Text())
		if heading == nil {
			t.Fatalf(`a block has the comment %q, want "Level N, first written by VERSION."`, block.Doc.Text())
		}
		number := heading[1]
		n, _ := strconv.Atoi(number)
		if storage.Level(n) <= last {
			t.Fatalf("the block of level %d follows that of level %d", n, last)
		}
		last = storage.Level(n)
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
