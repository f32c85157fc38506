package arch

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/panics"
)

// inspectRecoverable visits the syntax of the broker's packages in which a panic can be recovered.
func inspectRecoverable(t *testing.T, visit func(file string, line func(ast.Node) int, n ast.Node)) {
	forTests := []string{
		"services/tier/internal/tiertest", "services/internal/fakecluster",
		"storage/vfs/faultfs", "storage/vfs/memfs", "storage/vfs/vfstest",
		"tiering/objectstore/memstore", "tiering/objectstore/objecttest",
	}
	critical, files := panics.ListCritical(), token.NewFileSet()
	line := func(n ast.Node) int { return files.Position(n.Pos()).Line }
	for _, p := range load(t) {
		dir := strings.TrimPrefix(p.ImportPath, module+"/")
		if i := slices.Index(critical, dir); i >= 0 {
			critical = slices.Delete(critical, i, i+1)
			continue
		}
		if !isBrokerCode(dir) || slices.Contains(forTests, dir) {
			continue
		}
		for _, name := range p.GoFiles {
			syntax, err := parser.ParseFile(files, filepath.Join(p.Dir, name), nil, parser.SkipObjectResolution)
			if err != nil {
				t.Fatal(err)
			}
			for n := range ast.Preorder(syntax) {
				visit(dir+"/"+name, line, n)
			}
		}
	}
	if len(critical) > 0 {
		t.Errorf("panics.ListCritical names packages that do not exist: %v", critical)
	}
}

// A mutex is unlocked by a deferred call, unless it only guards plain reads and assignments.
func TestARecoveredPanicLeavesNoLockHeld(t *testing.T) {
	inv.Covers(t, "INV-L1")
	inspectRecoverable(t, func(file string, line func(ast.Node) int, n ast.Node) {
		statements := listStatements(n)
		for i, s := range statements {
			if callsMethod(s, "Lock", "RLock") && !isUnlockedSafely(statements[i+1:]) {
				t.Errorf("%s:%d: a panic would leave this mutex locked: defer the unlock, or use package locks",
					file, line(s))
			}
		}
	})
}

func listStatements(n ast.Node) []ast.Stmt {
	switch n := n.(type) {
	case *ast.BlockStmt:
		return n.List
	case *ast.CaseClause:
		return n.Body
	case *ast.CommClause:
		return n.Body
	}
	return nil
}

// callsMethod reports whether n calls or defers one of the methods, without arguments.
func callsMethod(n ast.Node, names ...string) bool {
	switch n := n.(type) {
	case *ast.ExprStmt:
		return callsMethod(n.X, names...)
	case *ast.DeferStmt:
		return callsMethod(n.Call, names...)
	case *ast.CallExpr:
		method, ok := n.Fun.(*ast.SelectorExpr)
		return ok && len(n.Args) == 0 && slices.Contains(names, method.Sel.Name)
	}
	return false
}

func isUnlockedSafely(following []ast.Stmt) bool {
	for _, s := range following {
		if callsMethod(s, "Unlock", "RUnlock", "unlockAndSignal") {
			return true
		}
		if slices.ContainsFunc(slices.Collect(ast.Preorder(s)), canPanic) {
			return false
		}
	}
	return false
}

// canPanic judges by syntax alone. It takes a single index to be that of an initialized map.
func canPanic(n ast.Node) bool {
	harmless := []string{
		"len", "append", "delete", "clear", "make", "int64", "maps.Clone", "maps.Keys", "slices.Collect", "cmp.Or",
		"time.Now", "time.Since", "time.Now().Add", "time.Now().Before",
	}
	isIndexed := func(x ast.Expr) bool { _, ok := x.(*ast.IndexExpr); return ok }
	switch n := n.(type) {
	case *ast.CallExpr:
		return !slices.Contains(harmless, types.ExprString(n.Fun)) && !callsMethod(n, "Unlock", "RUnlock")
	case *ast.IndexExpr:
		return isIndexed(n.X)
	case *ast.SelectorExpr:
		return isIndexed(n.X)
	case *ast.BinaryExpr:
		return slices.Contains([]token.Token{token.QUO, token.REM, token.SHL, token.SHR}, n.Op)
	case *ast.SliceExpr, *ast.TypeAssertExpr, *ast.RangeStmt, *ast.SendStmt:
		return true
	}
	return false
}

