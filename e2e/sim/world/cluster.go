package world

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/storage"
)

// ClusterConfig describes a new cluster.
type ClusterConfig struct {
	// Name must be unique. It names the default bucket, and the brokers NAME1, NAME2 and so on.
	// Default "b".
	Name string
	// Brokers is the initial number of brokers. Default 3.
	Brokers int
	// Zones are assigned to these brokers in turn. Default: none.
	Zones []string
	// Level is the initial feature level. Default storage.CurrentLevel. The first broker raises a
	// level below storage.FloorLevel.
	Level storage.Level
	// Key, if set, is the default credential of SDK clients and commands.
	Key string
	// InterceptJob, if not nil, injects panics into the jobs of all brokers.
	InterceptJob jobs.Interceptor
	// ReadReplicas stands in for Kubernetes, for brokers with a StatefulSet.
	ReadReplicas func(context.Context) (int, error)
	// Configure, if not nil, adjusts the settings of each broker, including those added later.
	Configure func(*broker.Config)
}

// Cluster is a set of brokers.
type Cluster struct {
	// Bucket is the default bucket.
	Bucket *Bucket
	// Client has the default settings.
	Client *client.Client

	world *World
	cfg   ClusterConfig
}

// NewCluster bootstraps a cluster, and waits as AwaitSettled does.
func (w *World) NewCluster(cfg ClusterConfig) (_ *Cluster, err error) {
	cfg.Name = cmp.Or(cfg.Name, "b")
	if len(cfg.Zones) == 0 {
		cfg.Zones = []string{""}
	}
	c := &Cluster{Bucket: w.Bucket(cfg.Name), world: w, cfg: cfg}
	for i := range cmp.Or(cfg.Brokers, 3) {
		c.newBroker(cfg.Zones[i%len(cfg.Zones)])
	}
	founders := c.listSeeds()
	for i, b := range c.Brokers() {
		if i < len(founders) {
			b.Config.BootstrapExpect = len(founders)
			b.Config.Founders = founders
		}
		b.Start()
	}
	if c.Client, err = c.NewClient(client.Config{}); err != nil {
		return nil, err
	}
	return c, c.AwaitSettled()
}

// AddBroker starts a new broker in a zone, which may be "". It does not wait for it to join.
func (c *Cluster) AddBroker(zone string) *Broker {
	b := c.newBroker(zone)
	b.Start()
	return b
}

// Brokers returns all brokers in the order of their creation, including stopped and removed ones.
func (c *Cluster) Brokers() []*Broker {
	c.world.mu.Lock()
	defer c.world.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(c.world.brokers), func(b *Broker) bool { return b.cluster != c })
}

// Running returns the brokers that have a process.
func (c *Cluster) Running() []*Broker {
	return slices.DeleteFunc(c.Brokers(), func(b *Broker) bool { return !b.IsRunning() })
}

// Start starts the brokers that are stopped and were not removed. It does not wait.
func (c *Cluster) Start() {
	for _, b := range c.Brokers() {
		if !b.IsRemoved() {
			b.Start()
		}
	}
}

func (c *Cluster) listAddresses(scheme string, port uint16) (all []string) {
	for _, b := range c.Brokers() {
		all = append(all, scheme+b.Host.Addr(port))
	}
	return all
}

// AwaitReady waits until every running broker is ready.
func (c *Cluster) AwaitReady() error {
	return c.world.Await("the brokers to be ready", func(context.Context) error {
		for _, b := range c.Running() {
			if err := b.Ready(); err != nil {
				return fmt.Errorf("%s: %w", b.Name, err)
			}
		}
		return c.world.Err()
	})
}

// AwaitSettled waits until the running brokers are ready, no others are registered, and every Raft
// group has at least three voters, if there are as many brokers.
func (c *Cluster) AwaitSettled() error {
	if err := c.AwaitReady(); err != nil {
		return err
	}
	return c.world.Await("the cluster to settle", func(ctx context.Context) error {
		status, err := c.Client.Admin().GetClusterStatus(ctx, &v1.GetClusterStatusRequest{})
		if err != nil {
			return err
		}
		running := len(c.Running())
		if len(status.GetBrokers()) != running {
			c.world.Sleep(10 * pollInterval) // a removal takes many seconds
			return fmt.Errorf("%d brokers run, and these are registered: %v", running, status.GetBrokers())
		}
		for _, g := range status.GetGroups() {
			if running >= 3 && len(g.GetVoters()) < 3 {
				return fmt.Errorf("a Raft group has too few voters: %v", g)
			}
		}
		return nil
	})
}

// maxSeeds keeps the founders and join settings of a large cluster well within their limit.
const maxSeeds = 32

// listSeeds returns the RPC addresses of the first brokers.
func (c *Cluster) listSeeds() []string {
	all := c.listAddresses("", rpcPort)
	return all[:min(len(all), maxSeeds)]
}
