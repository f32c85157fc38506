// Package linear uses porcupine to check that topic operations, and appends and reads of one range,
// are linearizable. Three in-process brokers are stopped and restarted under load.
package linear

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	"connectrpc.com/connect/v2/connectproto"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/testport"
	"github.com/malachilog/malachi/internal/testrace"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/services/rpc/codec"
	"github.com/malachilog/malachi/storage"
)

const brokers = 3

// node is one broker. Except for the clients, only the test goroutine may use its fields.
type node struct {
	cfg    broker.Config
	id     storage.BrokerID
	cancel context.CancelFunc
	done   chan error

	admin   malachiv1connect.AdminServiceClient
	produce malachiv1connect.ProduceServiceClient
	fetch   malachiv1connect.FetchServiceClient
}

// cluster is a three-broker cluster. Its clients do not retry, because that would hide outcomes.
type cluster struct {
	all    context.Context // of all brokers
	giveUp context.CancelFunc
	t      *testing.T
	nodes  [brokers]*node
	log    *slog.Logger
	rand   *rand.Rand // of the test's own goroutine
	start  time.Time
}

// logBuffer keeps what brokers log, to be shown if the test fails.
type logBuffer struct {
	mu  sync.Mutex
	buf bytes.Buffer
}

// Write implements io.Writer.
func (s *logBuffer) Write(b []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.buf.Write(b)
}

func (s *logBuffer) last(n int) string {
	s.mu.Lock()
	defer s.mu.Unlock()
	lines := strings.Split(s.buf.String(), "\n")
	return strings.Join(lines[max(0, len(lines)-n):], "\n")
}

func newCluster(t *testing.T) *cluster {
	t.Helper()
	seed := uint64(time.Now().UnixNano())
	if s := os.Getenv("SEED"); s != "" {
		var err error
		if seed, err = strconv.ParseUint(s, 10, 64); err != nil {
			t.Fatal(err)
		}
	}
	t.Logf("SEED=%d", seed)
	log := &logBuffer{}
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("the brokers said last:\n%s", log.last(120))
		}
	})
	c := &cluster{
		t: t, log: slog.New(slog.NewTextHandler(log, &slog.HandlerOptions{Level: slog.LevelInfo})),
		rand: rand.New(rand.NewPCG(seed, 1)), start: time.Now(),
	}
	c.all, c.giveUp = context.WithCancel(context.WithoutCancel(t.Context()))
	t.Cleanup(c.giveUp)
	hc := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 32}}
	t.Cleanup(hc.CloseIdleConnections)
	ports, dir := testport.Reserve(t, 5*brokers), t.TempDir()
	rpc := []string{ports[2], ports[7], ports[12]}
	var opening sync.WaitGroup
	for i := range c.nodes {
		p := ports[5*i:]
		conn := connect.NewClient(connecthttp.NewTransport(hc, "http://"+p[0],
			connecthttp.WithCodecs(codec.New(), connectproto.NewJSONCodec())))
		n := &node{
			admin:   malachiv1connect.NewAdminServiceClient(conn),
			produce: malachiv1connect.NewProduceServiceClient(conn),
			fetch:   malachiv1connect.NewFetchServiceClient(conn),
			cfg: broker.Config{
				Data: filepath.Join(dir, fmt.Sprintf("node%d", i+1)), API: p[0], Ops: p[1], RPC: p[2], Raft: p[3],
				Gossip:          p[4],
				BootstrapExpect: brokers, Founders: rpc, Join: rpc, Vnodes: 4,
				ElectionTimeout: testrace.ElectionTimeout(),
				DiskReserve:     64 << 20, JournalFileBytes: 16 << 20, JournalMaxBytes: 128 << 20,
				DrainGrace: 2 * time.Second,
			},
		}
		c.nodes[i] = n
		opening.Go(func() { c.run(n) })
	}
	opening.Wait()
	t.Cleanup(func() {
		var stopping sync.WaitGroup
		for _, n := range c.nodes {
			stopping.Go(func() { c.stop(n) })
		}
		stopping.Wait()
	})
	if t.Failed() {
		t.FailNow()
	}
	return c
}

