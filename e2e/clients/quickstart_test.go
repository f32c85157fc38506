// Package clients runs the quick starts in docs/develop/clients.md verbatim, and the programs in
// examples/.
package clients

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client/clienttest"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testguide"
)

const (
	root        = "../.."
	clientsPage = root + "/docs/develop/clients.md"
	// orders is what each example prints.
	orders = "order-1 created\norder-1 paid\norder-1 shipped\n"
)

// requirePackages returns the directory with the built SDK packages.
func requirePackages(t *testing.T) string {
	t.Helper()
	if testing.Short() || os.Getenv("SDK_PACKAGES") == "" {
		t.Skip("make quickstarts runs it")
	}
	return os.Getenv("SDK_PACKAGES")
}

// TestQuickStarts needs python3, node, npm, curl and grpcurl. Programs run twice, as users do.
func TestQuickStarts(t *testing.T) {
	requirePackages(t)
	t.Parallel()
	server := clienttest.Start(t).URL()
	for _, c := range []struct{ section, want, again, example string }{
		{"TypeScript", "u1 paid", "npx tsx orders.ts", `cp "$ROOT/examples/typescript/orders.ts" . && npx tsx orders.ts`},
		{"Python", "b'u1' b'paid'", ".venv/bin/python orders.py", `.venv/bin/python "$ROOT/examples/python/orders.py"`},
		{section: "curl", want: `"hello"`},
		{section: "grpcurl", want: `"text": "hello"`},
	} {
		t.Run(c.section, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			run(t, dir, server, quickStart(t, dir, clientsPage, c.section, server)+c.again, c.want)
			if c.example != "" {
				runExample(t, dir, server, c.example)
			}
			if c.section == "Python" {
				runStateGuide(t, dir)
			}
		})
	}
	t.Run("Go", func(t *testing.T) {
		t.Parallel()
		runExample(t, root, server, "go run ./examples/go")
		runExample(t, root, server, "go run ./examples/go/pipeline")
	})
	t.Run("generated code", func(t *testing.T) {
		t.Parallel()
		dir := t.TempDir()
		if err := os.CopyFS(filepath.Join(dir, "gen"), os.DirFS(root+"/gen/ts")); err != nil {
			t.Fatal(err)
		}
		script := quickStart(t, dir, "testdata/generated.md", "TypeScript", server) +
			`"$ROOT/sdk/typescript/node_modules/.bin/tsc" --noEmit --strict --module nodenext gen/malachi/v1/*.ts`
		// The quick start uses the same topic name.
		run(t, dir, server, "sed -i.orig 's/\"typescript\"/\"generated\"/' orders.ts\n"+script, "u1 paid")
	})
}

// runStateGuide runs the Python blocks of docs/develop/state.md as one program, in the quick
// start's directory.
func runStateGuide(t *testing.T, dir string) {
	t.Helper()
	table := &v1.PolicySettings{Compaction: new(true), TieringBucket: new("dir:" + t.TempDir())}
	broker := clienttest.Start(t)
	broker.CreateIndexedTopic(t, "accounts")
	admin := broker.Client(t).Admin()
	if _, err := admin.CreatePolicy(t.Context(), &v1.CreatePolicyRequest{Name: "table", Settings: table}); err != nil {
		t.Fatal(err)
	}
	if _, err := admin.CreateTopic(t.Context(), &v1.CreateTopicRequest{Name: "carts", Policy: "table"}); err != nil {
		t.Fatal(err)
	}
	program := testguide.Read(t, root+"/docs/develop/state.md").Language("python").Join(t)
	program = strings.ReplaceAll(program, "http://127.0.0.1:4040", broker.URL())
	write(t, filepath.Join(dir, "state.py"), program)
	run(t, dir, broker.URL(), ".venv/bin/python state.py", "balance 70\n{b'anna': b'tea'}\n")
}

// runExample checks that a second run gets only its own records: the first has committed.
func runExample(t *testing.T, dir, server, command string) {
	t.Helper()
	for range 2 {
		if out := run(t, dir, server, command, orders); strings.Count(out, "order-1") != 3 {
			t.Errorf("%s printed:\n%s", command, out)
		}
	}
}

func run(t *testing.T, dir, server, script, want string) string {
	t.Helper()
	checkout, err := filepath.Abs(root)
	if err != nil {
		t.Fatal(err)
	}
	shell := testguide.Shell{Dir: dir, Env: append(os.Environ(), "ROOT="+checkout, "MALACHI_SERVER="+server)}
	out, err := shell.Run(script)
	if err != nil {
		t.Fatal(err)
	}
	if !strings.Contains(out, want) {
		t.Fatalf("%s\nprinted:\n%s\nwant %q", script, out, want)
	}
	return out
}

// quickStart writes the program in a section of a page to a directory, and returns the section's
// commands.
func quickStart(t *testing.T, dir, page, section, server string) string {
	t.Helper()
	local := strings.NewReplacer(
		"127.0.0.1:4040", strings.TrimPrefix(server, "http://"), "/path/to/the/clone/bin/sdk", requirePackages(t))
	blocks := testguide.Read(t, page).Section(section)
	program := map[string]string{"Python": "orders.py", "TypeScript": "orders.ts", "Web page": "page.ts"}[section]
	for _, b := range blocks {
		if b.Language != "sh" {
			write(t, filepath.Join(dir, program), local.Replace(b.Code))
		}
	}
	return local.Replace(blocks.Language("sh").Join(t))
}

func write(t *testing.T, path, text string) {
	t.Helper()
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}
