package target

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/internal/process"
)

// Process is a server. It can be started again after it has ended.
type Process struct {
	// Dir is the data directory. The output goes to Dir + ".log".
	Dir string

	args  []string
	env   []string
	ready func(context.Context) error

	child *process.Child // the last one that was started
}

// StartAll starts processes together, and waits until all are ready.
func StartAll(ctx context.Context, processes ...*Process) error {
	g, ctx := errgroup.WithContext(ctx)
	for _, p := range processes {
		g.Go(func() error { return p.start(ctx) })
	}
	return g.Wait()
}

func (p *Process) start(ctx context.Context) error {
	if err := os.MkdirAll(p.Dir, 0o700); err != nil {
		return err
	}
	out, err := os.OpenFile(p.Dir+".log", os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer func() { _ = out.Close() }()
	cmd := exec.Command(p.args[0], p.args[1:]...)
	cmd.Stdout, cmd.Stderr = out, out
	// The user's own settings and credentials must not reach the servers.
	cmd.Env = append(slices.DeleteFunc(os.Environ(), func(v string) bool {
		return strings.HasPrefix(v, "MALACHI_") || strings.HasPrefix(v, "AWS_") || strings.HasPrefix(v, "OTEL_")
	}), p.env...)
	cmd.SysProcAttr = process.Apart(syscall.SIGKILL)
	child, err := process.StartChild(cmd)
	if err != nil {
		return err
	}
	p.child = child
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	go func() {
		<-child.Exited
		cancel(fmt.Errorf("the process ended: %s", cmd.ProcessState))
	}()
	if err := Retry(ctx, p.ready); err != nil {
		log, _ := os.ReadFile(out.Name())
		return fmt.Errorf("start %s: %w; its log ends with %q", p.args[0], err, log[max(0, len(log)-600):])
	}
	return nil
}

// PID returns the ID of the last process that was started.
func (p *Process) PID() int { return p.child.Cmd.Process.Pid }

// Kill ends the process at once.
func (p *Process) Kill() {
	if p.child != nil {
		p.child.Kill()
	}
}

// servers implements the methods of Cluster that concern only its processes.
type servers []*Process

// Nodes implements Cluster.
func (s servers) Nodes() []*Process { return s }

// Stop implements Cluster.
func (s servers) Stop() {
	for _, p := range s {
		p.Kill()
	}
}
