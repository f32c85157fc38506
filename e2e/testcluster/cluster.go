// Package testcluster runs clusters of real brokers for tests.
//
// New configures brokers that run in the test's process, where the race detector sees them.
// NewProcesses configures child processes, which can be killed, paused or run from another binary.
// A test may change each broker's settings before it starts them:
//
//	c := testcluster.New(t, 3)
//	c.Brokers[0].Slot = "a"
//	c.Start()
//	testcluster.Call(t, c.Client().Admin().CreateTopic, &v1.CreateTopicRequest{Name: "t", Nonce: "t"})
//
// When the test ends, the brokers are stopped. If it has failed, their last log lines are printed.
package testcluster

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/broker"
)

// Cluster is a set of brokers, running or not.
type Cluster struct {
	Brokers []*Broker
	// ClientConfig is the configuration of Client, apart from the servers.
	ClientConfig client.Config

	t              testing.TB
	dir, binary    string
	forbidErrors   bool
	expectedErrors []string
}

// New configures n founders that run in this process, without starting them. It first waits for a
// slot (see testhost.TakeSlot), unless n is 1. To grow a cluster from one broker, pass 0 and use
// Add.
func New(t testing.TB, n int) *Cluster {
	t.Helper()
	return NewProcesses(t, n, "")
}

// NewProcesses is New for brokers that are processes of a binary, usually testhost.Binary.
func NewProcesses(t testing.TB, n int, binary string) *Cluster {
	t.Helper()
	if n != 1 {
		testhost.TakeSlot(t)
	}
	c := &Cluster{t: t, dir: t.TempDir(), binary: binary}
	t.Cleanup(c.close)
	for range n {
		c.Add()
	}
	if n == 1 {
		c.Brokers[0].ElectionTimeout = testhost.SoloElectionTimeout
	}
	SetFounders(c.Brokers...)
	return c
}

// Add configures another broker, which joins through the given ones. It does not start it.
func (c *Cluster) Add(join ...*Broker) *Broker {
	c.t.Helper()
	number, ports := len(c.Brokers)+1, testport.Reserve(c.t, 5)
	dir := filepath.Join(c.dir, fmt.Sprint("broker", number))
	if err := os.Mkdir(dir, 0o700); err != nil {
		c.t.Fatal(err)
	}
	b := &Broker{t: c.t, Number: number, Dir: dir, Host: "127.0.0.1", Binary: c.binary, Config: broker.Config{
		Data: filepath.Join(dir, "data"), Join: RPCAddresses(join...),
		API: ports[0], Ops: ports[1], RPC: ports[2], Raft: ports[3], Gossip: ports[4],
		Vnodes: 4, ElectionTimeout: testhost.ElectionTimeout,
		DiskReserve: 64 << 20, JournalFileBytes: 16 << 20, JournalMaxBytes: 256 << 20,
	}}
	if c.binary == "" { // the test waits for these brokers to stop, whereas it kills processes
		b.DrainGrace = 2 * time.Second
	}
	c.Brokers = append(c.Brokers, b)
	return b
}

// SetFounders configures brokers to bootstrap a cluster together.
func SetFounders(founders ...*Broker) {
	addresses := RPCAddresses(founders...)
	for _, b := range founders {
		b.BootstrapExpect, b.Founders, b.Join = len(addresses), addresses, addresses
	}
}

// RPCAddresses returns the addresses at which other brokers reach these.
func RPCAddresses(brokers ...*Broker) (addresses []string) {
	for _, b := range brokers {
		host, port, _ := net.SplitHostPort(b.RPC)
		addresses = append(addresses, net.JoinHostPort(cmp.Or(b.Advertise, host), port))
	}
	return addresses
}

// Start starts the given brokers, or else all, and waits until they are ready. If they are three or
// more, it also waits until the cluster can lose one of them.
func (c *Cluster) Start(brokers ...*Broker) {
	c.t.Helper()
	if len(brokers) == 0 {
		brokers = c.Brokers
	}
	for _, b := range brokers {
		b.Launch()
	}
	testwait.NoError(c.t, "the brokers are ready", func() (err error) {
		for _, b := range brokers {
			err = errors.Join(err, b.checkStarted())
		}
		return err
	})
	if len(brokers) >= 3 {
		c.AwaitThreeVoters(brokers[0])
	}
}

// AwaitThreeVoters waits until a broker reports three voters in every Raft group.
func (c *Cluster) AwaitThreeVoters(b *Broker) {
	c.t.Helper()
	admin := c.Client(b).Admin()
	testwait.NoError(c.t, "every Raft group has three voters", func() error {
		groups := Call(c.t, admin.GetClusterStatus, &v1.GetClusterStatusRequest{}).GetGroups()
		if slices.ContainsFunc(groups, func(g *v1.MetadataGroup) bool { return len(g.GetVoters()) != 3 }) {
			return fmt.Errorf("the groups are %v", groups)
		}
		return nil
	})
}

// URLs returns the API URLs of the given brokers, or else of all.
func (c *Cluster) URLs(brokers ...*Broker) (urls []string) {
	if len(brokers) == 0 {
		brokers = c.Brokers
	}
	for _, b := range brokers {
		urls = append(urls, b.URL())
	}
	return urls
}

// Client returns a client of the given brokers, or else of all.
func (c *Cluster) Client(brokers ...*Broker) *client.Client {
	c.t.Helper()
	cfg := c.ClientConfig
	cfg.Servers = c.URLs(brokers...)
	return OpenClient(c.t, cfg)
}

// ForbidErrors fails the test if a broker logs an error that has none of the expected substrings.
// A later call replaces those.
func (c *Cluster) ForbidErrors(expected ...string) { c.forbidErrors, c.expectedErrors = true, expected }

func (c *Cluster) close() {
	for _, b := range c.Brokers { // all at once, so that none waits to hand over to the others
		if b.Running() {
			b.abort()
		}
	}
	for _, b := range c.Brokers {
		if b.Running() {
			b.Wait()
		}
		if b.InterceptJob == nil && strings.Contains(b.Log.String(), jobs.LogMessage) {
			c.t.Errorf("a background job of broker %d has panicked", b.Number)
		}
		if c.forbidErrors {
			c.checkLog(b)
		}
	}
	if c.t.Failed() {
		for _, b := range c.Brokers {
			log := b.Log.String()
			c.t.Logf("the last log lines of broker %d:\n%s", b.Number, log[max(0, len(log)-4000):])
		}
	}
}

func (c *Cluster) checkLog(b *Broker) {
	for line := range strings.Lines(b.Log.String()) {
		has := func(part string) bool { return strings.Contains(line, part) }
		if (has("level=ERROR") || has("panic:") || has("DATA RACE")) && !slices.ContainsFunc(c.expectedErrors, has) {
			c.t.Errorf("broker %d logged an unexpected error: %s", b.Number, line)
		}
	}
}
