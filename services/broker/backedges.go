package broker

import (
	"context"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/backedge"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/services/cluster/diskspace"
	"github.com/malachilog/malachi/services/cluster/membership"
	"github.com/malachilog/malachi/services/cluster/zones"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/services/kafka"
	"github.com/malachilog/malachi/services/produce"
	"github.com/malachilog/malachi/services/segments/coordinator"
	"github.com/malachilog/malachi/services/segments/repair"
	"github.com/malachilog/malachi/services/segments/repair/healing"
	"github.com/malachilog/malachi/services/segments/replica"
	"github.com/malachilog/malachi/services/segments/router"
	"github.com/malachilog/malachi/services/telemetry/ops"
	"github.com/malachilog/malachi/services/tier"
	"github.com/malachilog/malachi/services/tier/backup"
	"github.com/malachilog/malachi/services/tier/keys"
	"github.com/malachilog/malachi/services/transactions"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/storage/keyindex"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/replication"
)

// backEdges lists every service that is called by something constructed before it. The two either
// form a cycle, or the caller must already work while the broker waits for its cluster.
//
// All other collaborators are passed directly. A closure or a Broker method that is given to a
// service may therefore read only those services from the Broker that exist at that point. It must
// reach any later service through this struct.
//
// The fields are in the order in which Open binds them, and each comment names the earlier callers.
// Callers that run during startup use Lookup, and their comments say what they do without the
// service. The others use Get, which panics before the binding. Unless the comment gives another
// reason, that is safe because they serve only requests to the services and the jobs of Run, which
// all begin after the last binding.
type backEdges struct {
	// Bound by openMembership.

	// members is called by the dialer and the peer clients, which know no broker's address until
	// then. It is also called by the clock guard, and by the bootstrap node once it has joined.
	members backedge.Ref[membership.Membership]
	// health is called by admission for reads and writes of records, by storageState once startup
	// is complete, and by the monitor itself through listPlacementBrokers.
	health backedge.Ref[monitor]

	// Bound by openControlPlane.

	// controlPlane is called by the clock guard, and by the operations port once startup is
	// complete. It also lists the brokers for the health monitor, the history of brokers and the
	// failure detector, and in turn asks them which brokers are healthy. The failure detector's job
	// starts right after the binding.
	controlPlane backedge.Ref[controlplane.ControlPlane]

	// Bound by wireServices and wireAccess.

	// zones is called by admission and the peer clients, which count no traffic until then.
	zones backedge.Ref[zones.Map]
	// users is the control plane as the source of the gate's users, and is bound only once this
	// start is registered. Until then the gate knows only the configured admin keys.
	users backedge.Ref[controlplane.ControlPlane]

	// Bound by wireDataPath.

	// replicas tells the health monitor which followers are behind.
	replicas backedge.Ref[replica.Service]
	// tier reads folded entries for the replicas, and corrects timestamps for the clock guard.
	tier backedge.Ref[tier.Service]
	// healer verifies local replicas for tiered storage.
	healer backedge.Ref[healing.Healer]
	// coordinator seals segments for the replicas and tiered storage, and fences a deleted topic
	// for the control plane before the topic's name is reused.
	coordinator backedge.Ref[coordinator.Coordinator]
	// repair rebuilds the corrupt replicas that tiered storage finds, gives up those of a drain,
	// and seals local replicas for an erasure.
	repair backedge.Ref[repair.Service]
	// router reads sealed segments for the replicas, and the ends of open segments for tiered
	// storage.
	router backedge.Ref[router.Router]
	// keyIndex learns of commits from the replicas, and narrows the scans of conditional appends.
	// The salvage keeper discards its index of a replica.
	keyIndex backedge.Ref[keys.Service]
	// space gives the health monitor this broker's disk report, and takes the reports of peers.
	space backedge.Ref[diskspace.Service]

	// Bound by wireAPI and wireKafka.

	// pages finds committed ends and the offset of a time for tiered storage. For an erasure, it
	// finds encoded keys, and purges its windows.
	pages backedge.Ref[fetch.Service]
	// appender writes erase markers and checkpoints for compaction, and finds a key's partitions.
	appender backedge.Ref[produce.Service]
	// transactions lets consumer groups wait for publications, and an erasure for staged records.
	transactions backedge.Ref[transactions.Service]
	// kafka tells the admin API the leaders of partitions. It stays unbound, and is not called, if
	// the listener is off.
	kafka backedge.Ref[kafka.Server]

	// Bound by open, when all services exist.

	// opsView is what the operations port reports on once startup is complete.
	opsView backedge.Ref[ops.Broker]
}

// The methods below forward one call each, so that they can be passed as collaborators.

func (e *backEdges) rpcAddress(id storage.BrokerID) (string, bool) {
	members, bound := e.members.Lookup()
	if !bound {
		return "", false
	}
	return members.RPCAddress(id)
}

func (e *backEdges) listRPCAddresses() []string { return e.members.Get().RPCAddresses() }

func (e *backEdges) whileHealthy() context.Context { return e.health.Get().WhileHealthy() }

func (e *backEdges) cachedState() *root.State { return e.controlPlane.Get().CachedState() }

func (e *backEdges) readFolded(ctx context.Context, entry *metadata.Segment) (metadata.Page, error) {
	return e.tier.Get().Buckets.Page(ctx, entry)
}

