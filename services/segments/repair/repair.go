// Package repair keeps sealed segments fully replicated and intact.
//
//   - On the broker that coordinates a topic, plan.go decides which brokers gain or lose a replica
//     and writes that to the metadata. A replica is dropped only after enough others have been
//     verified. release.go evicts the replicas of uploaded segments on lost and departing brokers,
//     instead of copying them.
//   - On every broker, package upkeep brings the local disk in line with the metadata and scrubs
//     it. It uses package healing to rebuild a replica, and package salvage to keep the records
//     that a cluster recovery left out. If the disk has no room for a replica, withdraw.go removes
//     the broker from the replica set. drain.go does so for a draining topic on a full disk.
//   - If data is lost everywhere, loss.go determines the extent and resolve.go lets an operator
//     accept the loss.
//
// Run owns all goroutines. Every step is idempotent and derived from the metadata, so no state has
// to survive a crash.
package repair

import (
	"context"
	"fmt"
	"iter"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/segments/repair/healing"
	"github.com/malachilog/malachi/services/segments/repair/pacing"
	"github.com/malachilog/malachi/services/segments/repair/upkeep"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
	"github.com/malachilog/malachi/tiering"
)

// Config identifies the broker.
type Config struct {
	Self storage.BrokerID
	Boot storage.Boot
}

// ControlPlane reads the metadata and changes the replica sets of sealed segments.
type ControlPlane interface {
	upkeep.ControlPlane
	Vnodes() []uint32
	Leader(vnode uint32) bool
	CoordinatorOf(storage.TopicUID) (storage.BrokerID, bool)
	CachedTopicsWithDrains(vnode uint32) []*metadata.Topic
	CachedActiveTopic(storage.TopicUID) (*metadata.Topic, error)
	CachedPolicyOf(*metadata.Topic) (p root.Policy, resolved bool)
	CachedState() *root.State
	ReadState(context.Context) (*root.State, error)
	NewNonce() (metadata.Nonce, error)
	ResolveSegment(context.Context, metadata.ResolveSegment) (*metadata.Segment, error)
	Tier(context.Context, metadata.TierCommand) (*metadata.Segment, error)
}

// Coordinator manages open segments. See coordinator.Coordinator for the contracts.
type Coordinator interface {
	RequestSeal(storage.SegmentID, replication.Reason)
	SealWithout(ctx context.Context, id storage.SegmentID, lost []storage.BrokerID) error
	NextPolicy(*metadata.Range) (root.Policy, error)
}

// Replicas calls the replica service of one broker.
type Replicas interface {
	upkeep.Replicas
	Ask(context.Context, storage.SegmentID) (serving bool, err error)
	Prefix(ctx context.Context, id storage.SegmentID, limit storage.End) (wire.Prefix, error)
}

// Healer verifies and rebuilds replicas of sealed segments.
type Healer interface {
	upkeep.Healer
	// Assemble reports what can be recovered by combining all replicas of a segment and its object.
	Assemble(context.Context, *metadata.Segment) (healing.Assembled, error)
	// IsShort reports whether a broker confirms that its replica is missing or incomplete.
	IsShort(context.Context, storage.BrokerID, *metadata.Segment) bool
}

// Deps are the collaborators of a Service.
type Deps struct {
	ControlPlane ControlPlane
	Coordinator  Coordinator
	// Replicas returns a client for a broker, or nil if its address is unknown.
	Replicas func(storage.BrokerID) Replicas
	// Brokers returns the registered brokers with their current health and free space.
	Brokers func() []placement.Broker
	// Absent returns how long a broker has been offline, or 0.
	Absent func(storage.BrokerID) time.Duration
	// CheckObject returns nil if the object of a segment is intact in the bucket and local copies
	// may be evicted.
	CheckObject func(context.Context, *metadata.Segment) error
	// TierPolicy returns a topic's cached policy, with the brokers' default bucket.
	TierPolicy func(*metadata.Topic) tiering.Policy
	// FindFolded reads the entry of a folded segment from its page, and Unfold restores it in the
	// metadata: see buckets.Buckets.Segment and fold.Service.Unfold.
	FindFolded func(context.Context, *metadata.Topic, storage.SegmentID) (*metadata.Segment, error)
	Unfold     func(ctx context.Context, t *metadata.Topic, id storage.SegmentID, n int) (*metadata.Topic, error)
	Peers      *rpc.Peers
	Healer     Healer
	Local      upkeep.Local
	Store      upkeep.Store
	Keeper     upkeep.Keeper // optional
	Pacer      *pacing.Pacer
	Logger     *slog.Logger
}

