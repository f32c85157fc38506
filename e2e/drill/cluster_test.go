// Package drill runs brokers as separate processes, injects faults, and compares what consumers
// read with a ledger of acknowledged records. A drill fails if its fault did not take effect.
package drill

import (
	"cmp"
	"context"
	"flag"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/process"
	"github.com/malachilog/malachi/internal/testport"
)

// waitTimeout is the timeout for operations that a healthy cluster completes immediately.
const waitTimeout = 40 * time.Second

// node is one broker process.
type node struct {
	t        *testing.T
	number   int
	dir      string // configuration, data and ready file
	data     string
	ports    []string // api, ops, rpc, raft, gossip
	name     string   // if set, the broker advertises it and listens on every interface
	extra    string   // configuration lines
	wrap     []string // put before the command, such as one that enters a network namespace
	hostname string   // set by wrap, if any
	zone     string   // if set, the broker's attribute of that name
	slot     string   // if set, the setting of that name
	id       string
	*process.Broker
	log process.Log // of all processes
}

// cluster is some brokers and the binary that they run.
type cluster struct {
	t      *testing.T
	binary string
	nodes  []*node
	// explained lists substrings of the ERROR lines that the fault is expected to cause.
	explained []string
}

// binaries is the build output directory.
var binaries string

// TestMain removes the built binaries.
func TestMain(m *testing.M) {
	var err error
	if binaries, err = os.MkdirTemp("", "malachi-drill"); err != nil {
		panic(err)
	}
	code := m.Run()
	_ = os.RemoveAll(binaries)
	os.Exit(code)
}

var brokerBinary = flag.String("broker", "", "absolute path of the broker to test; empty builds it")

var binary = sync.OnceValues(func() (string, error) {
	if *brokerBinary != "" {
		return *brokerBinary, nil
	}
	out := filepath.Join(binaries, "malachi")
	b, err := exec.Command("go", "build", "-o", out, "github.com/malachilog/malachi/cmd/malachi").CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("build: %w\n%s", err, b)
	}
	return out, nil
})

// newCluster configures n brokers that bootstrap a cluster, without starting them.
func newCluster(t *testing.T, n int) *cluster {
	t.Helper()
	if testing.Short() && t.Name() != "TestKillAll" {
		t.Skip("make test ALL=1 runs it")
	}
	bin, err := binary()
	if err != nil {
		t.Fatal(err)
	}
	c := &cluster{t: t, binary: bin}
	for range n {
		c.add("")
	}
	t.Cleanup(c.end)
	c.setFounders(n)
	return c
}

// setFounders makes the first n brokers the founders of a cluster, which the others join.
func (c *cluster) setFounders(n int) {
	var founders []string
	for _, b := range c.nodes[:n] {
		founders = append(founders, withHost(b.ports[2], b.name))
	}
	list := "[" + strings.Join(founders, ", ") + "]"
	for _, b := range c.nodes {
		if b.number <= n {
			b.extra += fmt.Sprintf("bootstrap_expect: %d\nfounders: %s\n", n, list)
		}
		b.extra += "join: " + list + "\n"
	}
}

// withHost replaces the host of an address, unless host is empty.
func withHost(address, host string) string {
	old, port, _ := strings.Cut(address, ":")
	return cmp.Or(host, old) + ":" + port
}

// add configures one more broker.
func (c *cluster) add(extra string) *node {
	c.t.Helper()
	b := &node{t: c.t, number: len(c.nodes) + 1, dir: c.t.TempDir(), extra: extra}
	b.data = filepath.Join(b.dir, "data")
	b.ports = testport.Reserve(c.t, 5)
	c.nodes = append(c.nodes, b)
	return b
}

// end kills the brokers and checks their logs for unexpected errors.
func (c *cluster) end() {
	for _, b := range c.nodes {
		if b.Running() {
			b.signal(syscall.SIGKILL)
			<-b.Exited
		}
	}
	for _, b := range c.nodes {
		for line := range strings.Lines(b.log.String()) {
			if slices.ContainsFunc(c.explained, func(part string) bool { return strings.Contains(line, part) }) {
				continue
			}
			if strings.Contains(line, "level=ERROR") || strings.Contains(line, "panic:") ||
				strings.Contains(line, "DATA RACE") {
				c.t.Errorf("node %d logged an unexpected error: %s", b.number, line)
			}
		}
		if dir := os.Getenv("DRILL_LOGS"); dir != "" { // a directory for the full logs
			name := fmt.Sprintf("%s-%d.log", strings.ReplaceAll(c.t.Name(), "/", "-"), b.number)
			if err := os.WriteFile(filepath.Join(dir, name), []byte(b.id+"\n"+b.log.String()), 0o600); err != nil {
				c.t.Error(err)
			}
		}
		if c.t.Failed() {
			text := b.log.String()
			c.t.Logf("node %d, last lines:\n%s", b.number, text[max(0, len(text)-3000):])
		}
	}
}

