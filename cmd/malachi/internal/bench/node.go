package bench

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/server"
	"github.com/malachilog/malachi/internal/process"
)

const (
	startWithin = 30 * time.Second
	stopWithin  = 30 * time.Second
)

// Node is a temporary broker process, or the first broker of a temporary cluster.
type Node struct {
	process.Node
	dir    string
	broker *process.Broker
	stderr process.Log
}

// Kind selects the brokers that StartNode starts.
type Kind int

// Single is one broker, Tiered one broker with a directory bucket, and Three a cluster.
const (
	Single Kind = iota
	Tiered
	Three
)

// StartNode runs `exe dev` in a new directory under parent, or under the temporary directory if
// that is empty, and waits until it is ready.
func StartNode(ctx context.Context, exe, parent string, kind Kind) (_ *Node, err error) {
	n := &Node{}
	if n.dir, err = os.MkdirTemp(parent, "malachi-bench-"); err != nil {
		return nil, fmt.Errorf("start broker: %w", err)
	}
	cmd := exec.Command(exe, "dev", "--data", filepath.Join(n.dir, "data"),
		"--api", "127.0.0.1:0", "--ops", "127.0.0.1:0", "--log-level", "warn")
	if kind != Tiered {
		cmd.Args = append(cmd.Args, "--bucket", "none")
	}
	nodes := 1
	if kind == Three {
		nodes = 3
	}
	// A benchmark measures brokers that are sized as in production.
	cmd.Args = append(cmd.Args, "--nodes", fmt.Sprint(nodes), "--memory", fmt.Sprint(server.DefaultMemory(nodes)))
	cmd.Stderr = &n.stderr
	// Shield the broker from Ctrl-C, but kill it if this process dies.
	cmd.SysProcAttr = process.Apart(syscall.SIGKILL)
	if n.broker, err = process.Start(cmd, filepath.Join(n.dir, "ready.json")); err != nil {
		return nil, errors.Join(err, os.RemoveAll(n.dir))
	}
	ctx, cancel := context.WithTimeout(ctx, startWithin)
	defer cancel()
	if n.Node, err = n.broker.Await(ctx); err != nil {
		return nil, errors.Join(fmt.Errorf("start broker: %w: %s", err, strings.TrimSpace(n.stderr.String())), n.Stop())
	}
	return n, nil
}

// Dir returns the parent of the broker's data directory.
func (n *Node) Dir() string { return n.dir }

// Stop shuts the broker down and removes its directory. It returns an error after an unclean exit.
func (n *Node) Stop() error {
	var err error
	if !n.broker.Terminate(stopWithin) {
		err = fmt.Errorf("the broker did not stop within %s", stopWithin)
	} else if end := n.broker.Cmd.ProcessState; !end.Success() {
		err = fmt.Errorf("the broker failed: %s: %s", end, strings.TrimSpace(n.stderr.String()))
	}
	return errors.Join(err, os.RemoveAll(n.dir))
}
