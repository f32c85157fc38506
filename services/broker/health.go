package broker

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/internal/core/space"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/cluster/health"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// monitor is the health monitor with the disks that it watches. It implements
// intrav1connect.HealthServiceHandler.
type monitor struct {
	*health.Monitor
	data, raft health.Disk
}

func (b *Broker) newMonitor() *monitor {
	m := &monitor{}
	// An operator with a slow network has raised the election timeout.
	interval := max(b.cfg.ElectionTimeout, time.Second) * 3 / 4
	m.Monitor = health.NewMonitor(health.Config{Self: b.self, Interval: interval}, health.Deps{
		Logger:    b.log,
		Peers:     b.listPeers,
		Absent:    b.isAbsent,
		Probe:     b.probeHealth,
		ReadOnly:  b.isReadOnly,
		DiskDelay: func() time.Duration { return max(m.data.Delay(), m.raft.Delay()) },

		SegmentsBehind: b.countSegmentsBehind,
		Space:          func() *space.Report { return b.backEdges.space.Get().Report() },
	})
	return m
}

func (b *Broker) monitorHealth(ctx context.Context) {
	var loops jobs.Group
	loops.Start(ctx, "disk-probes", func(ctx context.Context) { b.health.data.Run(ctx, b.deps.Disks, b.cfg.Data) })
	if dir := b.cfg.RaftPath(); filepath.Dir(dir) != filepath.Clean(b.cfg.Data) {
		loops.Start(ctx, "disk-probes", func(ctx context.Context) { b.health.raft.Run(ctx, b.deps.Disks, dir) })
	}
	loops.Start(ctx, "broker-probes", b.health.Run)
	loops.Wait()
}

// listPeers returns the other registered brokers.
func (b *Broker) listPeers() (peers []storage.BrokerID) {
	for _, r := range b.backEdges.cachedState().Brokers {
		if r.ID != b.self && r.Boot > 0 {
			peers = append(peers, r.ID)
		}
	}
	return peers
}

// listLivePeers returns the peers that are not absent.
func (b *Broker) listLivePeers() []storage.BrokerID {
	return slices.DeleteFunc(b.listPeers(), b.isAbsent)
}

func (b *Broker) isAbsent(id storage.BrokerID) bool { return b.offlineFor(id) > 0 }

// isDegraded reports a verdict that all brokers reach alike, unlike isImpaired.
func (b *Broker) isDegraded(id storage.BrokerID) bool {
	return b.backEdges.health.Get().Reason(id) != ""
}

// isReadOnly reports whether a broker's disk is full or has failed. It uses gossip, which routes
// around a broken link.
func (b *Broker) isReadOnly(id storage.BrokerID) bool {
	state := b.members.State(id)
	return state == stateFull || state == stateFailed
}

// isImpaired reports whether a call to a broker is likely to fail.
func (b *Broker) isImpaired(id storage.BrokerID) bool {
	return b.isAbsent(id) || b.health.Impaired(id)
}

// countSegmentsBehind counts the open segments served here that are under-replicated only because a
// follower is behind. The others are counted from the metadata and the brokers' reports.
func (b *Broker) countSegmentsBehind() (n int) {
	cp := b.backEdges.controlPlane.Get()
	var offline []storage.BrokerID
	for _, r := range cp.CachedState().Brokers {
		if b.offlineFor(r.ID) > 0 {
			offline = append(offline, r.ID)
		}
	}
	behind := b.backEdges.replicas.Get().Behind(offline...)
	if len(behind) == 0 {
		return 0
	}
	brokers := placement.ByID(b.backEdges.space.Get().AddReports(b.listPlacementBrokers()))
	for id := range behind {
		t, ok := cp.CachedTopicByUID(id.Range.Topic)
		if !ok {
			continue
		}
		if seg := t.Segment(id); seg != nil && seg.State == metadata.SegmentOpen {
			available, _ := placement.CountAvailable(placement.OmitIncomplete(id, seg.Replicas, brokers), brokers)
			if policy, _ := cp.CachedPolicyOf(t); available >= policy.ReplicationFactor {
				n++
			}
		}
	}
	return n
}

func (b *Broker) probeHealth(ctx context.Context, id storage.BrokerID) (report health.Report, err error) {
	defer func() { b.backEdges.space.Get().Observe(id, report.Space, err) }()
	c, err := b.net.peers.Client(id)
	if err != nil {
		return health.Report{}, err
	}
	return health.ProbePeer(ctx, c, b.deps.Network.Dial, func() (string, bool) { return b.members.RaftAddress(id) })
}

// checkQuorum fails if this broker is in a minority that is too small to commit
// a record of the topic. It is not degraded then: the others might be down.
func (b *Broker) checkQuorum(topic string) error {
	if !b.presence.Blind() {
		return nil
	}
	t, ok := b.cp.CachedTopic(topic)
	if !ok {
		return nil
	}
	live := 1 + len(b.listLivePeers())
	if policy, resolved := b.cp.CachedPolicyOf(t); resolved && live < policy.Quorum() {
		return fmt.Errorf("a write needs %d brokers, and this one sees only %d: %w",
			policy.Quorum(), live, storage.ErrUnavailable)
	}
	return nil
}
