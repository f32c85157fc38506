package broker

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/services/founding"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/services/transport"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/datadir"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

// marker shows the data directory's marker to the founding.
type marker struct{ b *Broker }

// Cluster is what is durable.
func (m marker) Cluster() storage.ClusterID {
	id, err := clusterID(m.b.dir.Marker().Cluster)
	if err != nil {
		return storage.ClusterID{}
	}
	return id
}

// Found draws an id and makes it durable.
func (m marker) Found() (storage.ClusterID, error) {
	var id storage.ClusterID
	if _, err := rand.Read(id[:]); err != nil {
		return id, err
	}
	return id, m.b.setCluster(id, true)
}

// Join makes the cluster durable.
func (m marker) Join(id storage.ClusterID) error { return m.b.setCluster(id, false) }

func (b *Broker) setCluster(id storage.ClusterID, founding bool) error {
	_, err := b.dir.Update(func(m *datadir.Marker) { m.Cluster, m.Founding, m.Joining = id.String(), founding, !founding })
	return err
}

// meet opens the port for other brokers, and brings this broker into a cluster: the one of its disk, or one that it founds or joins.
func (b *Broker) meet(ctx context.Context) (err error) {
	if err := b.cfg.checkRaftDir(!(marker{b}).Cluster().IsZero()); err != nil {
		return err
	}
	n := &b.net
	dial := rpc.NewPeers(b.rpcAddress, nil)
	if n.mutual() {
		dial = rpc.NewPeers(b.rpcAddress, n.source.Transport())
	}
	n.peers = dial
	deps := founding.Deps{Logger: b.log, Marker: marker{b}, Dial: dial.At, Command: b.initCommand, State: func() (string, uint64, uint64) {
		s := local{b}.State()
		return s.Name, s.DiskFree, s.DiskTotal
	}}
	if b.cfg.Bucket != "" {
		deps.Recorded = b.readRecords
	}
	b.founding, err = founding.New(founding.Config{
		Self: b.self, Level: storage.CurrentLevel, RPC: n.advertised(n.rpc.Addr().String()), Raft: n.advertised(n.raft), API: n.advertised(n.api.Addr().String()),
		Gossip: n.advertised(n.gossip), Attributes: b.cfg.Attributes, Alone: b.cfg.Bootstrap, Expect: b.cfg.BootstrapExpect, List: b.cfg.Founders, Seeds: b.cfg.Join,
		Member: !(marker{b}).Cluster().IsZero(), Start: b.start,
	}, deps)
	if err != nil {
		return err
	}
	b.background.Go(n.servePeers(b))
	if b.awaitsInit() {
		b.front.commanded.Store(true)
		defer b.front.commanded.Store(false)
		b.log.WarnContext(ctx, "this broker belongs to no cluster: it waits for the command, as bootstrap, bootstrap_expect and join are all unset", "command", b.initCommand("", false))
	}
	b.atWhat(func() string {
		switch why := b.founding.Waits(); {
		case b.awaitsInit():
			return "this broker belongs to no cluster: have it found one with `" + b.initCommand("", false) + "`"
		case why == "":
			return "this broker looks for its cluster"
		default:
			return "this broker belongs to no cluster yet: " + why
		}
	})
	b.met, err = b.founding.Settle(ctx)
	if err != nil {
		return fmt.Errorf("find the cluster: %w", err)
	}
	b.tellBeside()
	return b.openMembership(ctx, b.met)
}

// awaitsInit reports whether this broker comes to a cluster only by a command.
func (b *Broker) awaitsInit() bool {
	return !b.cfg.Bootstrap && b.cfg.BootstrapExpect == 0 && len(b.cfg.Join) == 0 && (marker{b}).Cluster().IsZero()
}

// initCommand is the command that has the broker at an RPC address found a cluster, as it can be pasted where this one runs. No address: this broker.
func (b *Broker) initCommand(address string, ignoreUnreachable bool) string {
	words := []string{"malachi", "cluster", "init"}
	if b.net.mutual() {
		words = append(words, "--tls-cert", b.cfg.TLS.Cert, "--tls-key", b.cfg.TLS.Key, "--tls-ca", b.cfg.TLS.CA)
	}
	if ignoreUnreachable {
		words = append(words, "--ignore-unreachable")
	}
	return strings.Join(append(words, cmp.Or(address, b.net.advertised(b.net.rpc.Addr().String()))), " ")
}

// Cluster names the cluster of this broker, and through whom it has come there if it has joined with this start.
func (b *Broker) Cluster() string {
	switch id := b.met.Cluster.String(); {
	case b.met.At != "":
		return id + ", which it has joined at " + b.met.At
	case b.met.Founded:
		return id + ", which it has founded"
	default:
		return id
	}
}

// lookPatience bounds one attempt to read the bucket before a bootstrap.
const lookPatience = 10 * time.Second

// readRecords lists the clusters that use the bucket. It writes nothing.
func (b *Broker) readRecords(ctx context.Context) (out []founding.Record, err error) {
	ctx, cancel := context.WithTimeout(ctx, lookPatience)
	defer cancel()
	bucket, err := openReadOnly(ctx, b.cfg.Bucket)
	if errors.Is(err, objectstore.ErrNoBucket) { // nobody has written to it
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, bucket.Close()) }()
	clusters, err := restore.Clusters(ctx, bucket)
	if errors.Is(err, objectstore.ErrNoBucket) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	own := b.net.advertised(b.net.rpc.Addr().String())
	for _, c := range clusters {
		brokers, err := manifest.ReadBrokers(ctx, bucket, c)
		switch {
		case err == nil, errors.Is(err, objectstore.ErrNotFound): // a cluster of an older build records none
		case errors.Is(err, storage.ErrCorrupt), errors.Is(err, storage.ErrNewerFormat):
			b.log.WarnContext(ctx, "the bucket does not say who the brokers of a cluster are: they are not asked", "cluster", c.String(), "error", err)
		default:
			return nil, err
		}
		brokers = slices.DeleteFunc(brokers, func(a string) bool { return onLoopback(a) != onLoopback(own) })
		out = append(out, founding.Record{Cluster: c, Brokers: brokers})
	}
	return out, nil
}

// onLoopback reports whether an address means this machine alone. Brokers of one cluster all have such addresses, or none has: on another machine they mean another broker.
func onLoopback(address string) bool {
	host, _, err := net.SplitHostPort(address)
	return err == nil && transport.IsLoopback(host)
}

// openReadOnly opens a bucket without creating it: objectstore.ErrNoBucket.
func openReadOnly(ctx context.Context, url string) (*bucketurl.Bucket, error) {
	url, err := bucketurl.ReadOnly(url)
	if err != nil {
		return nil, err
	}
	b, err := bucketurl.OpenExisting(ctx, url)
	if errors.Is(err, os.ErrNotExist) {
		err = objectstore.ErrNoBucket
	}
	return b, err
}

// tellBeside names the clusters that the bucket holds beside the one that was founded: one of them may be what this broker has lost.
func (b *Broker) tellBeside() {
	for _, r := range b.met.Beside {
		b.log.Warn("the bucket holds another cluster, of which no broker is found: its topics can be restored into this one", "cluster", r.Cluster.String(),
			"command", fmt.Sprintf("malachi restore --from '%s' --cluster %s --plan", b.cfg.Bucket, r.Cluster))
	}
}
