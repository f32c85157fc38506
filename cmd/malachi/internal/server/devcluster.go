package server

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net"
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
	"github.com/malachilog/malachi/internal/freeport"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/process"
	"github.com/malachilog/malachi/storage"
)

// devNode is one broker process of a development cluster.
type devNode struct {
	number                      int
	dataDir, config, ready, log string
	api, ops, rpc, raft, gossip string
	kafka                       string
	ownBucket                   string // see devFlags.ownBucketURL
	cmd                         *exec.Cmd
	exited                      chan struct{}
	err                         error
	zone                        string
	reported                    bool // its exit
	held                        bool // by stop-zone
}

func nodeDir(dataDir string, number int) string {
	return filepath.Join(files.Absolute(dataDir), fmt.Sprintf("node%d", number))
}

func (n *devNode) hasExited() bool {
	select {
	case <-n.exited:
		return true
	default:
		return false
	}
}

// runDevCluster runs one broker process per node, until ctx is cancelled or all have exited.
func runDevCluster(ctx context.Context, f devFlags, std terminal.Streams) error {
	// The parent-death signal, which prevents orphaned brokers, is tied to the thread that started
	// the child.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	if f.readyFile != "" {
		if err := os.Remove(f.readyFile); err != nil && !errors.Is(err, os.ErrNotExist) {
			return fmt.Errorf("remove old ready file: %w", err)
		}
	}
	if _, err := os.Stat(filepath.Join(f.data, "MALACHI")); err == nil {
		return fmt.Errorf("%w: %s belongs to a single broker: choose another --data for the nodes",
			storage.ErrDataDirRefused, files.Absolute(f.data))
	}
	if err := os.MkdirAll(f.data, 0o750); err != nil {
		return fmt.Errorf("create the nodes' directory: %w", err)
	}
	lock, err := lockDev(f.data)
	if err != nil {
		return err
	}
	var ports freeport.Set
	defer ports.Release()
	nodes, err := planNodes(f, &ports)
	if err != nil {
		return err
	}
	if err := f.forEachZoneRequest(func(_, _ string) error { return nil }); err != nil { // of an earlier run
		return err
	}
	defer func() {
		if err := lock.unlock(); err != nil {
			terminal.Say(std.Err, "malachi dev: cannot stop manually started nodes: %v", err)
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
	f.kafka = nodes[0].kafka
	greetCluster(ready, f, std)
	return watchNodes(ctx, nodes, f, std)
}

// planNodes assigns ports and a directory to each node, and writes its configuration.
func planNodes(f devFlags, ports *freeport.Set) ([]*devNode, error) {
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
		n := &devNode{number: i + 1, zone: f.zoneOf(i), ownBucket: f.ownBucketURL()}
		n.dataDir = nodeDir(f.data, n.number)
		n.config = n.dataDir + ".yaml"
		n.ready = n.dataDir + ".ready"
		n.log = n.dataDir + ".log"
		for j, to := range []*string{&n.api, &n.ops, &n.rpc, &n.raft, &n.gossip} {
			var err error
			if *to, err = pickPort(ports, first[j], 100*i); err != nil {
				return nil, err
			}
		}
		nodes, founders = append(nodes, n), append(founders, n.rpc)
	}
	for _, n := range nodes {
		if f.kafka != "" {
			var err error
			if n.kafka, err = pickPort(ports, f.kafka, 100*(n.number-1)); err != nil {
				return nil, err
			}
		}
		if err := n.writeConfig(f.listNodeSettings(n, founders)); err != nil {
			return nil, fmt.Errorf("write configuration: %w", err)
		}
	}
	return nodes, nil
}

// listNodeSettings returns the configuration of a node. An empty value stands for the default.
func (f devFlags) listNodeSettings(n *devNode, founders []string) map[string]string {
	all := map[string]string{
		"data": n.dataDir, "api": n.api, "ops": n.ops, "rpc": n.rpc, "raft": n.raft, "gossip": n.gossip,
		"bootstrap_expect": strconv.Itoa(len(founders)),
		"founders":         strings.Join(founders, ","), "join": strings.Join(founders, ","),
		"slot": fmt.Sprintf("node%d", n.number), "vnodes": "4", "disk_reserve": "64MiB", "log_level": f.logLevel,
		"memory": fmt.Sprintf("%dMiB", f.chooseMemory()>>20), "bucket": f.bucketURL(),
		"allowed_hosts": strings.Join(f.hosts, ","), "admin_keys": strings.Join(f.adminKeys, ","),
		"kafka": n.kafka, "kafka_auto_create": strconv.FormatBool(f.kafkaAutoCreate), "kafka_ignore_guarantees": "true",
	}
	maps.Copy(all, f.settings)
	if n.zone != "" {
		all["attributes"] = strings.Trim(all["attributes"]+",zone="+n.zone, ",")
	}
	return all
}

func (n *devNode) writeConfig(values map[string]string) error {
	text := "# Generated by `malachi dev --nodes` and overwritten at each start.\n"
	for _, key := range keyNames() {
		if value := values[key]; value != "" {
			text += key + ": " + strconv.Quote(value) + "\n"
		}
	}
	// A setting can be a password, and an existing file would keep its permissions.
	if err := os.Remove(n.config); err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	return os.WriteFile(n.config, []byte(text), 0o600)
}

