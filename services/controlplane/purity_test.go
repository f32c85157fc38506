package controlplane

import (
	"go/ast"
	"go/parser"
	"go/token"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
)

// pureImports lists what a state machine may import: no clock, I/O or randomness.
var pureImports = map[string]bool{
	"bufio":                            true,
	"bytes":                            true,
	"context":                          true, // it is only passed on
	"cmp":                              true,
	"encoding/asn1":                    true,
	"encoding/json":                    true,
	"encoding/base64":                  true,
	"encoding/binary":                  true,
	"encoding/hex":                     true,
	"crypto/hkdf":                      true,
	"crypto/pbkdf2":                    true,
	"crypto/sha512":                    true,
	"crypto/subtle":                    true,
	"crypto/hmac":                      true,
	"crypto/sha256":                    true,
	"errors":                           true,
	"fmt":                              true,
	"hash":                             true,
	"hash/crc32":                       true,
	"io":                               true,
	"iter":                             true,
	"maps":                             true,
	"math":                             true,
	"math/big":                         true,
	"net/url":                          true, // for percent-encoding
	"regexp":                           true,
	"math/bits":                        true,
	"reflect":                          true, // for struct fields, whose order is fixed
	"slices":                           true,
	"sort":                             true,
	"strconv":                          true,
	"strings":                          true,
	"unicode":                          true, // its tables change with Go, so a command may use only IsControl
	"unicode/utf8":                     true,
	"unique":                           true,
	"time":                             true, // for durations: see pureTime
	"github.com/cespare/xxhash/v2":     true,
	"github.com/google/btree":          true,
	"google.golang.org/protobuf/proto": true,
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1":        true,
	"github.com/malachilog/malachi/internal/core/access":           true,
	"github.com/malachilog/malachi/internal/core/demand":           true, // a shard only stores a Decision
	"github.com/malachilog/malachi/internal/core/fairshare":        true,
	"github.com/malachilog/malachi/internal/core/frontier":         true,
	"github.com/malachilog/malachi/internal/core/group":            true,
	"github.com/malachilog/malachi/internal/core/group/classic":    true,
	"github.com/malachilog/malachi/internal/core/group/consumer":   true,
	"github.com/malachilog/malachi/internal/core/group/membership": true,
	"github.com/malachilog/malachi/internal/core/mirror":           true,
	"github.com/malachilog/malachi/internal/core/partition":        true,
	"github.com/malachilog/malachi/internal/core/placement":        true,
	"github.com/malachilog/malachi/internal/core/space":            true,
	"github.com/malachilog/malachi/internal/core/transaction":      true,
	"github.com/malachilog/malachi/internal/schema":                true,
	"github.com/malachilog/malachi/internal/schema/registry":       true, // a shard runs only ApplyEdit
	"github.com/malachilog/malachi/internal/sizes":                 true, // constant, except in test binaries
	"github.com/malachilog/malachi/services/controlplane/metadata": true,
	"github.com/malachilog/malachi/storage":                        true,
	"github.com/malachilog/malachi/storage/batch":                  true,
	"github.com/malachilog/malachi/storage/compaction":             true,
	"github.com/malachilog/malachi/storage/keyindex":               true,
	"github.com/malachilog/malachi/storage/producers":              true,
	"github.com/malachilog/malachi/storage/timeindex":              true,
	"github.com/malachilog/malachi/tiering":                        true,
	"github.com/malachilog/malachi/tiering/page":                   true,
	"github.com/malachilog/malachi/tiering/policy/override":        true,
	"github.com/malachilog/malachi/tiering/policy/retainrules":     true,
	"github.com/malachilog/malachi/tiering/policy/topicconfig":     true,
}

// pureTime lists the names in package time that do not read the clock.
var pureTime = map[string]bool{
	"Duration": true, "Millisecond": true, "Second": true, "Minute": true, "Hour": true, "ParseDuration": true,
}

// impurities reports the nondeterministic constructs in a file.
func impurities(f *ast.File) []string {
	var out []string
	for _, i := range f.Imports {
		path, err := strconv.Unquote(i.Path.Value)
		if err != nil || !pureImports[path] {
			out = append(out, "imports "+i.Path.Value)
		}
	}
	ast.Inspect(f, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.GoStmt:
			out = append(out, "starts a goroutine")
		case *ast.SelectStmt:
			out = append(out, "selects")
		case *ast.ChanType:
			out = append(out, "has a channel")
		case *ast.GenDecl:
			for _, s := range n.Specs {
				if v, ok := s.(*ast.ValueSpec); ok && n.Tok == token.VAR && len(v.Values) == 0 &&
					f.Scope.Lookup(v.Names[0].Name) != nil {
					out = append(out, "has the global variable "+v.Names[0].Name)
				}
			}
		case *ast.SelectorExpr:
			if x, ok := n.X.(*ast.Ident); ok && ((x.Name == "fmt" && strings.HasPrefix(n.Sel.Name, "Print")) ||
				(x.Name == "fmt" && strings.HasPrefix(n.Sel.Name, "Scan"))) {
				out = append(out, "calls fmt."+n.Sel.Name)
			}
			if x, ok := n.X.(*ast.Ident); ok && x.Name == "time" && !pureTime[n.Sel.Name] {
				out = append(out, "uses time."+n.Sel.Name)
			}
		}
		return true
	})
	return out
}

func TestStateMachinesArePure(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M2")
	const core = "../../internal/core/"
	pure := []string{
		"metadata", "root", "../../tiering/page", core + "access", core + "placement", core + "frontier",
		core + "transaction", core + "group", core + "group/classic", core + "group/consumer",
		core + "group/membership", core + "space",
	}
	for _, dir := range pure {
		names, err := filepath.Glob(filepath.Join(dir, "*.go"))
		if err != nil {
			t.Fatal(err)
		}
		files := 0
		for _, name := range names {
			if strings.HasSuffix(name, "_test.go") {
				continue
			}
			f, err := parser.ParseFile(token.NewFileSet(), name, nil, 0)
			if err != nil {
				t.Fatal(err)
			}
			files++
			for _, what := range impurities(f) {
				t.Errorf("got %s %s, want a pure package", name, what)
			}
		}
		if files < 2 {
			t.Errorf("only %d files in %s", files, dir)
		}
	}
	// Verify that the check detects violations.
	bad, err := parser.ParseFile(token.NewFileSet(), "bad.go", `package bad
import ("math/rand"; "os"; "time")
var counter int
func f() { go f(); _ = time.Now(); _ = os.Getpid(); _ = rand.Int(); _ = make(chan int); fmt.Println(counter) }`, 0)
	if err != nil {
		t.Fatal(err)
	}
	if found := impurities(bad); len(found) != 7 {
		t.Errorf("of 7 impurities it sees %d: %v", len(found), found)
	}
}
