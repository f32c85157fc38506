package broker

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"net"
	"time"

	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/cluster/bootstrap"
	"github.com/malachilog/malachi/services/cluster/bootstrap/discovery"
	"github.com/malachilog/malachi/services/cluster/membership"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/host/transport"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/datadir"
)

// maxSkew is the clock offset above which a broker gets no new replicas.
const maxSkew = time.Minute

// quietLog logs the HTTP server's per-connection errors at debug level.
func quietLog(l *slog.Logger) *log.Logger { return slog.NewLogLogger(l.Handler(), slog.LevelDebug) }

func (b *Broker) transportDeps() transport.Deps {
	return transport.Deps{Logger: b.log, Dial: b.deps.Network.Dial}
}

// bootstrapOrJoin opens the inter-broker port, waits until this broker belongs to a cluster, and
// starts gossip.
func (b *Broker) bootstrapOrJoin(ctx context.Context) (err error) {
	if err := b.cfg.CheckRaftDir(b.deps.Disks, bootstrap.IsMember(b.dir)); err != nil {
		return err
	}
	n := &b.net
	cfg := bootstrap.Config{Boot: b.boot, Bucket: b.cfg.Bucket, Config: discovery.Config{
		Self: b.self, Start: b.start, Level: storage.CurrentLevel,
		Attributes: b.cfg.RegisteredAttributes(),
		RPC:        n.advertisedAddress(n.rpc.Addr().String()), API: n.advertisedAddress(n.api.Addr().String()),
		Raft: n.advertisedAddress(n.raft), Gossip: n.advertisedAddress(n.gossip),
		Alone: b.cfg.Bootstrap, Expect: b.cfg.BootstrapExpect, List: b.cfg.Founders, Seeds: b.cfg.Join,
		HasAdminKeys: len(b.cfg.AdminKeys) > 0,
	}}
	if n.usesMutualTLS() {
		cfg.MutualTLS = &b.cfg.TLS
	}
	n.peers = rpc.NewPeers(b.backEdges.rpcAddress, n.peerTransport())
	n.peers.Count = zonesEdge{&b.backEdges.zones}.countPeer
	b.startEarlyJob("dns-check", n.dialer.Run)
	b.node, err = bootstrap.New(cfg, bootstrap.Deps{
		Dir: b.dir, Peers: n.peers, Logger: b.log, Addresses: b.advertisedAddresses,
		Network: b.deps.Network, Buckets: b.deps.Buckets,
		KnownPeers: b.backEdges.listRPCAddresses,
		State: func() (string, uint64, uint64) {
			s := b.storageState()
			return s.Name, s.DiskFree, s.DiskTotal
		},
	})
	if err != nil {
		return err
	}
	b.background.Go(n.servePeers(b))
	b.frontend.awaitsInit.Store(b.node.AwaitsInit())
	defer b.frontend.awaitsInit.Store(false)
	b.setStartupStepFunc(b.node.DescribeProgress)
	joined, err := b.node.BootstrapOrJoin(ctx)
	if err != nil {
		return err
	}
	if b.joined.Cluster != joined.Cluster {
		*b.joined = joined
	}
	b.identifyTelemetry()
	return b.openMembership(ctx, joined)
}

// openMembership starts gossip, which supplies the addresses of the other brokers.
func (b *Broker) openMembership(ctx context.Context, outcome discovery.Outcome) (err error) {
	n := &b.net
	cfg := membership.Config{
		Bind: n.gossip, Cluster: outcome.Cluster, Self: b.self, Boot: b.boot, PeersFile: peersFile,
	}
	if n.cfg.Advertise != "" {
		cfg.Advertise = n.advertisedAddress(n.gossip)
	}
	if n.keys != nil {
		cfg.Keys = n.keys.Keys()
	}
	b.meta = membership.Meta{ // no addresses until this start is verified, so that a clone attracts no traffic
		Attributes: b.cfg.Attributes, Version: b.cfg.Version, Level: storage.CurrentLevel,
	}
	b.members, err = b.openGossip(ctx, cfg)
	if err != nil {
		return portError("gossip", n.gossip, fmt.Errorf("gossip: %w", err))
	}
	b.backEdges.members.Bind(b.members)
	b.presence = b.newPresence()
	b.health = b.newMonitor()
	b.backEdges.health.Bind(b.health)
	b.history = b.newHistory()
	for _, k := range outcome.Known {
		b.members.Learn(k.Broker, 0, k.RPC, k.Raft, k.Gossip)
	}
	b.background.Go(func() error {
		err := jobs.RunUntilError(b.backgroundCtx, "gossip", b.members.Run)
		return errors.Join(err, b.members.Close()) // after a panic, Run has not closed it
	})
	if n.keys != nil {
		b.startEarlyJob("gossip-key-reload", func(ctx context.Context) error {
			return n.keys.Run(ctx, b.members.SetKeys)
		})
	}
	if n.source != nil {
		b.startEarlyJob("certificate-reload", n.source.Run)
	}
	return nil
}

