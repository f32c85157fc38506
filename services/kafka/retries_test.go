package kafka

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/inv"
)

func TestAPIsReportOnlyTheirRetryableCodes(t *testing.T) {
	inv.Covers(t, "INV-W13")
	for api, listed := range retryableCodes {
		for number := int16(1); number < 200; number++ {
			code := kerr.TypedErrorForCode(number)
			if code == kerr.UnknownServerError { // the number is not assigned
				continue
			}
			want := code
			if isRetryable(code) && !slices.Contains(listed, code) {
				want = listed[0]
			}
			if got, _ := (&Call{api: api}).Report(t.Context(), code); got != want.Code {
				t.Fatalf("%s reports %s as %v, want %s", api.Name(), code.Message, kerr.ErrorForCode(got), want.Message)
			}
		}
	}
	if got := restrictCode(kmsg.DescribeCluster, kerr.NotController); got.Retriable {
		t.Errorf("an API without an entry returns %v, want a final code", got)
	}
}

// A handler that took the number of a code itself could put any code into a response.
func TestRetryableCodesPassThroughReport(t *testing.T) {
	inv.Covers(t, "INV-W13")
	final := []string{
		"kerr.UnsupportedVersion", "kerr.RebootstrapRequired", "kerr.InvalidTopicException",
		"kerr.TopicAuthorizationFailed",
	}
	own, _ := filepath.Glob("*.go")
	nested, _ := filepath.Glob("*/*.go")
	files := token.NewFileSet()
	for _, path := range append(own, nested...) {
		if strings.HasSuffix(path, "_test.go") || filepath.Dir(path) == "source" { // which is a client
			continue
		}
		file, err := parser.ParseFile(files, path, nil, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		ast.Inspect(file, func(node ast.Node) bool {
			switch n := node.(type) {
			case *ast.FuncDecl:
				return n.Name.Name != "Report"
			case *ast.BinaryExpr:
				return n.Op != token.EQL && n.Op != token.NEQ
			case *ast.SelectorExpr:
				if n.Sel.Name == "Code" && !slices.Contains(final, types.ExprString(n.X)) {
					t.Errorf("%s: got %s, want a result of Call.Report", files.Position(n.Pos()), types.ExprString(n))
				}
			}
			return true
		})
	}
}
