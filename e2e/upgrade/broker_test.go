// Package upgrade tests this build against the data directories, buckets and running brokers of
// earlier releases.
package upgrade

import (
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
)

// exitDataDir is the exit code for a rejected data directory.
const exitDataDir = 78

// bucket is inside the broker's working directory. URLs are stored verbatim, and this one stays
// valid when the directory is copied.
const bucket = "dir:/proc/self/cwd/bucket"

// broker is a process of any version.
type broker struct {
	*testcluster.Broker
	t *testing.T
}

// newCluster configures brokers that run a binary, and that must log no errors.
func newCluster(t *testing.T, n int, binary string) (c *testcluster.Cluster, all []*broker) {
	t.Helper()
	c = testcluster.NewProcesses(t, n, binary)
	c.ForbidErrors()
	for _, b := range c.Brokers {
		b.Data, b.Vnodes, b.ProducerExpiry = "data", 2, time.Second // in the working directory
		all = append(all, &broker{b, t})
	}
	return c, all
}

// newSingle configures a single broker as it was when its directory was frozen.
func newSingle(t *testing.T, binary string) *broker {
	t.Helper()
	_, all := newCluster(t, 1, binary)
	b := all[0]
	b.Bootstrap, b.BootstrapExpect, b.Founders, b.Join, b.Bucket = true, 0, nil, nil, bucket
	const anyPort = "127.0.0.1:0"
	b.API, b.Ops, b.RPC, b.Raft, b.Gossip = anyPort, anyPort, anyPort, anyPort, anyPort
	return b
}

// malachi runs a command of a build against the broker.
func (b *broker) malachi(binary string, words ...string) {
	b.t.Helper()
	cmd := exec.CommandContext(b.t.Context(), binary, append([]string{"--server", b.URL()}, words...)...)
	cmd.Dir = b.Dir
	if out, err := cmd.CombinedOutput(); err != nil {
		b.t.Fatalf("malachi %s: %v\n%s", strings.Join(words, " "), err, out)
	}
}

// connect gives a client of these brokers.
func connect(t *testing.T, compression string, brokers ...*broker) *client.Client {
	t.Helper()
	var servers []string
	for _, b := range brokers {
		servers = append(servers, b.URL())
	}
	return openClient(t, client.Config{Servers: servers, Compression: compression})
}

func openClient(t *testing.T, cfg client.Config) *client.Client {
	t.Helper()
	cfg.RequestTimeout = 5 * time.Second
	return testcluster.OpenClient(t, cfg)
}
