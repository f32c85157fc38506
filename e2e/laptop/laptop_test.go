// Package laptop checks the first day with Malachi on a developer's machine: in zsh, from a source
// archive, in a path with a space, and from a clone with the defaults of Git for Windows.
//
// The README names fixed ports, so these tests run one at a time, and only with `make laptop-test`.
package laptop

import (
	"context"
	"flag"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/malachilog/malachi/internal/testutil/testguide"
)

var isEnabled = flag.Bool("laptop", false, "run the README's commands on its ports")

// terminal is zsh in a directory.
type terminal struct {
	t *testing.T
	testguide.Shell
}

// openTerminal returns a terminal in a new directory, in which $REPO is the repository.
func openTerminal(t *testing.T) terminal {
	t.Helper()
	if !*isEnabled {
		t.Skip("make laptop-test runs it")
	}
	repository, err := filepath.Abs("../..")
	if err != nil {
		t.Fatal(err)
	}
	dir := filepath.Join(t.TempDir(), "Ann's Projects")
	if err := os.Mkdir(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	env := slices.DeleteFunc(os.Environ(), func(v string) bool {
		return strings.HasPrefix(v, "MALACHI_") || strings.HasPrefix(v, "MAKE") || strings.HasPrefix(v, "TF_")
	})
	return terminal{t, testguide.Shell{Program: "zsh", Dir: dir, Env: append(env, "REPO="+repository)}}
}

// openArchive returns a terminal in a copy of the sources that has no .git.
func openArchive(t *testing.T) terminal {
	t.Helper()
	term := openTerminal(t)
	term.run(`git -C "$REPO" ls-files -z --cached --others --exclude-standard |
		tar -C "$REPO" --null -T - -cf - | tar -xf -`)
	return term
}

// in returns a terminal in a new subdirectory, with more variables.
func (term terminal) in(subdirectory string, variables ...string) terminal {
	term.t.Helper()
	term.Dir = filepath.Join(term.Dir, subdirectory)
	term.Env = slices.Concat(term.Env, variables)
	if err := os.MkdirAll(term.Dir, 0o755); err != nil {
		term.t.Fatal(err)
	}
	return term
}

// run runs a script, whose output must contain each of want.
func (term terminal) run(script string, want ...string) string {
	term.t.Helper()
	out, err := term.Run(script)
	if err != nil {
		term.t.Fatal(err)
	}
	for _, text := range want {
		if !strings.Contains(out, text) {
			term.t.Fatalf("%s\ndid not print %q, but:\n%s", script, text, out)
		}
	}
	return out
}

func (term terminal) write(name, text string) {
	term.t.Helper()
	if err := os.WriteFile(filepath.Join(term.Dir, name), []byte(text), 0o644); err != nil {
		term.t.Fatal(err)
	}
}

// serve starts a server, waits until it prints ready, and calls use. It then presses Ctrl-C, after
// which the ports must become free.
func (term terminal) serve(script, ready string, ports []string, use func()) {
	term.t.Helper()
	if i := slices.IndexFunc(ports, isInUse); i >= 0 {
		term.t.Fatalf("port %s is in use: stop the program that has it", ports[i])
	}
	log, err := os.Create(filepath.Join(term.t.TempDir(), "log"))
	if err != nil {
		term.t.Fatal(err)
	}
	defer log.Close()
	printed := func() string {
		text, _ := os.ReadFile(log.Name())
		return string(text)
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Hour)
	defer cancel()
	server := term.Command(ctx, script)
	server.Stdout, server.Stderr = log, log
	if err := server.Start(); err != nil {
		term.t.Fatal(err)
	}
	running, exited := context.WithCancel(ctx)
	go func() { _ = server.Wait(); exited() }()
	defer interrupt(server, running)
	if !await(running, func() bool { return strings.Contains(printed(), ready) }) {
		term.t.Fatalf("%s ended before it printed %q:\n%s", script, ready, printed())
	}
	use()
	if running.Err() != nil {
		term.t.Fatalf("%s ended by itself:\n%s", script, printed())
	}
	interrupt(server, running)
	limit, cancelLimit := context.WithTimeout(ctx, 3*time.Minute)
	defer cancelLimit()
	if !await(limit, func() bool { return !slices.ContainsFunc(ports, isInUse) }) {
		term.t.Fatalf("%s left a server on one of the ports %v:\n%s", script, ports, printed())
	}
}

// interrupt presses Ctrl-C, and waits until running ends.
func interrupt(server *exec.Cmd, running context.Context) {
	if running.Err() == nil {
		_ = syscall.Kill(-server.Process.Pid, syscall.SIGINT)
	}
	<-running.Done()
}

// await reports whether a condition became true before ctx ended.
func await(ctx context.Context, isTrue func() bool) bool {
	for !isTrue() {
		select {
		case <-ctx.Done():
			return false
		case <-time.After(100 * time.Millisecond):
		}
	}
	return true
}

func isInUse(port string) bool {
	conn, err := net.Dial("tcp", "127.0.0.1:"+port)
	return err == nil && conn.Close() == nil
}
