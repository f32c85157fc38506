package broker

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"net"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/services/founding"
	"github.com/malachilog/malachi/services/membership"
	"github.com/malachilog/malachi/services/placement"
	"github.com/malachilog/malachi/services/transport"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/datadir"
)

// maxSkew is how far a broker's clock may be from this one's before it takes nothing new.
const maxSkew = time.Minute

func clusterID(text string) (id storage.ClusterID, err error) {
	raw, err := hex.DecodeString(text)
	if err != nil || len(raw) != len(id) {
		return id, fmt.Errorf("cluster id %.40q: %w", text, storage.ErrFolderRefused)
	}
	copy(id[:], raw)
	return id, nil
}

// quietLog sends what the HTTP server says of single connections to the debug level.
func quietLog(l *slog.Logger) *log.Logger { return slog.NewLogLogger(l.Handler(), slog.LevelDebug) }

func (b *Broker) transportDeps() transport.Deps { return transport.Deps{Logger: b.log} }

func (b *Broker) rpcAddress(id storage.BrokerID) (string, bool) {
	if b.members == nil {
		return "", false
	}
	return b.members.RPCAddress(id)
}

// chooseVoters places the votes of a metadata group as segments are placed: who votes goes on to.
func (b *Broker) chooseVoters(group uint64, candidates []voters.Candidate, n int) []storage.BrokerID {
	var all []placement.Broker
	var keep []storage.BrokerID
	for _, c := range candidates {
		all = append(all, placement.Broker{ID: c.ID, Attributes: c.Attributes})
		if c.Voter {
			keep = append(keep, c.ID)
		}
	}
	set, err := placement.Choose(placement.KeyOfGroup(group), all, n, placement.Rules{SpreadBy: b.cp.CachedPolicy().SpreadBy, Keep: keep})
	if err != nil {
		return keep
	}
	return set
}

// openMembership begins to gossip. The others' addresses come from it.
func (b *Broker) openMembership(ctx context.Context, met founding.Outcome) (err error) {
	n := &b.net
	cfg := membership.Config{
		Bind: n.gossip, Cluster: met.Cluster, Self: b.self, Boot: b.boot, PeersFile: "PEERS",
	}
	if n.cfg.Advertise != "" {
		cfg.Advertise = n.advertised(n.gossip)
	}
	if n.keys != nil {
		cfg.Keys = n.keys.Keys()
	}
	b.meta = membership.Meta{ // without addresses: the cluster has not judged this start yet, and what is meant for this broker must not go to a copy of it
		Attributes: b.cfg.Attributes, Version: b.cfg.Version, Level: storage.CurrentLevel,
	}
	b.members, err = b.gossip(ctx, cfg)
	if err != nil {
		return portError("gossip", n.gossip, fmt.Errorf("gossip: %w", err))
	}
	b.presence = b.watchOthers()
	b.health = b.newMonitor()
	for _, k := range met.Known {
		b.members.Learn(k.Broker, 0, k.RPC, k.Raft, k.Gossip)
	}
	b.background.Go(func() error { return b.members.Run(b.backgroundCtx) })
	if n.keys != nil {
		b.background.Go(func() error { return n.keys.Run(b.backgroundCtx, b.members.SetKeys) })
	}
	if n.source != nil {
		b.background.Go(func() error { return n.source.Run(b.backgroundCtx) })
	}
	return nil
}

// nameEvery is how often a name is looked up that means nothing yet.
const nameEvery = time.Second

// gossip opens the membership once this broker's own name resolves: where brokers come and go, names appear after them.
func (b *Broker) gossip(ctx context.Context, cfg membership.Config) (*membership.Membership, error) {
	again := time.NewTicker(nameEvery)
	defer again.Stop()
	for told := false; ; told = true {
		m, err := membership.Open(ctx, cfg, b.meta, membership.Deps{Logger: b.log, FS: b.fs, Discover: b.founding.GossipAddresses})
		if _, unknown := errors.AsType[*net.DNSError](err); !unknown {
			return m, err
		}
		if !told {
			b.at("the name of this broker has no address yet: " + cfg.Advertise)
			b.log.WarnContext(ctx, "the name of this broker has no address yet: waiting for it; if it is wrong, correct advertise", "error", err)
		}
		select {
		case <-again.C:
		case <-ctx.Done():
			return nil, errors.Join(ctx.Err(), err)
		}
	}
}

