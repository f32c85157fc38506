package broker

import (
	"context"
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/services/admin"
	"github.com/malachilog/malachi/services/admin/stats"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/services/telemetry"
	"github.com/malachilog/malachi/services/telemetry/ops"
	"github.com/malachilog/malachi/storage"
)

func (b *Broker) newClusterView() *admin.ClusterView {
	return admin.NewClusterView(admin.ViewDeps{
		Self:         b.self,
		ControlPlane: b.cp,
		Coordinator:  b.coord,
		Repair:       b.repair,
		Peers:        b.net.peers,
		Logger:       b.log,
		LivePeers:    b.listLivePeers,
		ReadEnds:     b.router.ReadEnds,
		State:        b.storageState,
		ClearFailed:  b.replicas.ClearFailed,
		Absent:       b.offlineFor,
		Version:      b.versionOf,
		Waits:        b.describeWaits,
		Survey:       b.surveyor().Cached,
		Behind:       b.health.SegmentsBehind,
	})
}

func (b *Broker) newStats() *stats.Service {
	return stats.New(stats.Deps{
		Self: b.self, ReadTopic: b.cp.ReadTopic, Segment: b.store.Info,
		Others: b.listPeers, Offline: b.isAbsent, Peers: b.net.peers, KeyIndex: b.keyIndex,
		CountFeeds: b.admission.CountFeeds,
		CountSealed: func(_ context.Context, r *metadata.Range) uint64 {
			return fetch.CountBacklog(r, r.Start, nil).Records
		},
		Flow: func(topic storage.TopicUID) (produced, fetched stats.Rate) {
			w, r := b.telemetry.Flow(topic)
			return stats.Rate(w), stats.Rate(r)
		},
		RangeFlows: func() map[storage.RangeID]stats.Rate {
			rates := map[storage.RangeID]stats.Rate{}
			for id, rate := range b.telemetry.RangeFlows() {
				rates[id] = stats.Rate(rate)
			}
			return rates
		},
		SplitRate: b.findSplitRate, CachedTopic: b.cp.CachedTopicByUID,
	})
}

func (b *Broker) newExaminer(view *admin.ClusterView) *admin.Examiner {
	return &admin.Examiner{
		View: view, Tier: b.tier, Compactor: b.tier.Compact, Trends: b.telemetry, Ready: b.Ready,
		SharedSettings: b.cfg.SharedSettings(),
		Shortage:       b.space.Describe,
		Backlogs:       b.listBacklogs,
		Refusals:       b.listRefusals,
		PatternGroups:  b.findPatternGroups,
		ListSuspects:   b.salvageDir().ListSuspects,
		AdviseSalvage:  b.salvageDir().Advise, ExamineResources: b.examineResources,
		ExamineForStop: b.examineForStop, DescribeStopWait: b.describeStopWait,
		DiskReserve: b.store.CheckSpace, CertificateEnds: b.net.certificateExpiry(),
		FirstToExpire: b.net.source.FirstToExpire, // without TLS, the source is nil and this is not called
		Transactions: func() *transaction.Table {
			if b.cp.CheckContact(transaction.StagingTopic) != nil { // its commits would only seem stuck
				return nil
			}
			return b.cp.CachedTransactions()
		},
		Lags: func() (out []*intrav1.LaggingGroup, measured bool) {
			all := b.groups.Lags()
			for _, l := range all {
				out = append(out, &intrav1.LaggingGroup{
					Topic: l.Topic, Group: l.Group, LagSeconds: int64(l.Oldest.Seconds()), ExpiredRecords: l.Expired,
				})
			}
			return out, all != nil
		},
	}
}

// newOpsView returns the services that the operations port reports on. All of them must exist.
func (b *Broker) newOpsView() *ops.Broker {
	return &ops.Broker{
		ID: b.self, Console: b.consoleURL(), RaftDir: b.cfg.RaftPath(),
		ControlPlane: b.cp, Health: b.health, Presence: b.presence, Store: b.store,
		Running:  func() bool { return b.ready.Load() && b.tier.HasLocatedBucket() },
		RaftFull: b.raftFull.Load, Settled: b.repair.Upkeep.Settled,
		Slot: b.slot, Survey: b.surveyor().Cached,
		GossipFault: b.gossipFault, DiskSpace: b.readDiskSpace,
		UnderReplicated: func() int {
			short := b.repair.CountUnderReplicated(false)
			return short.Segments + short.Open + b.health.SegmentsBehind()
		},
	}
}

// consoleURL returns the advertised base URL of the web console, or "" if it is disabled.
func (b *Broker) consoleURL() string {
	if b.cfg.DisableConsole {
		return ""
	}
	api, _ := b.URLs()
	return api
}

