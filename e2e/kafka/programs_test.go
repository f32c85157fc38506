package kafka

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/testcluster"
	"github.com/malachilog/malachi/internal/process"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// findInstalled returns the last path that matches a pattern, for a test of the long suite.
func findInstalled(t testing.TB, pattern, advice string) string {
	t.Helper()
	if testing.Short() {
		t.Skip("runs third-party programs")
	}
	pattern, err := filepath.Abs(pattern)
	check(t, err)
	found, _ := filepath.Glob(pattern)
	if found == nil && os.Getenv("CI") != "true" {
		t.Skipf("%s is missing: %s", pattern, advice)
	} else if found == nil {
		t.Fatalf("%s is missing: %s", pattern, advice)
	}
	return found[len(found)-1]
}

func findTool(t testing.TB, name string) string {
	t.Helper()
	return findInstalled(t, "../../.tools/"+name, "run make kafka-programs")
}

// findJava returns the command that runs a class from the jars of a tool. Its tests do not run in
// parallel, because a JVM takes a whole core while it starts.
func findJava(t testing.TB, tool string) []string {
	t.Helper()
	return []string{
		"java",
		"-cp",
		findTool(t, tool) + "/*",
		"-Xms256m",
		"-Xmx512m",
		"-XX:MetaspaceSize=256m", // no full collections while classes are loaded
		"-XX:+UnlockDiagnosticVMOptions",
		"-XX:-BytecodeVerificationRemote",
		"-XX:TieredStopAtLevel=1",
		"-XX:+UseSerialGC",
		"-XX:-UsePerfData",
		"-Djava.io.tmpdir=" + t.TempDir(),
		"-Dlog4j2.configurationFile=testdata/log4j2.properties",
	}
}

// writeProperties returns a file with one line for each word of the texts.
func writeProperties(t testing.TB, texts ...string) string {
	path, words := filepath.Join(t.TempDir(), "properties"), strings.Fields(strings.Join(texts, " "))
	check(t, os.WriteFile(path, []byte(strings.Join(words, "\n")), 0o600))
	return path
}

// program is a child process, which ends with its test.
type program struct {
	cmd      *exec.Cmd
	out, log process.Log
	exited   chan struct{}
}

func launch(t testing.TB, command []string, args ...string) *program {
	testhost.DependOn(t, "testdata")
	cmd := exec.CommandContext(t.Context(), command[0], slices.Concat(command[1:], args)...)
	p := &program{cmd: cmd, exited: make(chan struct{})}
	cmd.Stdout, cmd.Stderr, cmd.WaitDelay = &p.out, &p.log, testwait.Limit
	check(t, cmd.Start())
	go func() {
		defer close(p.exited)
		cmd.Wait()
	}()
	t.Cleanup(func() {
		<-p.exited
		if t.Failed() {
			out, log := p.out.String(), p.log.String()
			t.Logf("%v:\n%s\n%s", args, out[max(0, len(out)-2000):], log[max(0, len(log)-30_000):])
		}
	})
	return p
}

func (p *program) hasExited() bool {
	select {
	case <-p.exited:
		return true
	default:
		return false
	}
}

func (p *program) kill() {
	p.cmd.Process.Kill()
	<-p.exited
}

// await is testwait.NoError, but fails if the program exits first.
func (p *program) await(t testing.TB, what string, try func() error) {
	t.Helper()
	testwait.NoError(t, what, func() error {
		exited, err := p.hasExited(), try()
		if exited && err != nil {
			t.Fatalf("the program exited before %s: %v", what, err)
		} else if err != nil {
			<-time.After(400 * time.Millisecond) // frequent attempts would take the program's CPU
		}
		return err
	})
}

// finish waits for the program's success, and returns its output.
func (p *program) finish(t testing.TB) string {
	t.Helper()
	testwait.Until(t, "the program exits", p.hasExited)
	if !p.cmd.ProcessState.Success() {
		check(t, errors.New(p.cmd.ProcessState.String()))
	}
	return p.out.String()
}

// startKillable starts three broker processes, and returns their bootstrap.servers.
func startKillable(t testing.TB) (*cluster, string) {
	c := start(t, testcluster.NewProcesses(t, 3, testhost.Binary(t)))
	return c, strings.Join(c.seeds, ",")
}

// killEach calls progress with all brokers up, and then while each in turn is killed. So every
// partition loses its leader, and every group its coordinator.
func (c *cluster) killEach(progress func()) {
	progress()
	for _, b := range c.Brokers {
		b.Kill()
		progress()
		b.Start()
	}
}