// pickPort adds by to the port of addr, or reserves a free port if it is 0.
func pickPort(ports *freeport.Set, addr string, by int) (string, error) {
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
	free, err := ports.Reserve(host, 1)
	if err != nil {
		return "", err
	}
	return free[0], nil
}

func (n *devNode) start(std terminal.Streams) error {
	if err := os.Remove(n.ready); err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	n.cmd = exec.Command(files.Program(),
		"server", "--config", n.config, "--ready-file", n.ready, "--dev-bucket", n.ownBucket)
	out := &prefixWriter{w: std.Err, prefix: fmt.Sprintf("node%d | ", n.number)}
	n.cmd.Stdout, n.cmd.Stderr = out, out
	n.cmd.SysProcAttr = process.Apart(syscall.SIGTERM)
	for _, v := range os.Environ() {
		if key, _, _ := strings.Cut(v, "="); !strings.HasPrefix(key, envPrefix) || key == envPrefix+"MUTATE" {
			// Only the file configures a node.
			n.cmd.Env = append(n.cmd.Env, v)
		}
	}
	if err := n.cmd.Start(); err != nil {
		return err
	}
	n.exited, n.reported = make(chan struct{}), false
	go func() { // exits with the child
		n.err = n.cmd.Wait()
		close(n.exited)
	}()
	return nil
}

// prefixWriter prepends a prefix to each line.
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

// awaitNodes waits until all nodes are ready, and returns each with a restart command that ties the
// node's lifetime to the lock file. It fails if a node exits, and returns nil if ctx is cancelled.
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
				return nil, fmt.Errorf("node %d exited before it was ready: %w", n.number, exitStatus(n.err))
			case <-tick.C:
			}
		}
	}
	return all, nil
}

// exitStatus returns a non-nil error that describes how a child exited.
func exitStatus(err error) error {
	if err == nil {
		return errors.New("exit code 0")
	}
	return err
}

func greetCluster(ready []process.Node, f devFlags, std terminal.Streams) {
	terminal.Say(std.Err, "\nMalachi %s is ready: %d brokers, replication factor 3. Data is in %s.\n",
		f.version, len(ready), files.Absolute(f.data))
	for i, n := range ready {
		line := fmt.Sprintf("  node %d  %s  pid %d  %s", i+1, n.ID, n.PID, n.API)
		if f.zones > 0 {
			line += "  zone " + f.zoneOf(i)
		}
		terminal.Say(std.Err, "%s", line)
	}
	terminal.Say(std.Err, "\nTo restart a killed node, run its command. It will stop with the others:\n")
	for _, n := range ready {
		terminal.Say(std.Err, "  %s", n.Restart)
	}
	f.printZoneHint(std)
	m := shellCommandName()
	var servers []string
	for _, n := range ready {
		servers = append(servers, strings.TrimPrefix(n.API, "http://"))
	}
	terminal.Say(std.Err, "")
	f.printKeyHint(std)
	terminal.Say(std.Err, "To use the cluster:\n\n  export MALACHI_SERVER=%s", strings.Join(servers, ","))
	terminal.Say(std.Err, "  %s topic create greetings --ranges 4\n  echo hello | %s "+
		"produce greetings\n  %s consume greetings --exit-at-end\n", m, m, m)
	if f.kafka != "" {
		terminal.Say(std.Err, "Kafka clients connect to %s.\n", f.kafka)
	}
	terminal.Say(std.Err, "Console: %s/  Stop all with Ctrl-C.", ready[0].API)
}

// watchNodes serves the zone commands until ctx is cancelled or all nodes, including manually
// restarted ones, have exited. It keeps waiting for a stopped zone.
func watchNodes(ctx context.Context, nodes []*devNode, f devFlags, std terminal.Streams) error {
	reportExits := func() {
		for _, n := range nodes {
			if n.hasExited() && !n.reported {
				n.reported = true
				terminal.Say(std.Err, "malachi dev: node %d has exited (%v)", n.number, exitStatus(n.err))
			}
		}
	}
	for pause.For(ctx, devPollInterval) == nil {
		reportExits()
		if err := f.forEachZoneRequest(func(action, zone string) error {
			defer reportExits()
			return applyZoneRequest(ctx, nodes, action, zone, std)
		}); err != nil {
			return err
		}
		if !slices.ContainsFunc(nodes, func(n *devNode) bool { return n.held || !n.reported }) &&
			!slices.ContainsFunc(nodes, func(n *devNode) bool { return n.isAlive(ctx) }) && ctx.Err() == nil {
			return errors.New("all nodes have exited")
		}
	}
	return nil
}

// isAlive connects to the operations port, which also detects a manually restarted node.
func (n *devNode) isAlive(ctx context.Context) bool {
	conn, err := (&net.Dialer{Timeout: restartDelay}).DialContext(ctx, "tcp", n.ops)
	return err == nil && conn.Close() == nil
}

// stopNodes drains the nodes that this process started.
func stopNodes(nodes []*devNode, std terminal.Streams) {
	for _, n := range nodes {
		if n.cmd == nil || n.cmd.Process == nil {
			continue
		}
		if err := n.cmd.Process.Signal(syscall.SIGTERM); err != nil && !errors.Is(err, os.ErrProcessDone) {
			terminal.Say(std.Err, "malachi dev: stop node %d: %v", n.number, err)
		}
	}
	for _, n := range nodes {
		if n.cmd != nil && n.cmd.Process != nil {
			<-n.exited
		}
	}
}