// dnsRetryInterval is the delay between lookups of this broker's own name.
const dnsRetryInterval = time.Second

// openGossip starts gossip once this broker's name resolves. In orchestrated environments, DNS
// records appear after the process.
func (b *Broker) openGossip(ctx context.Context, cfg membership.Config) (*membership.Membership, error) {
	retryTicker := time.NewTicker(dnsRetryInterval)
	defer retryTicker.Stop()
	for logged := false; ; logged = true {
		m, err := membership.Open(ctx, cfg, b.meta, membership.Deps{
			Logger: b.log, FS: b.fs, Discover: b.node.Discovery.GossipAddresses,
			Lookup: b.deps.Network.LookupIP, Listen: b.deps.Gossip,
		})
		if _, unknown := errors.AsType[*net.DNSError](err); !unknown {
			return m, err
		}
		if !logged {
			b.setStartupStep("the advertised name does not resolve yet: " + cfg.Advertise)
			b.log.WarnContext(ctx, "the advertised name does not resolve yet; if it is wrong, correct advertise",
				"error", err)
		}
		select {
		case <-retryTicker.C:
		case <-ctx.Done():
			return nil, errors.Join(ctx.Err(), err)
		}
	}
}

// openControlPlane verifies this start, joins the Raft groups and registers the boot. It returns
// only when the cluster is at storage.FloorLevel or above.
func (b *Broker) openControlPlane(ctx context.Context) error {
	m := b.dir.Marker()
	cluster, err := bootstrap.ParseClusterID(m.Cluster)
	if err != nil {
		return err
	}
	cfg := controlplane.Config{
		Dir:             b.cfg.RaftPath(),
		RaftAddress:     b.net.raft,
		Vnodes:          b.cfg.Vnodes,
		ElectionTimeout: b.cfg.ElectionTimeout,
		InitialBrokers:  max(1, b.cfg.BootstrapExpect),
		InitialLevel:    b.deps.InitialLevel,
		ReplaceAfter:    b.cfg.ReplaceAfter,
		Enforce:         len(b.cfg.AdminKeys) > 0,
	}
	if b.cfg.Advertise != "" {
		cfg.RaftAdvertise = b.net.advertisedAddress(b.net.raft)
	}
	deps := controlplane.Deps{
		Logger:      b.log,
		Addresses:   b.members,
		Network:     b.deps.Network,
		Disks:       b.deps.Disks,
		Data:        b.fs,
		Dial:        b.net.dialer.Dial,
		Brokers:     b.history.Brokers,
		Attributes:  b.cfg.RegisteredAttributes(),
		Alive:       func(id storage.BrokerID) bool { return b.offlineFor(id) == 0 },
		Probe:       b.node.ProbeRaftReplica,
		Ask:         b.node.FetchReplicaNumbers,
		KeepOmitted: b.keepOmitted,
		SaveLevel:   b.saveFeatureLevel,
		Impaired:    b.health.Impaired,
		FenceTopic:  b.backEdges.fenceTopic,
		Commits: func(id storage.BrokerID) (intrav1connect.CommitServiceClient, error) {
			peer, err := b.net.peers.Client(id)
			return intrav1connect.NewCommitServiceClient(peer), err
		},
	}
	if b.net.usesMutualTLS() {
		deps.TLS = b.net.source
	}
	b.setStartupStepFunc(b.describeRegistration)
	err = b.openGroups(ctx, cluster, 0, cfg, deps)
	if errors.Is(err, bootstrap.ErrUnknownMember) {
		var generation uint32
		if generation, err = b.joinAgain(ctx); err == nil {
			err = b.openGroups(ctx, cluster, generation, cfg, deps)
		}
	}
	if err != nil {
		return err
	}
	b.backEdges.controlPlane.Bind(b.cp)
	b.startEarlyJob("presence-probes", b.presence.Run)
	b.startEarlyJob("storage-state-gossip", b.gossipStorageState)
	// Other brokers register through this one, which can be what lets the level reach the floor.
	b.node.StartAdmitting(b.cp)
	b.setStartupStepFunc(func() string { return cmp.Or(b.cp.DescribeFloorWait(), b.describeRegistration()) })
	if err := b.cp.Register(ctx, b.boot, m.Proof, b.advertisedAddresses()); err != nil {
		return err
	}
	if m.Founding {
		if err := b.applyInitialPolicy(ctx); err != nil {
			return err
		}
	}
	_, err = b.dir.Update(func(m *datadir.Marker) {
		m.Founding, m.Joining, m.Registered = false, false, true
		recordUpgrade(m)
		m.RaftDir = locateRaftDir(b.cfg)
		m.RaftFloor = b.cp.RaftFloor() // so that a replaced directory is refused after a crash too
	})
	return err
}

