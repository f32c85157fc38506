// Package upgrade tests this build against the data directories, buckets and running brokers of
// earlier releases.
package upgrade

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/internal/process"
)

// waitTimeout is the timeout for operations that a healthy broker completes immediately.
const waitTimeout = 40 * time.Second

// exitDataDir is the exit code for a rejected data directory.
const exitDataDir = 78

// bucket is inside the broker's working directory. URLs are stored verbatim, and this one stays
// valid when the directory is copied.
const bucket = "dir:/proc/self/cwd/bucket"

// single configures a single-broker cluster.
const single = "bootstrap: true\napi: 127.0.0.1:0\nops: 127.0.0.1:0\nrpc: 127.0.0.1:0\nraft: 127.0.0.1:0\ngossip: " +
	"127.0.0.1:0\nbucket: " + bucket + "\n"

// broker is a process of any version, with its own working directory.
type broker struct {
	t        *testing.T
	dir      string // holds the configuration and the data directory
	extra    string // configuration lines
	api, ops string
	*process.Broker
	log process.Log // of all processes
}

// newBroker configures a broker. Cleanup kills it and checks that it logged no errors.
func newBroker(t *testing.T, dir, extra string) *broker {
	t.Helper()
	b := &broker{t: t, dir: dir, extra: extra}
	t.Cleanup(func() {
		if b.Running() {
			b.signal(syscall.SIGKILL)
			<-b.Exited
		}
		text := b.log.String()
		for line := range strings.Lines(text) {
			if strings.Contains(line, "level=ERROR") || strings.Contains(line, "panic:") {
				t.Errorf("unexpected error in the broker log: %s", line)
			}
		}
		if t.Failed() {
			t.Logf("last lines of %s:\n%s", filepath.Base(dir), text[max(0, len(text)-4000):])
		}
	})
	return b
}

func (b *broker) signal(s syscall.Signal) {
	b.t.Helper()
	if err := b.Cmd.Process.Signal(s); err != nil {
		b.t.Errorf("signal %v: %v", s, err)
	}
}

func (b *broker) ready() string { return filepath.Join(b.dir, "ready.json") }

// launch starts the given binary.
func (b *broker) launch(binary string) {
	b.t.Helper()
	text := "data: data\nvnodes: 2\nelection_timeout: 200ms\ndisk_reserve: 64MiB\njournal_file_bytes: 16MiB\n" +
		"journal_max_bytes: 64MiB\nproducer_expiry: 1s\nlog_level: info\n" + b.extra
	if err := os.WriteFile(filepath.Join(b.dir, "broker.yaml"), []byte(text), 0o600); err != nil {
		b.t.Fatal(err)
	}
	cmd := exec.Command(binary, "server", "--config", "broker.yaml")
	cmd.Dir, cmd.Stdout, cmd.Stderr = b.dir, &b.log, &b.log
	var err error
	if b.Broker, err = process.Start(cmd, b.ready()); err != nil {
		b.t.Fatal(err)
	}
}

// await waits until the broker serves.
func (b *broker) await() {
	b.t.Helper()
	until(b.t, "a broker serves", func() bool {
		if !b.Running() {
			b.t.Fatalf("the broker has ended: %v", b.Cmd.ProcessState)
		}
		n, err := process.ReadNode(b.ready())
		if err != nil {
			return false
		}
		b.api, b.ops = n.API, n.Ops
		res, err := http.Get(b.ops + "/readyz")
		if err != nil {
			return false
		}
		defer func() { _ = res.Body.Close() }()
		_, _ = io.Copy(io.Discard, res.Body)
		return res.StatusCode == http.StatusOK
	})
}

// start starts a process of this build and waits until it serves.
func (b *broker) start(binary string) {
	b.t.Helper()
	b.launch(binary)
	b.await()
}

// exit waits for the end of the process and returns its exit code.
func (b *broker) exit() int {
	b.t.Helper()
	select {
	case <-b.Exited:
	case <-time.After(waitTimeout):
		b.t.Fatal("the broker does not end")
	}
	return b.Cmd.ProcessState.ExitCode()
}

// stop shuts the broker down gracefully.
func (b *broker) stop() {
	b.t.Helper()
	b.signal(syscall.SIGTERM)
	if code := b.exit(); code != 0 {
		b.t.Errorf("the broker stops with exit code %d", code)
	}
}

// malachi runs a command of a build against the broker.
func (b *broker) malachi(binary string, words ...string) {
	b.t.Helper()
	cmd := exec.CommandContext(b.t.Context(), binary, append([]string{"--server", b.api}, words...)...)
	if out, err := cmd.CombinedOutput(); err != nil {
		b.t.Fatalf("malachi %s: %v\n%s", strings.Join(words, " "), err, out)
	}
}

// connect gives a client of these brokers.
func connect(t *testing.T, compression string, brokers ...*broker) *client.Client {
	t.Helper()
	var servers []string
	for _, b := range brokers {
		servers = append(servers, b.api)
	}
	return openClient(t, client.Config{Servers: servers, Compression: compression})
}

func openClient(t *testing.T, cfg client.Config) *client.Client {
	t.Helper()
	cfg.RequestTimeout = 5 * time.Second
	c, err := client.New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { // its brokers are gone
		ctx, cancel := context.WithCancel(context.Background())
		cancel()
		_ = c.Close(ctx)
	})
	return c
}

func until(t *testing.T, what string, ok func() bool) {
	t.Helper()
	deadline := time.NewTimer(waitTimeout)
	defer deadline.Stop()
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	for !ok() {
		select {
		case <-tick.C:
		case <-deadline.C:
			t.Fatalf("not within %v: %s", waitTimeout, what)
		}
	}
}

// binaries is the build output directory.
var binaries string

// TestMain removes the built binaries.
func TestMain(m *testing.M) {
	var err error
	if binaries, err = os.MkdirTemp("", "malachi-upgrade"); err != nil {
		panic(err)
	}
	code := m.Run()
	_ = os.RemoveAll(binaries)
	os.Exit(code)
}

// current is the binary of this build.
var current = sync.OnceValues(func() (string, error) { return compile("malachi", ".") })

// compile builds the broker from the module that contains a directory.
func compile(name, dir string) (string, error) {
	out := filepath.Join(binaries, name)
	cmd := exec.Command("go", "build", "-trimpath", "-buildvcs=false", "-o", out,
		"github.com/malachilog/malachi/cmd/malachi")
	cmd.Dir = dir
	if b, err := cmd.CombinedOutput(); err != nil {
		return "", fmt.Errorf("build: %w\n%s", err, b)
	}
	return out, nil
}

func present(t *testing.T) string {
	t.Helper()
	binary, err := current()
	if err != nil {
		t.Fatal(err)
	}
	return binary
}
