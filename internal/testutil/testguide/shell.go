package testguide

import (
	"cmp"
	"context"
	"fmt"
	"os/exec"
	"syscall"
	"time"
)

// Timeout only ends a script that would hang. A build without caches takes minutes.
const Timeout = 12 * time.Minute

// Shell is a reader's terminal. Unlike a reader's, it ends a script at the first command that
// fails.
type Shell struct {
	Program string // bash, which is the default, or zsh
	Dir     string
	Env     []string
	Prelude string // precedes every script, for example with the guide's functions
}

// Command returns the command that runs a script. The end of ctx kills it with its children.
func (s Shell) Command(ctx context.Context, script string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, cmp.Or(s.Program, "bash"), "-eo", "pipefail", "-c", s.Prelude+"\n"+script)
	cmd.Dir = s.Dir
	cmd.Env = s.Env
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	cmd.WaitDelay = 10 * time.Second // for a child that keeps the output open
	return cmd
}

// Run runs a script, kills the processes that it leaves, and returns both of its output streams.
// The error includes the script and its output.
func (s Shell) Run(script string) (string, error) {
	// A test's context would end before the test's cleanups, which also run scripts.
	ctx, cancel := context.WithTimeout(context.Background(), Timeout)
	defer cancel()
	cmd := s.Command(ctx, script)
	out, err := cmd.CombinedOutput()
	if cmd.Process != nil {
		_ = cmd.Cancel() // fails if no process is left
	}
	if err != nil {
		err = fmt.Errorf("%s\n%w\n%s", script, err, out)
	}
	return string(out), err
}
