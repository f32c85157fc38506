// Command exactgo makes a copy of the Go toolchain in which a testing/synctest bubble repeats
// exactly. Only the simulated cluster uses that copy.
//
//	go run ./e2e/sim/exactgo DIR
//
// With GOMAXPROCS=1, the copy differs in these ways:
//
//   - One seeded generator chooses the next goroutine, the case of a select, the order of equal
//     timers and the order of a map. Nothing is preempted.
//   - Garbage is collected only while the bubble is idle, and pools survive that.
//   - The clock advances while a goroutine waits for a mutex.
//   - A test can hold a goroutine wherever it waits for a context.
//   - The process ID, the host name and the number of CPUs are constant.
//
// The edits add lines to named functions. If a new Go release has moved one, the command fails and
// names it. TestSeedRepeatsExactly in e2e/sim detects a new source of randomness.
package main

import (
	"embed"
	"errors"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
)

// edit inserts text into a file of the standard library, without moving any line.
type edit struct {
	file string
	// function is the name of a function or method, or "" for the whole file.
	function string
	// after selects the statements and constants that start with it. If it is "", the text goes to
	// the start of the function.
	after string
	text  string
}

const hideAddress = "; hash = hideAddress(typ, hash)"

var edits = []edit{
	{"runtime/synctest.go", "synctestRun", "", "exactStart(); defer exactEnd();"},
	{"runtime/synctest.go", "synctestRun", "gopark(", "; exactCollect()"},
	{"runtime/mgc.go", "clearpools", "", "if exact.collecting { return };"},

	{"runtime/proc.go", "runqput", "", "if exactEnqueue(gp) { return };"},
	{"runtime/proc.go", "globrunqput", "", "if exactEnqueue(gp) { return };"},
	{"runtime/proc.go", "runqget", "", "if next := exactDequeue(pp); next != nil { return next, false };"},
	{"runtime/proc.go", "runqempty", "", "if exact.runnable > 0 { return false };"},
	{"runtime/proc.go", "retake", "", "if exact.on { return 0 };"},
	{"runtime/sema.go", "internal_sync_nanotime", "", "if b := getg().bubble; b != nil { return b.now };"},

	{"runtime/rand.go", "bootstrapRand", "", "return exactNext(&exact.bootstrap);"},
	{"runtime/rand.go", "rand", "", "if state := exactState(); state != nil { return exactNext(state) };"},
	{"runtime/select.go", "selectgo", "j := cheaprand", "; j = randn(uint32(norder) + 1)"},
	{"runtime/select.go", "selectgo", "nextp = &gp.waiting", "; exactAddTimers(scases)"},
	{"runtime/time.go", "maybeAdd", "t.rand =", "; t.rand = uint32(rand())"},

	{"runtime/alg.go", "nilinterhash", "", "if exactHoldsAddress((*eface)(p)) { return h };"},
	{"internal/runtime/maps/map.go", "", "hash :=", hideAddress},
	{"internal/runtime/maps/runtime.go", "", "hash :=", hideAddress},
	{"internal/runtime/maps/runtime_fast64.go", "", "hash =", hideAddress},
	{"internal/runtime/maps/table.go", "", "hash :=", hideAddress},
	{"internal/runtime/maps/table.go", "", "maxTableCapacity =", " * 8"},

	{"context/context.go", "Done", "d := c.done.Load()", "; if exactWait != nil { exactWait() }"},

	// The Raft library seeds its generators from the first two.
	{"os/exec.go", "Getpid", "", "return 1;"},
	{"os/sys.go", "Hostname", "", `return "simulation", nil;`},
	{"runtime/debug.go", "NumCPU", "", "return 2;"},
	{"runtime/extern.go", "Version", "", `return buildVersion + " exact";`},
}

//go:embed testdata
var additions embed.FS

// addedFiles maps the names in testdata to their packages.
var addedFiles = map[string]string{
	"runtime.go": "runtime", "maps.go": "internal/runtime/maps", "context.go": "context",
}

func main() {
	if len(os.Args) != 2 {
		fmt.Fprintln(os.Stderr, "usage: exactgo DIR")
		os.Exit(2)
	}
	if err := install(os.Args[1]); err != nil {
		fmt.Fprintln(os.Stderr, "exactgo:", err)
		os.Exit(1)
	}
}

func install(dir string) error {
	root, err := exec.Command("go", "env", "GOROOT").Output()
	if err != nil {
		return fmt.Errorf("find the toolchain: %w", err)
	}
	if err := os.CopyFS(dir, os.DirFS(strings.TrimSpace(string(root)))); err != nil {
		return fmt.Errorf("copy the toolchain: %w", err)
	}
	var errs []error
	for name, pkg := range addedFiles {
		source, err := additions.ReadFile("testdata/" + name)
		errs = append(errs, err, os.WriteFile(filepath.Join(dir, "src", pkg, "exact.go"), source, 0o644))
	}
	for _, e := range edits {
		path := filepath.Join(dir, "src", e.file)
		source, err := os.ReadFile(path)
		if err == nil {
			source, err = e.apply(source)
		}
		if err == nil {
			err = os.WriteFile(path, source, 0o644)
		}
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

func (e edit) apply(source []byte) ([]byte, error) {
	file, err := parser.ParseFile(token.NewFileSet(), e.file, source, parser.SkipObjectResolution)
	if err != nil {
		return nil, err
	}
	var offsets []int
	ast.Inspect(file, func(node ast.Node) bool {
		switch node := node.(type) {
		case *ast.FuncDecl:
			selected := node.Name.Name == e.function
			if selected && e.after == "" {
				offsets = append(offsets, int(node.Body.Lbrace-file.FileStart)+1)
			}
			return e.after != "" && (selected || e.function == "")
		case *ast.AssignStmt, *ast.ExprStmt, *ast.ValueSpec:
			start, end := node.Pos()-file.FileStart, node.End()-file.FileStart
			if e.after != "" && strings.HasPrefix(string(source[start:end]), e.after) {
				offsets = append(offsets, int(end))
			}
		}
		return true
	})
	if len(offsets) == 0 {
		return nil, fmt.Errorf("%s has no function %q with %q: port the edit to this Go release",
			e.file, e.function, e.after)
	}
	slices.Sort(offsets)
	for _, offset := range slices.Backward(offsets) {
		source = slices.Insert(source, offset, []byte(e.text)...)
	}
	return source, nil
}