func (e *backEdges) correctClockJump(ctx context.Context, until storage.Time, by time.Duration) error {
	return e.tier.Get().Retention.CorrectClockJump(ctx, until, by)
}

func (e *backEdges) requestSeal(id storage.SegmentID, why replication.Reason) {
	e.coordinator.Get().RequestSeal(id, why)
}

func (e *backEdges) fenceTopic(ctx context.Context, t *metadata.Topic) error {
	return e.coordinator.Get().FenceTopic(ctx, t)
}

func (e *backEdges) finishReplicas(ctx context.Context) { e.repair.Get().Upkeep.Finish(ctx) }

func (e *backEdges) giveUpDrain(ctx context.Context, t *metadata.Topic) (bool, error) {
	return e.repair.Get().GiveUpDrain(ctx, t)
}

func (e *backEdges) readSegment(
	ctx context.Context, seg *metadata.Segment, from storage.Offset, maxBytes int, alloc func(n int) []byte,
) ([]reader.Batch, storage.End, error) {
	return e.router.Get().Read(ctx, seg, from, maxBytes, alloc)
}

func (e *backEdges) readCommittedEnd(ctx context.Context, seg *metadata.Segment) (storage.End, error) {
	return e.pages.Get().ReadCommittedEnd(ctx, seg)
}

func (e *backEdges) readServedEnds(ctx context.Context, open []*metadata.Segment) backup.Ends {
	ends := e.router.Get().ReadServedEnds(ctx, open)
	return func(id storage.SegmentID) (storage.End, []storage.Offset, error) {
		return ends[id].Committed, ends[id].Controls, ends[id].Err
	}
}

func (e *backEdges) notifyWritten(id storage.SegmentID) { e.keyIndex.Get().NotifyWritten(id) }

func (e *backEdges) narrowQuery(ctx context.Context, id storage.RangeID, q *keyindex.Query) bool {
	return e.keyIndex.Get().Narrow(ctx, id, q)
}

func (e *backEdges) seekRange(
	ctx context.Context, t *metadata.Topic, r *metadata.Range, at storage.Time,
) (storage.Offset, error) {
	return e.pages.Get().SeekRange(ctx, t, r, at)
}

func (e *backEdges) purgeWindows(t *metadata.Topic) { e.pages.Get().PurgeWindows(t) }

func (e *backEdges) awaitTransactions(ctx context.Context, selects transaction.Barrier) error {
	return e.transactions.Get().Coordinator.Await(ctx, selects)
}

func (e *backEdges) drainStaging(
	ctx context.Context, topic storage.TopicUID,
) (await func(context.Context) error, _ error) {
	return e.transactions.Get().Drain(ctx, topic)
}

// zonesEdge implements admission.Zones with a back edge.
type zonesEdge struct{ ref *backedge.Ref[zones.Map] }

// current returns an empty map before the binding, which ignores zones and counts nothing.
func (z zonesEdge) current() *zones.Map {
	if m, bound := z.ref.Lookup(); bound {
		return m
	}
	return &zones.Map{}
}

// Resolve implements admission.Zones.
func (z zonesEdge) Resolve(hint string) string { return z.current().Resolve(hint) }

// Recommend implements admission.Zones.
func (z zonesEdge) Recommend(zone string) string { return z.current().Recommend(zone) }

// Count implements admission.Zones.
func (z zonesEdge) Count(purpose, zone string, sent, received int) {
	z.current().Count(purpose, zone, sent, received)
}

func (z zonesEdge) countPeer(purpose string, peer storage.BrokerID, sent, received int) {
	z.current().CountPeer(purpose, peer, sent, received)
}

// searcherEdge implements compactor.Searcher with a back edge.
type searcherEdge struct {
	ref *backedge.Ref[fetch.Service]
}

// SurveyKeys implements compactor.Searcher.
func (s searcherEdge) SurveyKeys(
	ctx context.Context, t *metadata.Topic, onProgress func(*metadata.Range, storage.Offset) error,
) (bool, error) {
	return s.ref.Get().SurveyKeys(ctx, t, onProgress)
}

// FindOtherForms implements compactor.Searcher.
func (s searcherEdge) FindOtherForms(
	ctx context.Context, t *metadata.Topic, marker compaction.Appended,
) ([]*v1.KeyForm, error) {
	return s.ref.Get().FindOtherForms(ctx, t, marker)
}

// appenderEdge implements compactor.Appender with a back edge.
type appenderEdge struct {
	ref *backedge.Ref[produce.Service]
}

// AppendMarker implements compactor.Appender.
func (a appenderEdge) AppendMarker(
	ctx context.Context, t *metadata.Topic, r *metadata.Range, key []byte, headers ...batch.RecordHeader,
) (compaction.Appended, error) {
	return a.ref.Get().AppendMarker(ctx, t, r, key, headers...)
}

// Checkpoint implements compactor.Appender.
func (a appenderEdge) Checkpoint(
	ctx context.Context, t *metadata.Topic, r *metadata.Range,
) (compaction.Appended, error) {
	return a.ref.Get().Checkpoint(ctx, t, r)
}

// FindHolders implements compactor.Appender.
func (a appenderEdge) FindHolders(ctx context.Context, t *metadata.Topic, key []byte) (partition.Holders, error) {
	return a.ref.Get().FindHolders(ctx, t, key)
}
