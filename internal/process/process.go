// Package process runs brokers and other servers as child processes for benchmarks, demos and
// tests. It also defines the ready file that a broker writes once it serves requests.
//
// Start runs one goroutine until the process exits. The caller must stop the process.
package process

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"runtime"
	"sync"
	"syscall"
	"time"
)

// ErrEnded means that the process exited before it became ready.
var ErrEnded = errors.New("the broker ended before it was ready")

// Child is a process, running or ended. Safe for concurrent use.
type Child struct {
	// Cmd.ProcessState is valid once Exited is closed.
	Cmd    *exec.Cmd
	Exited chan struct{}
}

// Broker is a process of malachi dev or malachi server.
type Broker struct {
	*Child
	ready string
}

// Start runs a command with --ready-file, after removing any stale ready file.
func Start(cmd *exec.Cmd, ready string) (*Broker, error) {
	if err := os.Remove(ready); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("start broker: %w", err)
	}
	cmd.Args = append(cmd.Args, "--ready-file", ready)
	child, err := StartChild(cmd)
	if err != nil {
		return nil, fmt.Errorf("start broker: %w", err)
	}
	return &Broker{child, ready}, nil
}

// StartChild starts any program.
func StartChild(cmd *exec.Cmd) (*Child, error) {
	c := &Child{Cmd: cmd, Exited: make(chan struct{})}
	started := make(chan error)
	go func() {
		runtime.LockOSThread() // Pdeathsig fires when the parent thread exits
		err := cmd.Start()
		started <- err
		if err == nil {
			_ = cmd.Wait() // the exit status is in cmd.ProcessState
			close(c.Exited)
		}
	}()
	if err := <-started; err != nil {
		return nil, err
	}
	return c, nil
}

// Running reports whether the process has been started and has not ended.
func (b *Broker) Running() bool {
	if b == nil {
		return false
	}
	select {
	case <-b.Exited:
		return false
	default:
		return true
	}
}

// Await waits for the ready file and returns the broker's entry. It fails with ErrEnded or the
// cause of ctx.
func (b *Broker) Await(ctx context.Context) (Node, error) {
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	for {
		n, err := ReadNode(b.ready)
		if !errors.Is(err, fs.ErrNotExist) {
			return n, err
		}
		select {
		case <-tick.C:
		case <-b.Exited:
			return n, ErrEnded
		case <-ctx.Done():
			return n, fmt.Errorf("the broker is not ready: %w", context.Cause(ctx))
		}
	}
}

// Kill sends SIGKILL and waits for the process to exit. It is idempotent.
func (c *Child) Kill() {
	_ = c.Cmd.Process.Kill() // fails if it has already exited
	<-c.Exited
}

// Terminate sends SIGTERM and waits for the process to exit. If that takes longer than limit, it
// kills the process and returns false.
func (c *Child) Terminate(limit time.Duration) bool {
	_ = c.Cmd.Process.Signal(syscall.SIGTERM) // fails if it has already exited
	select {
	case <-c.Exited:
		return true
	case <-time.After(limit):
		c.Kill()
		return false
	}
}

// Node is one broker of a ready file. API and Ops are base URLs.
type Node struct {
	ID   string `json:"id"`
	PID  int    `json:"pid"`
	Data string `json:"data"`
	API  string `json:"api"`
	Ops  string `json:"ops"`
	// Restart is the command line that starts this broker again.
	Restart string `json:"restart"`
}

type readyFile struct {
	Nodes []Node `json:"nodes"`
}

// ReadNode returns the first broker in a ready file, or fs.ErrNotExist if it is not ready yet.
func ReadNode(path string) (Node, error) {
	b, err := os.ReadFile(path)
	if err != nil {
		return Node{}, err
	}
	var f readyFile
	if err := json.Unmarshal(b, &f); err != nil || len(f.Nodes) == 0 {
		return Node{}, fmt.Errorf("ready file holds %.200q", b)
	}
	return f.Nodes[0], nil
}

// WriteReady writes a ready file atomically.
func WriteReady(path string, nodes ...Node) error {
	body, err := json.Marshal(readyFile{nodes})
	if err != nil {
		return err
	}
	temp := path + ".tmp"
	if err := os.WriteFile(temp, append(body, '\n'), 0o644); err != nil {
		return err
	}
	return os.Rename(temp, path)
}

// Log collects process output. Safe for concurrent use.
type Log struct {
	mu  sync.Mutex
	buf bytes.Buffer
}

// Write implements io.Writer.
func (l *Log) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.buf.Write(b)
}

// String returns the output so far.
func (l *Log) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.buf.String()
}
