// Package bootstrap establishes which cluster a broker belongs to, and that it may start.
//
//   - A broker with an empty data directory bootstraps a cluster or joins one. Package discovery
//     decides which, and bucket.go checks the bucket for an existing cluster first.
//   - On every start, verify.go has the other brokers confirm that the data directory is not a
//     clone, a rollback or that of a removed broker.
//   - admit.go is the other side of both requests, and peers.go has the identity checks between
//     brokers.
//   - probe.go finds running brokers before a cluster recovery declares them lost.
//
// The result is durable in the marker of the data directory. After a crash, the next start repeats
// the procedure. No goroutine outlives a call.
package bootstrap

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"strings"

	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/cluster/bootstrap/discovery"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/services/host/transport"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/datadir"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

// Config holds the settings of a Node.
type Config struct {
	// Config holds the identity, the advertised addresses and the bootstrap settings. New sets
	// Member.
	discovery.Config
	Boot storage.Boot
	// Bucket is the URL of the default bucket, or empty.
	Bucket string
	// MutualTLS holds the certificate files, or is nil if brokers do not use mTLS.
	MutualTLS *transport.Files
}

// Deps are the collaborators of a Node. BootstrapOrJoin calls neither Addresses nor KnownPeers, so
// both may depend on gossip.
type Deps struct {
	Dir     *datadir.Dir
	Peers   *rpc.Peers
	Network machine.Network
	Buckets bucketurl.Opener
	// Addresses returns this broker's advertised addresses by listener name.
	Addresses func() map[string]string
	// KnownPeers returns the RPC addresses of all brokers that this one has heard of.
	KnownPeers func() []string
	// State returns this broker's storage state and its disk space in bytes.
	State  func() (name string, free, total uint64)
	Logger *slog.Logger
}

// Node is a broker in its role as a prospective or current cluster member. It is safe for
// concurrent use.
type Node struct {
	// Discovery implements intrav1connect.ClusterServiceHandler. It must be served before
	// BootstrapOrJoin is called.
	Discovery *discovery.Service

	cfg    Config
	deps   Deps
	marker marker
}

// New returns a node, or an error if the bootstrap settings are invalid. It does no I/O.
func New(cfg Config, deps Deps) (_ *Node, err error) {
	n := &Node{cfg: cfg, deps: deps, marker: marker{deps.Dir}}
	n.cfg.Member = IsMember(deps.Dir)
	d := discovery.Deps{
		Logger: deps.Logger, Marker: n.marker, Dial: deps.Peers.At, Command: n.formatInitCommand, State: deps.State,
		Lookup: deps.Network.LookupIPAddr,
	}
	if cfg.Bucket != "" {
		d.ListBucketClusters = n.listBucketClusters
	}
	if n.Discovery, err = discovery.New(n.cfg.Config, d); err != nil {
		return nil, err
	}
	return n, nil
}

// IsMember reports whether a data directory belongs to a cluster.
func IsMember(dir *datadir.Dir) bool { return !marker{dir}.Cluster().IsZero() }

// BootstrapOrJoin blocks until the broker durably belongs to a cluster: that of its data directory,
// a new one, or one that it joins.
func (n *Node) BootstrapOrJoin(ctx context.Context) (discovery.Outcome, error) {
	if n.AwaitsInit() {
		n.deps.Logger.WarnContext(ctx, "this broker belongs to no cluster: waiting for cluster init, "+
			"because bootstrap, bootstrap_expect and join are unset", "command", n.formatInitCommand("", false))
	}
	out, err := n.Discovery.Discover(ctx)
	if err != nil {
		return out, fmt.Errorf("find the cluster: %w", err)
	}
	n.warnOfOtherClusters(out.OtherClusters)
	return out, nil
}

// DescribeProgress returns what BootstrapOrJoin is waiting for.
func (n *Node) DescribeProgress() string {
	switch why := n.Discovery.Waits(); {
	case n.AwaitsInit():
		return "this broker belongs to no cluster: bootstrap one with `" + n.formatInitCommand("", false) + "`"
	case why == "":
		return "this broker is looking for its cluster"
	default:
		return "this broker belongs to no cluster yet: " + why
	}
}

// AwaitsInit reports whether this broker can get a cluster only through `cluster init`.
func (n *Node) AwaitsInit() bool {
	return !n.cfg.Alone && n.cfg.Expect == 0 && len(n.cfg.Seeds) == 0 && n.marker.Cluster().IsZero()
}

// formatInitCommand returns a `cluster init` command line that works on this machine. An empty
// address means this broker.
func (n *Node) formatInitCommand(address string, ignoreUnreachable bool) string {
	words := []string{"malachi", "cluster", "init"}
	if n.cfg.MutualTLS != nil {
		words = append(words, "--tls-cert", n.cfg.MutualTLS.Cert, "--tls-key", n.cfg.MutualTLS.Key,
			"--tls-ca", n.cfg.MutualTLS.CA)
	}
	if ignoreUnreachable {
		words = append(words, "--ignore-unreachable")
	}
	return strings.Join(append(words, cmp.Or(address, n.cfg.RPC)), " ")
}
