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

	"github.com/malachilog/malachi/internal/process"
)

const (
	startWithin = 30 * time.Second
	stopWithin  = 30 * time.Second
)

// Node is a broker process of our own, or the first of several, on a folder of its own. It is stopped and its folder removed by Stop.
type Node struct {
	process.Node
	dir    string
	broker *process.Broker
	stderr process.Log
}

// Kind says which brokers StartNode starts.
type Kind int

// One broker; one whose closed segments go to a bucket in its folder; three brokers.
const (
	Single Kind = iota
	Tiered
	Three
)

// StartNode starts `exe dev` on a new folder in parent ("": the system's temporary folder) and waits until it is ready.
func StartNode(ctx context.Context, exe, parent string, kind Kind) (_ *Node, err error) {
	n := &Node{}
	if n.dir, err = os.MkdirTemp(parent, "malachi-bench-"); err != nil {
		return nil, fmt.Errorf("start broker: %w", err)
	}
	cmd := exec.Command(exe, "dev", "--data", filepath.Join(n.dir, "data"), "--api", "127.0.0.1:0", "--ops", "127.0.0.1:0", "--log-level", "warn")
	if kind != Tiered {
		cmd.Args = append(cmd.Args, "--bucket", "none")
	}
	if kind == Three {
		cmd.Args = append(cmd.Args, "--nodes", "3")
	}
	cmd.Stderr = &n.stderr
	// Ctrl-C is for us: we stop it ourselves. If we are killed, it ends with us.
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

// Dir is the folder in which the broker's data folder lies: the file system to measure.
func (n *Node) Dir() string { return n.dir }

// Stop drains the broker, waits for its end and removes the folder. An error says that it did not end well.
func (n *Node) Stop() error {
	err := n.broker.Cmd.Process.Signal(syscall.SIGTERM)
	if errors.Is(err, os.ErrProcessDone) {
		err = nil
	}
	patience := time.NewTimer(stopWithin)
	defer patience.Stop()
	select {
	case <-n.broker.Exited:
		if end := n.broker.Cmd.ProcessState; !end.Success() {
			err = errors.Join(err, fmt.Errorf("the broker ended badly: %s: %s", end, strings.TrimSpace(n.stderr.String())))
		}
	case <-patience.C:
		n.broker.Kill()
		err = errors.Join(err, fmt.Errorf("the broker did not stop within %s", stopWithin))
	}
	return errors.Join(err, os.RemoveAll(n.dir))
}