// openControlPlane joins the metadata groups, and has this boot registered.
func (b *Broker) openControlPlane(ctx context.Context) error {
	m := b.dir.Marker()
	cluster, err := clusterID(m.Cluster)
	if err != nil {
		return err
	}
	cfg := controlplane.Config{
		Dir: b.cfg.raftDir(), RaftAddress: b.net.raft, Vnodes: b.cfg.Vnodes, ElectionTimeout: b.cfg.ElectionTimeout, FoundingBrokers: max(1, b.cfg.BootstrapExpect),
		ReplaceAfter: b.cfg.ReplaceAfter,
	}
	if b.cfg.Advertise != "" {
		cfg.RaftAdvertise = b.net.advertised(b.net.raft)
	}
	deps := controlplane.Deps{
		Logger: b.log, Addresses: b.members, Absent: b.absent, Attributes: b.cfg.Attributes,
		Alive: func(id storage.BrokerID) bool { return b.absent(id) == 0 }, Probe: b.askReplica, Ask: b.askNumbers,
		ChooseVoters: b.chooseVoters, Raised: b.noteLevel, Impaired: b.health.Impaired,
		FenceTopic: func(ctx context.Context, t *metadata.Topic) error { return b.coord.FenceTopic(ctx, t) },
	}
	if b.net.mutual() {
		deps.TLS = b.net.source
	}
	b.atWhat(b.joiningGroups)
	generation, err := b.askMembers(ctx)
	if err != nil {
		return err
	}
	addresses := b.addresses()
	b.meta.API, b.meta.RPC, b.meta.Raft = addresses["api"], addresses["rpc"], addresses["raft"]
	if err := b.members.Update(b.meta); err != nil {
		return err
	}
	b.cp, err = controlplane.Open(ctx, cfg, controlplane.Identity{
		Cluster: cluster, Broker: b.self, Founding: m.Founding, Joining: m.Joining, Generation: generation, Start: b.start,
	}, deps)
	if err != nil {
		return portError("raft", b.net.raft, err)
	}
	b.background.Go(func() error { return b.presence.Run(b.backgroundCtx) })
	b.background.Go(b.tellState)
	b.founding.Admits(admitter{b})
	if err := b.cp.Register(ctx, b.boot, m.Proof, addresses); err != nil {
		return err
	}
	if m.Founding {
		if err := b.foundingPolicy(ctx); err != nil {
			return err
		}
	}
	_, err = b.dir.Update(func(m *datadir.Marker) { m.Founding, m.Joining, m.Registered = false, false, true })
	return err
}

// joiningGroups says what the registration of this start waits for.
func (b *Broker) joiningGroups() string {
	const waits = "this start is to be registered with the cluster, for which a quorum of the metadata's brokers must answer"
	if at := b.members.Unreadable(); at != "" {
		return keysDiffer(at) + "; " + waits
	}
	return waits
}

// foundingPolicy puts the configured sizes into the policy of the cluster that this start founds.
func (b *Broker) foundingPolicy(ctx context.Context) error {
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
	_, err := b.cp.UpdatePolicy(ctx, u)
	return err
}

// onlyOne refuses a broker whose id answers at the address that is registered for it, if that is another one: its folder is a copy of one that is in use.
func (b *Broker) onlyOne(ctx context.Context, n founding.Newcomer) error {
	known, _ := b.cp.CachedState().Broker(n.Broker)
	at := known.Addresses["rpc"]
	if at == "" || at == n.RPC {
		return nil
	}
	res, err := intrav1connect.NewClusterServiceClient(b.net.peers.At(at)).Hello(ctx, &intrav1.HelloRequest{Broker: uint64(b.self)})
	if err == nil && storage.BrokerID(res.GetBroker()) == n.Broker {
		return fmt.Errorf("clone_or_rollback: broker %s runs at %s: the folder at %s is a copy: %w", n.Broker, at, n.RPC, storage.ErrFolderRefused)
	}
	return nil
}

// admitter takes new brokers into the cluster.
type admitter struct{ b *Broker }

// Admit implements founding.Admitter.
func (a admitter) Admit(ctx context.Context, n founding.Newcomer) (founding.Admission, error) {
	if err := a.b.onlyOne(ctx, n); err != nil {
		return founding.Admission{}, err
	}
	addresses := map[string]string{"rpc": n.RPC, "raft": n.Raft, "api": n.API, "gossip": n.Gossip}
	if n.Start.Ops != "" {
		addresses["ops"] = n.Start.Ops
	}
	admitted, err := a.b.cp.Admit(ctx, controlplane.AdmitRequest{Broker: n.Broker, Addresses: addresses, Attributes: n.Attributes, Level: n.Level,
		Boot: n.Start.Boot, JournalGroup: n.Start.JournalGroup, Start: n.Start.Nonce})
	if err != nil {
		return founding.Admission{}, err
	}
	out := founding.Admission{Generation: admitted.Generation}
	for _, r := range a.b.cp.CachedState().Brokers {
		if r.ID == n.Broker {
			out.Boot, out.JournalGroup = r.Boot, r.JournalGroup
		}
		out.Known = append(out.Known, founding.Known{Broker: r.ID, RPC: r.Addresses["rpc"], Raft: r.Addresses["raft"], Gossip: r.Addresses["gossip"]})
	}
	return out, nil
}
