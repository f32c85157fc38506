// Package linear uses porcupine to check that topic operations, and appends and reads of one range,
// are linearizable. Three in-process brokers are stopped and restarted under load.
package linear

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"strconv"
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
	"github.com/malachilog/malachi/internal/testcluster"
	"github.com/malachilog/malachi/internal/testwait"
	"github.com/malachilog/malachi/services/rpc/codec"
)

const brokers = 3

// node is one broker. Except for the clients, only the test goroutine may use its fields.
type node struct {
	*testcluster.Broker

	admin   malachiv1connect.AdminServiceClient
	produce malachiv1connect.ProduceServiceClient
	fetch   malachiv1connect.FetchServiceClient
}

// cluster is a three-broker cluster. Its clients do not retry, because that would hide outcomes.
type cluster struct {
	t     *testing.T
	nodes [brokers]*node
	rand  *rand.Rand // of the test's own goroutine
	start time.Time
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
	base := testcluster.New(t, brokers)
	base.Start()
	c := &cluster{t: t, rand: rand.New(rand.NewPCG(seed, 1)), start: time.Now()}
	hc := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 32}}
	t.Cleanup(hc.CloseIdleConnections)
	for i, b := range base.Brokers {
		conn := connect.NewClient(connecthttp.NewTransport(hc, b.URL(),
			connecthttp.WithCodecs(codec.New(), connectproto.NewJSONCodec())))
		c.nodes[i] = &node{
			Broker:  b,
			admin:   malachiv1connect.NewAdminServiceClient(conn),
			produce: malachiv1connect.NewProduceServiceClient(conn),
			fetch:   malachiv1connect.NewFetchServiceClient(conn),
		}
	}
	return c
}

// now is the time of an event of a history.
func (c *cluster) now() int64 { return int64(time.Since(c.start)) }

// create creates a topic.
func (c *cluster) create(name string) {
	c.t.Helper()
	testcluster.Call(c.t, c.nodes[0].admin.CreateTopic, &v1.CreateTopicRequest{Name: name, Nonce: "the test's own"})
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
	testwait.Until(c.t, fmt.Sprintf("%d more calls succeed", n), func() bool { return w.done.Load() >= until })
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