// Service repairs sealed segments. It is safe for concurrent use.
type Service struct {
	// Upkeep maintains this broker's own replicas. Run runs it.
	Upkeep *upkeep.Upkeep

	cfg  Config
	deps Deps
	log  *slog.Logger
	// unreleased holds the segments that the last scan could not evict, which are copied instead.
	unreleased atomic.Pointer[segmentSet]
	refusals   refusals
}

// New returns the service. It does no I/O.
func New(cfg Config, deps Deps) *Service {
	s := &Service{cfg: cfg, deps: deps, log: deps.Logger}
	s.unreleased.Store(new(segmentSet))
	s.Upkeep = upkeep.New(upkeep.Deps{
		Self:         cfg.Self,
		Boot:         cfg.Boot,
		ControlPlane: deps.ControlPlane,
		Topics:       s.listTopics(false),
		Own:          deps.Replicas(cfg.Self),
		Local:        deps.Local,
		Healer:       deps.Healer,
		Store:        deps.Store,
		Keeper:       deps.Keeper,
		Pacer:        deps.Pacer,
		RequestSeal:  deps.Coordinator.RequestSeal,
		Withdraw:     s.withdrawReplica,
		Logger:       deps.Logger,

		CanSealWithoutSelf: s.canSealWithoutSelf,
	})
	return s
}

// canSealWithoutSelf reports whether the other usable replicas of an open segment include one
// member of every possible write quorum.
func (s *Service) canSealWithoutSelf(seg *metadata.Segment) bool {
	brokers := s.brokersByID()
	others := placement.Select(seg.Replicas, brokers, func(b placement.Broker) bool {
		return b.ID != s.cfg.Self && b.Available() && !b.Incomplete[seg.ID]
	})
	return len(others) > seg.N()-int(seg.Quorum)
}

// Run repairs segments until ctx is done.
func (s *Service) Run(ctx context.Context) error {
	var loops jobs.Group
	defer loops.Wait()
	loops.Start(ctx, "replica-assignment", func(ctx context.Context) {
		s.repeatScan(ctx, minPlanInterval, s.addReplicas)
	})
	loops.Start(ctx, "replica-removal", func(ctx context.Context) { s.repeatScan(ctx, planInterval, s.dropReplicas) })
	return s.Upkeep.Run(ctx)
}

// replicaClient returns a client for a broker's replicas, or storage.ErrUnavailable.
func (s *Service) replicaClient(b storage.BrokerID) (Replicas, error) {
	w := s.deps.Replicas(b)
	if w == nil {
		return nil, fmt.Errorf("the address of broker %s is unknown: %w", b, storage.ErrUnavailable)
	}
	return w, nil
}

func (s *Service) isCoordinatorOf(uid storage.TopicUID) bool {
	b, ok := s.deps.ControlPlane.CoordinatorOf(uid)
	return ok && b == s.cfg.Self
}

// listTopics iterates over the active and draining topics in the cache, or with led only those that
// this broker coordinates.
func (s *Service) listTopics(led bool) iter.Seq[*metadata.Topic] {
	return func(yield func(*metadata.Topic) bool) {
		for _, v := range s.deps.ControlPlane.Vnodes() {
			if led && !s.deps.ControlPlane.Leader(v) {
				continue
			}
			for _, t := range s.deps.ControlPlane.CachedTopicsWithDrains(v) {
				if !yield(t) {
					return
				}
			}
		}
	}
}
