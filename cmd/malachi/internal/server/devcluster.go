package server

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/files"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/process"
	"github.com/malachilog/malachi/storage"
)

// devNode is one broker process of a development cluster.
type devNode struct {
	number                      int
	folder, config, ready, log  string
	api, ops, rpc, raft, gossip string
	cmd                         *exec.Cmd
	exited                      chan struct{}
	err                         error
}

// runDevCluster runs one process per node, from a configuration file that it writes for each, until ctx ends or all have ended.
func runDevCluster(ctx context.Context, f devFlags, std terminal.Streams) error {
	// A child ends with the thread that started it: if this process dies, no broker is left behind.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	if f.readyFile != "" {
		if err := os.Remove(f.readyFile); err != nil && !errors.Is(err, os.ErrNotExist) {
			return fmt.Errorf("remove old ready file: %w", err)
		}
	}
	if _, err := os.Stat(filepath.Join(f.data, "MALACHI")); err == nil {
		return fmt.Errorf("%w: %s is the data folder of a single broker: name another for the nodes with --data", storage.ErrDataDirRefused, files.Absolute(f.data))
	}
	if err := os.MkdirAll(f.data, 0o750); err != nil {
		return fmt.Errorf("folder of the nodes: %w", err)
	}
	lock, err := lockDev(f.data)
	if err != nil {
		return err
	}
	nodes, err := planNodes(f)
	if err != nil {
		return err
	}
	defer func() {
		if err := lock.unlock(); err != nil {
			terminal.Say(std.Err, "malachi dev: nodes that were started by hand go on: %v", err)
			return
		}
		stopNodes(nodes, std)
		lock.awaitOthers(std)
	}()
	for _, n := range nodes {
		if err := n.start(std); err != nil {
			return fmt.Errorf("start node %d: %w", n.number, err)
		}
	}
	ready, err := awaitNodes(ctx, nodes, devLockPath(f.data))
	if err != nil || ready == nil {
		return err
	}
	if f.readyFile != "" {
		if err := process.WriteReady(f.readyFile, ready...); err != nil {
			return fmt.Errorf("write ready file: %w", err)
		}
	}
	greetCluster(ready, f, std)
	return watchNodes(ctx, nodes, std)
}

// planNodes gives every node its ports and folder, and writes its configuration.
func planNodes(f devFlags) ([]*devNode, error) {
	var nodes []*devNode
	var founders []string
	first := []string{defaultToLoopback(f.api), defaultToLoopback(f.ops), "", "", ""} // of node 1
	for i := 2; i < len(first); i++ {
		var err error
		if first[i], err = offsetPort(f.api, i); err != nil {
			return nil, err
		}
	}
	for i := range f.nodes {
		n := &devNode{number: i + 1, exited: make(chan struct{})}
		n.folder = filepath.Join(files.Absolute(f.data), fmt.Sprintf("node%d", n.number))
		n.config, n.ready, n.log = n.folder+".yaml", n.folder+".ready", n.folder+".log"
		for j, to := range []*string{&n.api, &n.ops, &n.rpc, &n.raft, &n.gossip} {
			var err error
			if *to, err = nodeAddress(first[j], 100*i); err != nil {
				return nil, err
			}
		}
		nodes, founders = append(nodes, n), append(founders, n.rpc)
	}
	for _, n := range nodes {
		text := strings.Join([]string{
			"# Written by `malachi dev --nodes`; it is written again at each start of that.",
			"data: " + strconv.Quote(n.folder), "api: " + n.api, "ops: " + n.ops, "rpc: " + n.rpc, "raft: " + n.raft, "gossip: " + n.gossip,
			fmt.Sprintf("bootstrap_expect: %d", len(nodes)), "founders: [" + strings.Join(founders, ", ") + "]", "join: [" + strings.Join(founders, ", ") + "]",
			"vnodes: 4", "disk_reserve: 64MiB", "log_level: " + f.logLevel, "",
		}, "\n")
		if bucket := f.bucketURL(); bucket != "" {
			text += "bucket: " + strconv.Quote(bucket) + "\n"
		}
		if len(f.hosts) > 0 {
			text += "allowed_hosts: " + strconv.Quote(strings.Join(f.hosts, ",")) + "\n"
		}
		if err := os.WriteFile(n.config, []byte(text), 0o644); err != nil {
			return nil, fmt.Errorf("write configuration: %w", err)
		}
	}
	return nodes, nil
}

// nodeAddress is an address with its port moved up; port 0 becomes one that is free now.
func nodeAddress(addr string, by int) (string, error) {
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return "", exit.Usage("address %q: want host:port", addr)
	}
	n, err := strconv.Atoi(port)
	if err != nil || n < 0 || n+by > 65535 {
		return "", exit.Usage("address %q: want a port from 0 to %d", addr, 65535-by)
	}
	if n > 0 {
		return net.JoinHostPort(host, strconv.Itoa(n+by)), nil
	}
	l, err := net.Listen("tcp", net.JoinHostPort(host, "0"))
	if err != nil {
		return "", fmt.Errorf("find a free port: %w", err)
	}
	return l.Addr().String(), l.Close()
}

