// Package drill runs brokers as separate processes, injects faults, and compares what consumers
// read with a ledger of acknowledged records. A drill fails if its fault did not take effect.
package drill

import (
	"context"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testcluster"
	"github.com/malachilog/malachi/internal/testhost"
	"github.com/malachilog/malachi/internal/testwait"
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

var brokerBinary = flag.String("broker", "", "absolute path of the broker to test; empty builds it")

// newCluster configures n brokers that bootstrap a cluster, without starting them. A drill names
// the errors that its fault makes them log with ForbidErrors.
func newCluster(t *testing.T, n int) *cluster {
	t.Helper()
	if testing.Short() && t.Name() != "TestKillAll" {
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

// bootstrapAlone makes a broker the only founder.
func (b *node) bootstrapAlone() {
	b.Bootstrap, b.BootstrapExpect, b.Founders, b.Join = true, 0, nil, nil
}

// joinOnly makes a broker join through another, and never bootstrap.
func (b *node) joinOnly(other *node) {
	b.BootstrapExpect, b.Founders, b.Join = 0, nil, []string{other.RPC}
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
	testwait.Until(c.t, "the topic has a head", func() bool {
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
	testwait.Until(c.t, "the metadata has leaders", func() bool {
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