func TestNoServiceRecoversACriticalPanic(t *testing.T) {
	unchecked := map[string]int{}
	inspectRecoverable(t, func(file string, _ func(ast.Node) int, n ast.Node) {
		if call, ok := n.(*ast.CallExpr); ok && strings.HasPrefix(file, "services/") {
			switch types.ExprString(call.Fun) {
			case "recover":
				unchecked[file]++
			case "panics.ExitIfCritical":
				unchecked[file]--
			}
		}
	})
	for file, count := range unchecked {
		if count > 0 {
			t.Errorf("%s: pass the result of each recover to panics.ExitIfCritical", file)
		}
	}
}

// Goroutines come from package jobs, which recovers their panics, or each, which passes them on.
func TestGoroutinesAreSupervised(t *testing.T) {
	inv.Covers(t, "INV-L1")
	const (
		batches  = "it carries the calls between brokers, including those of replication"
		cancels  = "it only cancels a call"
		forgets  = "it only deletes a cache entry"
		guards   = "it wraps its work in a Guard of package jobs"
		recovers = "it serves requests, which recover their own panics"
		passesOn = "it passes panics to those who wait for it"
	)
	// docs/reference/jobs.md lists those whose panics end the broker.
	exempt := map[string]string{
		"services/broker/":                          "it owns the listeners, the store and the supervised loops",
		"services/segments/coordinator/seal.go":     guards,
		"services/fetch/windows.go":                 guards,
		"services/fetch/feedstream.go":              "its timer only signals a channel",
		"services/fetch/last.go":                    cancels,
		"services/api/gate/pass.go":                 guards,
		"services/kafka/api.go":                     cancels,
		"services/kafka/kafka.go":                   recovers,
		"services/kafka/overlap.go":                 recovers,
		"services/kafka/produce.go":                 forgets,
		"services/produce/each.go":                  passesOn,
		"services/produce/retrydedup/retrydedup.go": forgets,
		"services/segments/router/forward.go":       "it forwards appends, which is a part of replication",
		"services/segments/router/router.go":        "its tasks forward appends, or use a Guard",
		"services/segments/router/endstream.go":     guards,
		"services/segments/router/zone.go":          guards,
		"services/api/rpc/batch.go":                 batches,
		"services/api/rpc/batchserver.go":           recovers,
		"services/api/rpc/stall/stall.go":           cancels,
		"services/tier/backup/backup.go":            cancels,
		"services/tier/follow.go":                   cancels,
		"services/tier/tier.go":                     "it closes the buckets at shutdown",
		"services/transactions/transactions.go":     guards,
		"tiering/coldread/coldread.go":              passesOn,
		"tiering/coldread/flight.go":                cancels,
		"tiering/objectstore/gcsstore/":             "it calls a library that cannot be canceled",
		"tiering/objectstore/pipeline.go":           passesOn,
		"tiering/objectstore/retry/":                cancels,
	}
	unsupervised := []string{
		"sync.WaitGroup", "errgroup.Group", "errgroup.WithContext", "tasks.NewGroup", "time.AfterFunc",
	}
	inspectRecoverable(t, func(file string, line func(ast.Node) int, n ast.Node) {
		_, starts := n.(*ast.GoStmt)
		if name, ok := n.(*ast.SelectorExpr); ok {
			starts = slices.Contains(unsupervised, types.ExprString(name))
		}
		if starts && exempt[file] == "" && exempt[filepath.Dir(file)+"/"] == "" {
			t.Errorf("%s:%d: a panic in this goroutine would end the broker: use package jobs or each", file, line(n))
		}
	})
}