// run starts a broker on its data directory.
func (c *cluster) run(n *node) {
	ctx, cancel := context.WithCancel(c.all)
	b, err := broker.Open(ctx, n.cfg, c.log)
	if err != nil {
		cancel()
		c.t.Errorf("open broker: %v", err)
		c.giveUp() // the others would wait for it
		return
	}
	n.id, n.cancel, n.done = b.ID(), cancel, make(chan error, 1)
	go func() { n.done <- b.Run(ctx) }()
}

// stop drains a broker and waits for its end.
func (c *cluster) stop(n *node) {
	if n.cancel == nil {
		return
	}
	n.cancel()
	n.cancel = nil
	if err := <-n.done; err != nil {
		c.t.Errorf("broker ended with: %v", err)
	}
}

// now is the time of an event of a history.
func (c *cluster) now() int64 { return int64(time.Since(c.start)) }

// eventually waits until f returns true.
func (c *cluster) eventually(what string, within time.Duration, f func() bool) {
	c.t.Helper()
	deadline := time.NewTimer(within)
	defer deadline.Stop()
	tick := time.NewTicker(10 * time.Millisecond)
	defer tick.Stop()
	for !f() {
		select {
		case <-tick.C:
		case <-deadline.C:
			c.t.Fatalf("not within %v: %s", within, what)
		}
	}
}

// create makes a topic, once the new cluster can.
func (c *cluster) create(name string) {
	c.t.Helper()
	c.eventually("topic "+name+" is created", 2*time.Minute, func() bool {
		ctx, cancel := context.WithTimeout(c.t.Context(), 2*time.Second)
		defer cancel()
		_, err := c.nodes[0].admin.CreateTopic(ctx, &v1.CreateTopicRequest{Name: name, Nonce: "the test's own"})
		return err == nil
	})
}

// workers run until stop is called. They pause between calls to keep the history short.
type workers struct {
	ctx    context.Context
	cancel context.CancelFunc
	group  sync.WaitGroup
	done   atomic.Int64 // successful calls
}

func (c *cluster) workers() *workers {
	w := &workers{}
	w.ctx, w.cancel = context.WithCancel(c.t.Context())
	c.t.Cleanup(w.stop)
	return w
}

func (w *workers) stop() {
	w.cancel()
	w.group.Wait()
}

// every calls f until the workers stop, with a pause between.
func (w *workers) every(pause time.Duration, f func()) {
	w.group.Go(func() {
		tick := time.NewTicker(pause)
		defer tick.Stop()
		for {
			select {
			case <-w.ctx.Done():
				return
			case <-tick.C:
				f()
			}
		}
	})
}

// more waits for n more successful calls.
func (c *cluster) more(w *workers, n int64) {
	c.t.Helper()
	until := w.done.Load() + n
	c.eventually(fmt.Sprintf("%d more calls succeed", n), 2*time.Minute, func() bool { return w.done.Load() >= until })
}

// outcome is what a caller knows of a call.
type outcome uint8

const (
	okay     outcome = iota // applied
	refused                 // definitely not applied
	unknown                 // possibly applied, now or later
	notFound                // metadata: there is no such topic
	exists                  // metadata: there is one already
	conflict                // metadata: it is at another version
)

// outcomeOf classifies an error as a client must.
func outcomeOf(err error) outcome {
	e := client.AsError("call", err)
	switch {
	case e == nil:
		return okay
	case e.OutcomeUnknown:
		return unknown
	case e.Reason == v1.Reason_TOPIC_NOT_FOUND:
		return notFound
	case e.Reason == v1.Reason_TOPIC_EXISTS:
		return exists
	case e.Reason == v1.Reason_CONFLICT:
		return conflict
	}
	return refused
}
