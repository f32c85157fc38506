package sdk

import (
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client/clienttest"
	"github.com/malachilog/malachi/internal/testutil/testhost"
)

// TestExamplesPrintWhatTheySay runs each example of package client against a new broker.
func TestExamplesPrintWhatTheySay(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("make test ALL=1 runs it")
	}
	testhost.DependOn(t, "../../client")
	source, err := os.ReadFile("../../client/example_test.go")
	if err != nil {
		t.Fatal(err)
	}
	text := strings.ReplaceAll(string(source), "// Prints:", "// Output:")
	examples := strings.Count(text, "\nfunc Example")
	for range examples {
		broker := clienttest.Start(t)
		broker.CreateIndexedTopic(t, "orders")
		text = strings.Replace(text, `"127.0.0.1:4040"`, strconv.Quote(broker.URL()), 1)
	}
	file := filepath.Join(t.TempDir(), "example_test.go")
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	out, err := exec.CommandContext(t.Context(), "go", "test", "-v", "-vet=off", file).CombinedOutput()
	if passed := strings.Count(string(out), "--- PASS"); err != nil || passed == 0 || passed != examples {
		t.Fatalf("%d of %d examples passed: %v\n%s", passed, examples, err, out)
	}
}