func (n *devNode) start(std terminal.Streams) error {
	if err := os.Remove(n.ready); err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	n.cmd = exec.Command(files.Program(), "server", "--config", n.config, "--ready-file", n.ready)
	out := &prefixWriter{w: std.Err, prefix: fmt.Sprintf("node%d | ", n.number)}
	n.cmd.Stdout, n.cmd.Stderr = out, out
	n.cmd.SysProcAttr = process.Apart(syscall.SIGTERM)
	for _, v := range os.Environ() {
		if key, _, _ := strings.Cut(v, "="); !strings.HasPrefix(key, envPrefix) || key == envPrefix+"MUTATE" { // the file says it all
			n.cmd.Env = append(n.cmd.Env, v)
		}
	}
	if err := n.cmd.Start(); err != nil {
		return err
	}
	go func() { // it ends with the child
		n.err = n.cmd.Wait()
		close(n.exited)
	}()
	return nil
}

// prefixWriter puts the node's name before each line.
type prefixWriter struct {
	mu     sync.Mutex
	w      interface{ Write([]byte) (int, error) }
	prefix string
	line   []byte
}

// Write implements io.Writer.
func (p *prefixWriter) Write(b []byte) (int, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.line = append(p.line, b...)
	for {
		i := strings.IndexByte(string(p.line), '\n')
		if i < 0 {
			return len(b), nil
		}
		if _, err := p.w.Write(append([]byte(p.prefix), p.line[:i+1]...)); err != nil {
			return len(b), err
		}
		p.line = p.line[i+1:]
	}
}

// awaitNodes returns when all serve, or nil when ctx has ended.
func awaitNodes(ctx context.Context, nodes []*devNode, lock string) ([]process.Node, error) {
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	var all []process.Node
	for _, n := range nodes {
		for {
			one, err := process.ReadNode(n.ready)
			if err == nil {
				one.Restart = terminal.Quote(files.Program(), "server", "--config", n.config, "--end-with", lock)
				all = append(all, one)
				break
			}
			if !errors.Is(err, fs.ErrNotExist) {
				return nil, fmt.Errorf("ready file of node %d: %w", n.number, err)
			}
			select {
			case <-ctx.Done():
				return nil, nil
			case <-n.exited:
				return nil, fmt.Errorf("node %d ended before it served: %w", n.number, exitStatus(n.err))
			case <-tick.C:
			}
		}
	}
	return all, nil
}

// exitStatus passes the child's exit code on.
func exitStatus(err error) error {
	if err == nil {
		return errors.New("exit code 0")
	}
	return err
}

func greetCluster(ready []process.Node, f devFlags, std terminal.Streams) {
	terminal.Say(std.Err, "\nMalachi %s is ready: %d brokers, replication factor 3. Data is in %s.\n", f.version, len(ready), files.Absolute(f.data))
	for i, n := range ready {
		terminal.Say(std.Err, "  node %d  %s  pid %d  %s", i+1, n.ID, n.PID, n.API)
	}
	terminal.Say(std.Err, "\nA node that was killed starts again with its command, and ends with the others:\n")
	for _, n := range ready {
		terminal.Say(std.Err, "  %s", n.Restart)
	}
	m := shellCommandName()
	var servers []string
	for _, n := range ready {
		servers = append(servers, strings.TrimPrefix(n.API, "http://"))
	}
	terminal.Say(std.Err, "\nCommands ask any of these brokers:\n\n  export MALACHI_SERVER=%s", strings.Join(servers, ","))
	terminal.Say(std.Err, "  %s topic create greetings --ranges 4\n  echo hello | %s produce greetings\n  %s consume greetings --exit-at-end\n", m, m, m)
	terminal.Say(std.Err, "Stop all with Ctrl-C.")
}

// watchNodes returns when ctx has ended, or no node runs any more, be it one that was started again by hand.
func watchNodes(ctx context.Context, nodes []*devNode, std terminal.Streams) error {
	ended := make(chan *devNode)
	for _, n := range nodes {
		go func() { // it ends with the child, or with ctx
			select {
			case <-n.exited:
				select {
				case ended <- n:
				case <-ctx.Done():
				}
			case <-ctx.Done():
			}
		}()
	}
	for range nodes {
		select {
		case <-ctx.Done():
			return nil
		case n := <-ended:
			terminal.Say(std.Err, "malachi dev: node %d has ended (%v)", n.number, exitStatus(n.err))
		}
	}
	tick := time.NewTicker(restartDelay)
	defer tick.Stop()
	for slices.ContainsFunc(nodes, func(n *devNode) bool { return n.isAlive(ctx) }) {
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}
	}
	return errors.New("all nodes have ended")
}

// isAlive asks the node's operations port, whoever has started it.
func (n *devNode) isAlive(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, restartDelay)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+n.ops+"/livez", nil)
	if err != nil {
		return false
	}
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		return false
	}
	return res.Body.Close() == nil && res.StatusCode == http.StatusOK
}

// stopNodes drains the nodes that this process started.
func stopNodes(nodes []*devNode, std terminal.Streams) {
	for _, n := range nodes {
		if n.cmd == nil || n.cmd.Process == nil {
			continue
		}
		select {
		case <-n.exited:
		default:
			if err := n.cmd.Process.Signal(syscall.SIGTERM); err != nil && !errors.Is(err, os.ErrProcessDone) {
				terminal.Say(std.Err, "malachi dev: stop node %d: %v", n.number, err)
			}
		}
	}
	for _, n := range nodes {
		if n.cmd != nil && n.cmd.Process != nil {
			<-n.exited
		}
	}
}