func (b *node) signal(s syscall.Signal) {
	b.t.Helper()
	if err := syscall.Kill(b.Cmd.Process.Pid, s); err != nil {
		b.t.Errorf("the fault did not happen: signal %v to node %d: %v", s, b.number, err)
	}
}

// launch starts the process.
func (b *node) launch() {
	b.t.Helper()
	bin, _ := binary()
	text := fmt.Sprintf("data: %q\nvnodes: 4\ndisk_reserve: 64MiB\n"+
		"journal_file_bytes: 16MiB\njournal_max_bytes: 256MiB\n%s", b.data, b.extra)
	if b.zone != "" {
		text += "attributes: [zone=" + b.zone + "]\n"
	}
	if b.slot != "" {
		text += "slot: " + b.slot + "\n"
	}
	host := ""
	if b.name != "" {
		host = "0.0.0.0"
		text += "advertise: " + b.name + "\n"
	}
	for i, key := range []string{"api", "ops", "rpc", "raft", "gossip"} {
		text += key + ": " + withHost(b.ports[i], host) + "\n"
	}
	if err := os.WriteFile(b.config(), []byte(text), 0o600); err != nil {
		b.t.Fatal(err)
	}
	args := append(slices.Clone(b.wrap), bin, "server", "--config", b.config())
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Stderr, cmd.Stdout = &b.log, &b.log
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	var err error
	if b.Broker, err = process.Start(cmd, b.readyFile()); err != nil {
		b.t.Fatal(err)
	}
}

func (b *node) config() string    { return filepath.Join(b.dir, "node.yaml") }
func (b *node) readyFile() string { return filepath.Join(b.dir, "ready.json") }

// await waits until the broker serves.
func (b *node) await() {
	b.t.Helper()
	b.awaitWithin(waitTimeout)
}

func (b *node) awaitWithin(limit time.Duration) {
	b.t.Helper()
	within(b.t, limit, fmt.Sprintf("node %d serves", b.number), func() bool {
		if !b.Running() {
			b.t.Fatalf("node %d has ended: %v\n%s", b.number, b.Cmd.ProcessState, b.log.String())
		}
		n, err := process.ReadNode(b.readyFile())
		if err != nil {
			return false
		}
		b.id = n.ID
		return b.ready()
	})
}

func (b *node) ready() bool {
	res, err := (&http.Client{Timeout: 5 * time.Second}).Get("http://" + b.ports[1] + "/readyz")
	if err != nil {
		return false
	}
	defer func() { _ = res.Body.Close() }()
	_, _ = io.Copy(io.Discard, res.Body)
	return res.StatusCode == http.StatusOK
}

// kill sends SIGKILL and verifies that the process exited.
func (b *node) kill() {
	b.t.Helper()
	b.signal(syscall.SIGKILL)
	<-b.Exited
	if b.Cmd.ProcessState.Success() {
		b.t.Errorf("the fault did not happen: node %d had already exited", b.number)
	}
}

// wipe empties the disk of a stopped broker.
func (b *node) wipe() {
	entries, err := os.ReadDir(b.data)
	if err != nil || len(entries) == 0 {
		b.t.Fatalf("%v: the disk of node %d has %d entries: %v", errNoFault, b.number, len(entries), err)
	}
	for _, e := range entries {
		if err := os.RemoveAll(filepath.Join(b.data, e.Name())); err != nil {
			b.t.Fatal(err)
		}
	}
}

// stop shuts the broker down gracefully.
func (b *node) stop() {
	b.t.Helper()
	b.signal(syscall.SIGTERM)
	select {
	case <-b.Exited:
	case <-time.After(waitTimeout):
		b.t.Fatalf("node %d does not stop", b.number)
	}
	if code := b.Cmd.ProcessState.ExitCode(); code != 0 {
		b.t.Errorf("node %d stops with exit code %d", b.number, code)
	}
}

