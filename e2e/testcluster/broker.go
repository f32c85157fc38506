package testcluster

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/process"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

// Broker is one broker, across its restarts. Changes to its settings apply from the next Launch.
type Broker struct {
	broker.Config
	Number int    // from 1
	Host   string // where the test reaches the listeners
	ID     string // set once the broker has been ready

	Log      process.Log   // of all its runs
	LogLevel slog.LevelVar // only for a broker in this process
	// InterceptJob injects panics, only into a broker in this process.
	InterceptJob jobs.Interceptor
	// Buckets is broker.Deps.Buckets, for a broker in this process whose bucket is not a directory.
	Buckets bucketurl.Opener

	Binary  string          // empty for a broker in this process
	Dir     string          // the working directory of the process
	Wrap    []string        // put before the command, for example to enter a network namespace
	Process *process.Broker // the latest

	t        testing.TB
	exited   chan struct{}
	abort    func() // ends the run as fast as possible, without waiting
	instance atomic.Pointer[broker.Broker]
}

// URL returns the base URL of the API.
func (b *Broker) URL() string { return b.urlOf(b.API) }

// OpsURL returns the base URL of the operations port.
func (b *Broker) OpsURL() string { return b.urlOf(b.Ops) }

func (b *Broker) urlOf(listener string) string {
	_, port, _ := net.SplitHostPort(listener)
	if b.TLS.Cert != "" {
		return "https://" + net.JoinHostPort(b.Host, port)
	}
	return "http://" + net.JoinHostPort(b.Host, port)
}

// ConfigFile returns the path of the configuration that the process was launched with.
func (b *Broker) ConfigFile() string { return filepath.Join(b.Dir, "broker.yaml") }

func (b *Broker) readyFile() string { return filepath.Join(b.Dir, "ready.json") }

// Start starts the broker, and waits until it is ready.
func (b *Broker) Start() {
	b.t.Helper()
	b.Launch()
	b.Await()
}

// Launch starts the broker without waiting for it.
func (b *Broker) Launch() {
	b.t.Helper()
	if b.Binary == "" {
		b.launchHere()
		return
	}
	if err := os.WriteFile(b.ConfigFile(), []byte(formatConfig(b.Config)), 0o600); err != nil {
		b.t.Fatal(err)
	}
	args := append(slices.Clone(b.Wrap), b.Binary, "server", "--config", b.ConfigFile())
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Dir, cmd.Stdout, cmd.Stderr, cmd.SysProcAttr = b.Dir, &b.Log, &b.Log, process.Apart(syscall.SIGKILL)
	p, err := process.Start(cmd, b.readyFile())
	if err != nil {
		b.t.Fatal(err)
	}
	b.Process, b.exited, b.abort = p, p.Exited, p.Kill
}

func (b *Broker) launchHere() {
	ctx, cancel := context.WithCancel(context.Background())
	cfg, exited := b.Config, make(chan struct{})
	b.exited, b.abort = exited, cancel
	b.instance.Store(nil)
	go func() {
		defer close(exited)
		log := slog.New(slog.NewTextHandler(&b.Log, &slog.HandlerOptions{Level: &b.LogLevel}))
		opened, err := broker.Open(ctx, cfg, broker.Deps{
			Logger: log, UnderTest: true, InterceptJob: b.InterceptJob, Buckets: b.Buckets,
		})
		if err != nil {
			if ctx.Err() == nil {
				b.t.Errorf("open broker %d: %v", b.Number, err)
			}
			return
		}
		b.instance.Store(opened)
		if err := opened.Run(ctx); err != nil || ctx.Err() == nil {
			b.t.Errorf("broker %d ended: %v", b.Number, err)
		}
	}()
}

// Await waits until the broker is ready. It fails the test if the broker exits.
func (b *Broker) Await() {
	b.t.Helper()
	testwait.NoError(b.t, "a broker is ready", b.checkStarted)
}

// checkStarted is one attempt of Await.
func (b *Broker) checkStarted() error {
	b.t.Helper()
	if !b.Running() {
		b.t.Fatalf("broker %d has exited", b.Number)
	}
	var node process.Node
	var err error
	if b.Binary != "" {
		node, err = process.ReadNode(b.readyFile())
	} else if opened := b.instance.Load(); opened != nil {
		node.ID = opened.ID().String()
	} else {
		err = errStarting
	}
	if err == nil {
		if strings.HasSuffix(b.API, ":0") { // the process has chosen its ports
			b.API, b.Ops = strings.TrimPrefix(node.API, "http://"), strings.TrimPrefix(node.Ops, "http://")
		}
		b.ID, err = node.ID, b.Ready()
	}
	if err != nil {
		return fmt.Errorf("broker %d: %w", b.Number, err)
	}
	return nil
}

var errStarting = errors.New("it is starting")

// Ready returns nil if the broker is ready, and otherwise the reason.
func (b *Broker) Ready() error {
	if opened := b.instance.Load(); opened != nil {
		return opened.Ready()
	}
	res, err := (&http.Client{Timeout: 5 * time.Second}).Get(b.OpsURL() + "/readyz")
	if err != nil {
		return err
	}
	defer func() { _ = res.Body.Close() }()
	if reason, _ := io.ReadAll(res.Body); res.StatusCode != http.StatusOK {
		return errors.New(string(reason))
	}
	return nil
}

// Running reports whether the broker has been launched and has not exited.
func (b *Broker) Running() bool {
	select {
	case <-b.exited:
		return false
	default:
		return b.exited != nil
	}
}

// Wait waits until the broker has exited, and returns the exit code of its process, if it has one.
func (b *Broker) Wait() int {
	b.t.Helper()
	testwait.Until(b.t, fmt.Sprintf("broker %d exits", b.Number), func() bool { return !b.Running() })
	if b.Binary == "" {
		return 0
	}
	return b.Process.Cmd.ProcessState.ExitCode()
}

// Stop shuts the broker down gracefully, and waits until it has exited.
func (b *Broker) Stop() {
	b.t.Helper()
	if b.Binary == "" {
		b.abort()
	} else {
		b.Signal(syscall.SIGTERM)
	}
	if code := b.Wait(); code != 0 {
		b.t.Errorf("broker %d stopped with exit code %d", b.Number, code)
	}
}

// Kill sends SIGKILL to the process, and waits until it has exited.
func (b *Broker) Kill() {
	b.t.Helper()
	b.Signal(syscall.SIGKILL)
	<-b.exited
	if b.Process.Cmd.ProcessState.Exited() {
		b.t.Errorf("the fault did not happen: broker %d had already exited", b.Number)
	}
}

// Signal sends a signal to the process. It fails the test if the process has exited.
func (b *Broker) Signal(s syscall.Signal) {
	b.t.Helper()
	if err := b.Process.Cmd.Process.Signal(s); err != nil {
		b.t.Errorf("the fault did not happen: signal %v to broker %d: %v", s, b.Number, err)
	}
}