// Ready returns nil while the broker serves requests, and otherwise the reason. With
// storage.ErrDiskFull it still serves reads. Ready is safe for concurrent use, also before Run.
func (b *Broker) Ready() error { return b.ops.Ready() }

// TopicNames returns the sorted names of the users' topics in the cached metadata.
func (b *Broker) TopicNames() (out []string) {
	for _, vnode := range b.cp.Vnodes() {
		for _, t := range b.cp.CachedTopics(vnode) {
			if !t.IsStaging() {
				out = append(out, t.Name)
			}
		}
	}
	slices.Sort(out)
	return out
}

// Storage states, as reported in gossip and the API.
const (
	stateServing  = "serving"
	stateFailed   = "storage_failed"
	stateFull     = "disk_full"
	stateHung     = "disk_hung"
	stateDegraded = "degraded"
	// stateAwaitsUpgrade is seen only by brokers that serve below the floor.
	stateAwaitsUpgrade = "awaits_upgrade_of_other_brokers"
)

// versionOf returns the version of an online broker, or "".
func (b *Broker) versionOf(id storage.BrokerID) string {
	for _, m := range b.members.Members() {
		if m.ID == id {
			return m.Version
		}
	}
	return ""
}

// describeWaits returns a broker's decommission blockers, degradation, slot conflicts and gossip
// problems, as text.
func (b *Broker) describeWaits(r root.Broker) []string {
	out := b.decommission.DescribeBlockers(r)
	if reason := b.health.Reason(r.ID); reason != "" {
		out = append(out, "repair (degraded: "+reason+")")
	}
	if why := b.slot.Describe(r); why != "" {
		out = append(out, why)
	}
	if why := b.describeGossipGap(r.ID); why != "" {
		out = append(out, why)
	}
	return out
}

func (b *Broker) storageState() admin.State {
	monitored := b.frontend.opened.Load()
	if monitored && b.backEdges.health.Get().DiskHung() { // before anything touches the disk
		return admin.State{Name: stateHung}
	}
	s := admin.State{Name: stateServing}
	s.DiskFree, s.DiskTotal = b.readDiskSpace()
	switch {
	case b.store.Failed() != nil:
		s.Name = stateFailed
	case b.awaitsUpgrade.Load():
		s.Name = stateAwaitsUpgrade
	case b.checkDiskFull(), b.raftFull.Load():
		s.Name = stateFull
	case monitored && b.isDegraded(b.self):
		s.Name = stateDegraded
	}
	return s
}

// countCoordinatedTopics counts the topics of the groups that this broker leads.
func countCoordinatedTopics(groups []controlplane.VnodeStatus) (n int) {
	for _, v := range groups {
		if v.Leader {
			n += v.Topics
		}
	}
	return n
}

// countUserTopics is countCoordinatedTopics without the staging topic.
func (b *Broker) countUserTopics() int {
	n := countCoordinatedTopics(b.cp.Status().Vnodes)
	if staging, ok := b.cp.CachedTopic(transaction.StagingTopic); ok && n > 0 {
		if leader, _ := b.cp.CoordinatorOf(staging.UID); leader == b.self {
			n--
		}
	}
	return n
}

func (b *Broker) topicName(id storage.TopicUID) (string, bool) {
	t, ok := b.cp.CachedTopicByUID(id)
	if !ok {
		return "", false
	}
	return t.Name, true
}

func (b *Broker) groupLags() []telemetry.GroupLag {
	all := b.groups.Lags()
	out := make([]telemetry.GroupLag, len(all))
	for i, l := range all {
		out[i] = telemetry.GroupLag(l)
	}
	return out
}

func (b *Broker) listMirrorLags() (all []telemetry.MirrorLag) {
	for _, l := range b.mirrors.ListLags() {
		all = append(all, telemetry.MirrorLag(l))
	}
	return all
}

func (b *Broker) readDiskSpace() (free, total uint64) {
	free, total, err := b.fs.Space(".")
	if err != nil {
		b.log.Warn("failed to read the free disk space", "error", err)
	}
	if free > 2<<30 && b.deps.UnderTest { // a test has enough space, however full its host's disk is
		total = min(total, 4*free)
	}
	return free, total
}

// isAnyDiskFull reports whether the data disk or the Raft disk was full at its last check.
func (b *Broker) isAnyDiskFull() bool { return b.raftFull.Load() || b.store.DiskFull() }

// checkDiskFull measures the free space now, and reports whether the data disk is full.
func (b *Broker) checkDiskFull() bool {
	b.store.CheckSpace()
	return b.store.DiskFull()
}