// start starts all brokers and waits until they serve.
func (c *cluster) start() {
	c.t.Helper()
	for _, b := range c.nodes {
		b.launch()
	}
	for _, b := range c.nodes {
		b.await()
	}
	if len(c.nodes) > 2 {
		c.awaitThreeVoters(c.nodes[0]) // from here on one of them may be lost
	}
}

// awaitThreeVoters waits until a node reports three voters in every Raft group.
func (c *cluster) awaitThreeVoters(b *node) {
	c.t.Helper()
	waitUntil(c.t, "the metadata has three voters", func() bool {
		for _, g := range c.status(b).GetGroups() {
			if len(g.GetVoters()) != 3 {
				return false
			}
		}
		return c.status(b) != nil
	})
}

func (c *cluster) urls() (out []string) {
	for _, b := range c.nodes {
		out = append(out, "http://"+b.ports[0])
	}
	return out
}

// client is an SDK client of all brokers, or of the one given.
func (c *cluster) client(only ...*node) *client.Client {
	c.t.Helper()
	servers := c.urls()
	if len(only) > 0 {
		servers = []string{"http://" + only[0].ports[0]}
	}
	return c.clientOf(servers)
}

func (c *cluster) clientOf(servers []string) *client.Client {
	c.t.Helper()
	return c.openClient(client.Config{Servers: servers, RequestTimeout: 5 * time.Second})
}

func (c *cluster) openClient(cfg client.Config) *client.Client {
	c.t.Helper()
	s, err := client.New(cfg)
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(func() { // the brokers have exited, so in-flight requests cannot finish
		ctx, cancel := context.WithCancel(context.Background())
		cancel()
		_ = s.Close(ctx)
	})
	return s
}

// byID is the node of a broker id.
func (c *cluster) byID(id string) *node {
	c.t.Helper()
	i := slices.IndexFunc(c.nodes, func(b *node) bool { return b.id == id })
	if i < 0 {
		c.t.Fatalf("no node is broker %s", id)
	}
	return c.nodes[i]
}

// segments fetches a topic's segments from a running node.
func (c *cluster) segments(topic string) []*v1.Segment {
	for _, b := range c.nodes {
		if !b.Running() {
			continue
		}
		if all := c.segmentsAt(b, topic); all != nil {
			return all
		}
	}
	return nil
}

// segmentsAt fetches a topic's segments from one node, or returns nil if it does not respond.
func (c *cluster) segmentsAt(b *node, topic string) []*v1.Segment {
	ctx, cancel := context.WithTimeout(c.t.Context(), 5*time.Second)
	defer cancel()
	res, err := c.client(b).Admin().ListSegments(ctx, &v1.ListSegmentsRequest{
		Topic: topic, Page: &v1.PageRequest{PageSize: 1000},
	})
	if err != nil {
		return nil
	}
	return res.GetSegments()
}

// primary returns the primary of one of the topic's open segments.
func (c *cluster) primary(topic string) *node {
	c.t.Helper()
	var found *node
	waitUntil(c.t, "the topic has a head", func() bool {
		for _, s := range c.segments(topic) {
			if s.GetState() == v1.Segment_OPEN {
				found = c.byID(s.GetReplicas()[0])
				return true
			}
		}
		return false
	})
	return found
}

// status fetches the cluster status from one node.
func (c *cluster) status(b *node) *v1.GetClusterStatusResponse {
	ctx, cancel := context.WithTimeout(c.t.Context(), 5*time.Second)
	defer cancel()
	res, err := c.client(b).Admin().GetClusterStatus(ctx, &v1.GetClusterStatusRequest{})
	if err != nil {
		return nil
	}
	return res
}

// leader is the node that leads most metadata groups.
func (c *cluster) leader() *node {
	c.t.Helper()
	var id string
	waitUntil(c.t, "the metadata has leaders", func() bool {
		count := map[string]int{}
		for _, g := range c.status(c.nodes[0]).GetGroups() {
			count[g.GetLeader()]++
		}
		best := 0
		for l, n := range count {
			if l != "" && n > best {
				id, best = l, n
			}
		}
		return id != ""
	})
	return c.byID(id)
}

// waitUntil polls until a condition holds.
func waitUntil(t *testing.T, what string, cond func() bool) {
	t.Helper()
	within(t, waitTimeout, what, cond)
}

func within(t *testing.T, limit time.Duration, what string, cond func() bool) {
	t.Helper()
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	late := time.After(limit)
	for !cond() {
		select {
		case <-tick.C:
		case <-late:
			t.Fatalf("not in time: %s", what)
		}
	}
}