// openGroups verifies this start, and waits for the root group.
func (b *Broker) openGroups(
	ctx context.Context, cluster storage.ClusterID, minGeneration uint32, cfg controlplane.Config,
	deps controlplane.Deps,
) error {
	generation, err := b.node.VerifyStart(ctx)
	if err != nil {
		return err
	}
	if err := raft.ForgetUndo(b.deps.Disks, cfg.Dir); err != nil { // from here on, the recovered metadata can change
		return err
	}
	addresses := b.advertisedAddresses()
	b.meta.API = addresses["api"]
	b.meta.RPC = addresses["rpc"]
	b.meta.Raft = addresses["raft"]
	if err := b.members.Update(b.meta); err != nil {
		return err
	}
	m := b.dir.Marker()
	return b.whileMember(ctx, func(ctx context.Context) (err error) {
		b.cp, err = controlplane.Open(ctx, cfg, controlplane.Identity{
			Cluster:       cluster,
			Broker:        b.self,
			Bootstrapping: m.Founding,
			Joining:       m.Joining,
			Generation:    max(generation, minGeneration),
			Start:         b.start,
			RaftFloor:     m.RaftFloor,
			Level:         m.Level,
		}, deps)
		if err != nil {
			return portError("raft", b.net.raft, err)
		}
		return nil
	})
}

// describeRegistration says what the registration of this start waits for.
func (b *Broker) describeRegistration() string {
	const waits = "registering with the cluster, which requires a metadata quorum"
	if at := b.members.KeyMismatch(); at != "" {
		return describeKeyMismatch(at) + "; " + waits
	}
	return waits
}

// applyInitialPolicy writes the configured segment limits to the default policy of a new cluster.
func (b *Broker) applyInitialPolicy(ctx context.Context) error {
	var u controlplane.PolicyUpdate
	if b.cfg.SegmentMaxBytes > 0 {
		n := uint64(b.cfg.SegmentMaxBytes)
		u.SegmentMaxBytes = &n
	}
	if b.cfg.SegmentMaxAge > 0 {
		u.SegmentMaxAge = &b.cfg.SegmentMaxAge
	}
	if u.SegmentMaxBytes == nil && u.SegmentMaxAge == nil {
		return nil
	}
	return b.cp.RetryUntilQuorum(ctx, "root", func() error {
		_, err := b.cp.UpdatePolicy(ctx, u)
		return err
	})
}

// advertisedAddresses returns this broker's advertised addresses by listener name.
func (b *Broker) advertisedAddresses() map[string]string {
	n := &b.net
	addresses := map[string]string{
		"api":    n.advertisedAddress(n.api.Addr().String()),
		"ops":    n.advertisedAddress(n.ops.Addr().String()),
		"rpc":    n.advertisedAddress(n.rpc.Addr().String()),
		"raft":   n.advertisedAddress(n.raft),
		"gossip": n.advertisedAddress(n.gossip),
	}
	if n.kafka != nil {
		addresses["kafka"] = b.KafkaAddr()
	}
	return addresses
}

// Cluster returns the cluster id as text, and notes if this start bootstrapped or joined the
// cluster.
func (b *Broker) Cluster() string {
	switch id := b.joined.Cluster.String(); {
	case b.joined.At != "":
		return id + ", which it joined at " + b.joined.At
	case b.joined.Bootstrapped:
		return id + ", which it bootstrapped"
	default:
		return id
	}
}
