//go:build linux

// Package drill runs brokers as separate processes, injects faults, and compares what consumers
// read with a ledger of acknowledged records. A drill fails if its fault did not take effect. Tests
// that need no real process, signal, network or disk belong in e2e/sim.
package drill

import (
	"errors"
	"flag"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// node is one broker process.
type node struct {
	*testcluster.Broker
	t        *testing.T
	hostname string // set by Wrap, if any
	zone     string // its attribute of that name, if any
}

// cluster is some brokers and the binary that they run.
type cluster struct {
	*testcluster.Cluster
	t      *testing.T
	binary string
	nodes  []*node
}

const (
	// stallLimit tells "stuck" from "slow on a busy machine". The actual times are reported, not
	// asserted.
	stallLimit = 75 * time.Second
	// callTimeout is for calls that are not retried.
	callTimeout = 4 * time.Second
)

var errNoFault = errors.New("the fault did not happen")

var brokerBinary = flag.String("broker", "", "absolute path of the broker to test; empty builds it")

// newCluster configures n brokers that bootstrap a cluster, without starting them. A drill names
// the errors that its fault makes them log with ForbidErrors.
func newCluster(t *testing.T, n int) *cluster {
	t.Helper()
	if testing.Short() {
		t.Skip("make test ALL=1 runs it")
	}
	c := newEmptyCluster(t)
	for range n {
		c.add()
	}
	testcluster.SetFounders(c.Brokers...)
	return c
}

func newEmptyCluster(t *testing.T) *cluster {
	t.Helper()
	c := &cluster{t: t, binary: *brokerBinary}
	if c.binary == "" {
		c.binary = testhost.Binary(t)
	}
	t.Cleanup(c.saveLogs)
	c.Cluster = testcluster.NewProcesses(t, 0, c.binary)
	c.ClientConfig.RequestTimeout = 5 * time.Second
	c.ForbidErrors()
	return c
}

// add configures one more broker, which joins through the given ones.
func (c *cluster) add(join ...*node) *node {
	c.t.Helper()
	b := &node{Broker: c.Add(brokersOf(join)...), t: c.t}
	c.nodes = append(c.nodes, b)
	return b
}

func brokersOf(nodes []*node) (brokers []*testcluster.Broker) {
	for _, b := range nodes {
		brokers = append(brokers, b.Broker)
	}
	return brokers
}

// saveLogs writes the full logs to the directory $DRILL_LOGS.
func (c *cluster) saveLogs() {
	dir := os.Getenv("DRILL_LOGS")
	if dir == "" {
		return
	}
	for _, b := range c.nodes {
		name := fmt.Sprintf("%s-%d.log", strings.ReplaceAll(c.t.Name(), "/", "-"), b.Number)
		if err := os.WriteFile(filepath.Join(dir, name), []byte(b.ID+"\n"+b.Log.String()), 0o600); err != nil {
			c.t.Error(err)
		}
	}
}

// wipe empties the disk of a stopped broker.
func (b *node) wipe() {
	entries, err := os.ReadDir(b.Data)
	if err != nil || len(entries) == 0 {
		b.t.Fatalf("%v: the disk of node %d has %d entries: %v", errNoFault, b.Number, len(entries), err)
	}
	for _, e := range entries {
		if err := os.RemoveAll(filepath.Join(b.Data, e.Name())); err != nil {
			b.t.Fatal(err)
		}
	}
}

// client is an SDK client of the given brokers, or else of all.
func (c *cluster) client(only ...*node) *client.Client { return c.Client(brokersOf(only)...) }

// byID is the node of a broker id.
func (c *cluster) byID(id string) *node {
	c.t.Helper()
	i := slices.IndexFunc(c.nodes, func(b *node) bool { return b.ID == id })
	if i < 0 {
		c.t.Fatalf("no node is broker %s", id)
	}
	return c.nodes[i]
}

// listSegments returns the segments of the topic.
func (c *cluster) listSegments() []*v1.Segment {
	c.t.Helper()
	req := &v1.ListSegmentsRequest{Topic: topic, Page: &v1.PageRequest{PageSize: 1000}}
	return testcluster.Call(c.t, c.client().Admin().ListSegments, req).GetSegments()
}

// primary returns the primary of one of the topic's open segments.
func (c *cluster) primary() (found *node) {
	c.t.Helper()
	testwait.Until(c.t, "the topic has an open segment", func() bool {
		for _, s := range c.listSegments() {
			if s.GetState() == v1.Segment_OPEN {
				found = c.byID(s.GetReplicas()[0])
			}
		}
		return found != nil
	})
	return found
}

// admin returns the client of one broker that does not retry.
func (b *node) admin() malachiv1connect.AdminServiceClient {
	return malachiv1connect.NewAdminServiceClient(
		connect.NewClient(connecthttp.NewTransport(&http.Client{Timeout: callTimeout}, b.URL())))
}

// status returns the cluster status according to one broker, or nil.
func (c *cluster) status(b *node) *v1.GetClusterStatusResponse {
	status, _ := b.admin().GetClusterStatus(c.t.Context(), &v1.GetClusterStatusRequest{})
	return status
}

func (c *cluster) logBlockedRanges() {
	for _, b := range c.nodes {
		res, err := b.admin().ListBlockedRanges(c.t.Context(), &v1.ListBlockedRangesRequest{})
		c.t.Logf("blocked ranges according to node %d: %v, %v", b.Number, res, err)
	}
}

// awaitRecovery waits until every broker is ready and no range is blocked.
func (c *cluster) awaitRecovery() {
	c.t.Helper()
	for _, b := range c.nodes {
		b.Await() // fails if it has crashed
	}
	testwait.Until(c.t, "no range is blocked", func() bool {
		res, err := c.nodes[0].admin().ListBlockedRanges(c.t.Context(), &v1.ListBlockedRangesRequest{})
		return err == nil && len(res.GetRanges()) == 0
	})
}

// report fails the test, unless err is nil or the test is over.
func (c *cluster) report(what string, err error) {
	if err != nil && c.t.Context().Err() == nil {
		c.t.Errorf("%s: got %v, want no error", what, err)
	}
}
