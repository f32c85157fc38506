// Package ops runs the commands in the manual as a reader would.
package ops

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/malachilog/malachi/internal/testutil/testguide"
	"github.com/malachilog/malachi/internal/testutil/testhost"
)

func blocksOf(page string) testguide.Blocks { return testguide.Parse(page).Language("sh") }

var loopbacks atomic.Int32

// newLoopback returns an address that no other page, test run or `make run` uses. The brokers of
// the previous page can still be exiting. It needs Linux, where all of 127/8 is loopback. Elsewhere
// the pages share ports, so only one of the tests that run them may be parallel.
func newLoopback() string {
	if runtime.GOOS != "linux" {
		return "127.0.0.1"
	}
	return fmt.Sprintf("127.%d.%d.%d", 1+os.Getpid()>>8&0x7f, os.Getpid()&0xff, 1+loopbacks.Add(1)%250)
}

// runBlocks runs the blocks in one shell, so that definitions carry over, and returns the output of
// each.
func runBlocks(t *testing.T, blocks testguide.Blocks) (printed []string) {
	t.Helper()
	testhost.TakeSlot(t)
	dir, address := t.TempDir(), newLoopback()
	var script strings.Builder
	for i, b := range blocks {
		commands := strings.ReplaceAll(b.Code, "127.0.0.1", address)
		fmt.Fprintf(&script, "exec > %s/%d.out 2>&1\n%s\n", dir, i, commands)
	}
	run(t, dir, script.String())
	for i := range blocks {
		out, err := os.ReadFile(filepath.Join(dir, fmt.Sprintf("%d.out", i)))
		if err != nil {
			t.Fatal(err)
		}
		printed = append(printed, string(out))
	}
	return printed
}

// procedures lists the sections to run, in order, with patterns that their output must match.
var procedures = []struct {
	section string
	want    []string
}{
	{"Bootstrap a cluster", []string{`stored 1 record`, `(?m)^root +\w+ +\w+,\w+,\w+ `}},
	{"Add a broker", []string{`(?m)^\w+ +1 +active +yes .*:4440 `}},
	{"Replace a broker", []string{`has left the cluster`, `was decommissioned and has stopped`}},
	{"Move a broker to another machine", []string{`(?m)^\w+ +2 +active +yes .*:4540 `}},
	{"Rolling restart", []string{`(ok\n){4}`}},
	{"Restart after a long outage", nil},
	{"Lost disk", []string{` down for `, `(?m)^\w+ +\d+ +decommissioning +down for `}},
	{"Remove brokers", []string{`has left the cluster`}},
	{"Delete old records", []string{`deleted 0 records`, `would delete up to`, `sealed \d+ segment`}},
	{"Scale a topic", nil},
	{"Hot keys", []string{`(?m)^ +\d+ `}},
	{"Split a metadata shard (vnode)", []string{`(?m)^16 +active `, `(?m)^17 +active `, ` VNODE\n`}},
	{
		"Lost quorum",
		[]string{`exit code 6`, `shows cached data`, `(declared lost: .*\n.*){2}`, `(?m)^recovered`, `(?m)^third`},
	},
	{"Shrink to one broker", []string{`(?m)^root +\S+ +\w+ +- `}},
}

// procedureBlocks returns the shell blocks of page in the order of procedures.
func procedureBlocks(t *testing.T, page string) (blocks testguide.Blocks) {
	t.Helper()
	bySection := map[string]testguide.Blocks{}
	for _, b := range blocksOf(page) {
		bySection[b.Section] = append(bySection[b.Section], b)
	}
	for _, p := range procedures {
		if len(bySection[p.section]) == 0 {
			t.Fatalf("section %q has no commands", p.section)
		}
		blocks = append(blocks, bySection[p.section]...)
		delete(bySection, p.section)
	}
	for section := range bySection {
		t.Errorf("section %q is missing from procedures", section)
	}
	return blocks
}

func TestDocumentedProceduresWork(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("make test ALL=1 runs it")
	}
	var raw []byte
	for _, name := range []string{"operate/operations.md", "recover/disaster-recovery.md", "recover/lost-quorum.md"} {
		text, err := os.ReadFile("../../docs/" + name)
		if err != nil {
			t.Fatal(err)
		}
		raw = append(raw, text...)
	}
	blocks := procedureBlocks(t, string(raw))
	printed := map[string]string{}
	for i, out := range runBlocks(t, blocks) {
		printed[blocks[i].Section] += out
	}
	for _, procedure := range procedures {
		section := procedure.section
		for _, p := range procedure.want {
			if !regexp.MustCompile(p).MatchString(printed[section]) {
				t.Errorf("section %q does not print %s, but:\n%s", section, p, printed[section])
			}
		}
	}
}

// variable matches a placeholder in a documented message.
var variable = regexp.MustCompile(`…|\[…\]|\b[NMQAB]\b|\bID\b|"zone"`)

// wrappedString matches the line break inside a long string.
var wrappedString = regexp.MustCompile(`" ?\+\n\s*"`)

func TestDocumentedMessagesExistInSource(t *testing.T) {
	t.Parallel()
	page, err := os.ReadFile("../../docs/reference/messages.md")
	if err != nil {
		t.Fatal(err)
	}
	var source strings.Builder
	for _, tree := range []string{"../../services", "../../internal/core", "../../storage"} {
		err := filepath.WalkDir(tree, func(path string, _ fs.DirEntry, err error) error {
			if err != nil || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
				return err
			}
			text, err := os.ReadFile(path)
			source.Write(wrappedString.ReplaceAll(text, nil))
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	looked := 0
	_, tables, _ := strings.Cut(string(page), "## Exit code 78")
	for line := range strings.Lines(tables) {
		if !strings.HasPrefix(line, "| `") {
			continue
		}
		messages, _, _ := strings.Cut(line[2:], " | ")
		for _, m := range regexp.MustCompile("`([^`]+)`").FindAllStringSubmatch(messages, -1) {
			for _, part := range variable.Split(m[1], -1) {
				looked++
				if !strings.Contains(source.String(), strings.TrimSpace(part)) {
					t.Errorf("the documented message %q is not in the source", part)
				}
			}
		}
	}
	if looked < 40 {
		t.Errorf("found only %d message fragments in the tables", looked)
	}
}

// run executes the script in a temporary directory, then stops all processes that it started.
func run(t *testing.T, dir, script string) {
	t.Helper()
	work := filepath.Join(dir, "work")
	if err := os.Mkdir(work, 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.Symlink(filepath.Dir(testhost.Binary(t)), filepath.Join(dir, "bin")); err != nil {
		t.Fatal(err)
	}
	shell := testguide.Shell{Dir: work}
	for _, v := range os.Environ() {
		if !strings.HasPrefix(v, "MALACHI_") {
			shell.Env = append(shell.Env, v)
		}
	}
	shell.Env = append(shell.Env, "PATH="+filepath.Join(dir, "bin")+":"+os.Getenv("PATH"),
		"MALACHI_JOURNAL_FILE_BYTES=16MiB")
	_, err := shell.Run(script)
	if err == nil {
		return
	}
	outs, _ := filepath.Glob(filepath.Join(dir, "*.out"))
	logs, _ := filepath.Glob(filepath.Join(work, "*.log"))
	for _, name := range append(outs, logs...) {
		text, _ := os.ReadFile(name)
		t.Logf("--- %s\n%s", filepath.Base(name), text[max(0, len(text)-3000):])
	}
	t.Fatalf("the commands of the page end with %v", err)
}
