// Package decommission removes a decommissioning broker from the cluster once it holds no replica
// and is no longer a Raft voter, and reports what a drain or decommission is waiting for. The
// coordinator, repair and the control plane move the replicas and voters. slot.go decommissions the
// broker that this one has replaced, and scale.go this broker itself after a scale-in.
//
// Every broker runs the service. It keeps no durable state. Removal is permanent, so it is
// confirmed with a linearizable read of all metadata shards.
package decommission

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

const (
	checkInterval = 2 * time.Second
	readTimeout   = 3 * time.Second // for reading all metadata shards
)

// ControlPlane reads the metadata and removes brokers.
type ControlPlane interface {
	CachedState() *root.State
	Vnodes() []uint32
	CachedTopicsWithDrains(vnode uint32) []*metadata.Topic
	CachedPolicyOf(*metadata.Topic) (p root.Policy, resolved bool)
	RaftGroups() []controlplane.RaftGroupStatus
	ReadAll(context.Context) (*metadata.Catalog, error)
	RemoveBroker(context.Context, storage.BrokerID) error
}

// Deps are the collaborators of a Service.
type Deps struct {
	Self         storage.BrokerID
	ControlPlane ControlPlane
	// Brokers returns the registered brokers with their current health and free space.
	Brokers func() []placement.Broker
	// Forget drops the addresses of removed brokers.
	Forget func(wasRemoved func(storage.BrokerID) bool)
	Logger *slog.Logger
}

// Service completes decommissions. It is safe for concurrent use.
type Service struct{ deps Deps }

// New returns the service. It does no I/O.
func New(deps Deps) *Service { return &Service{deps} }

// Run removes other brokers as they become ready for it, until ctx is done.
func (s *Service) Run(ctx context.Context) {
	logged := map[storage.BrokerID]string{}
	for pause.For(ctx, checkInterval) == nil {
		st := s.deps.ControlPlane.CachedState()
		s.deps.Forget(st.WasRemoved)
		waiting := map[storage.BrokerID]string{}
		for _, b := range st.Brokers {
			if b.State != root.BrokerDecommissioning || b.ID == s.deps.Self {
				continue
			}
			waiting[b.ID] = cmp.Or(s.tryRemove(ctx, b), logged[b.ID])
			if waiting[b.ID] != logged[b.ID] {
				s.deps.Logger.InfoContext(ctx, "decommission is waiting", "broker", b.ID.String(), "for", waiting[b.ID])
			}
		}
		logged = waiting
	}
}

// tryRemove removes a broker unless something blocks that. It returns the obstacle to log, if any.
func (s *Service) tryRemove(ctx context.Context, b root.Broker) string {
	if blockers := s.findBlockers(b); !blockers.isEmpty() {
		return strings.Join(blockers.format(b.State), "; ")
	}
	if !s.canRemove(ctx, b.ID) {
		return ""
	}
	switch err := s.deps.ControlPlane.RemoveBroker(ctx, b.ID); {
	case err == nil:
		s.deps.Logger.InfoContext(ctx, "broker removed from the cluster", "broker", b.ID.String())
	case ctx.Err() == nil:
		return storage.Text(err)
	}
	return ""
}

// canRemove confirms with a linearizable read that a broker holds no replica. The cache may be
// stale, and removal is permanent.
func (s *Service) canRemove(ctx context.Context, id storage.BrokerID) bool {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	err := checkNoReplicas(ctx, id, s.deps.ControlPlane.ReadAll)
	if err != nil {
		s.deps.Logger.DebugContext(ctx, "decommissioned broker not removed yet", "broker", id.String(), "because", err)
	}
	return err == nil
}

// checkNoReplicas says what prevents the removal of a broker: metadata that cannot be read, or a
// replica on the broker.
func checkNoReplicas(
	ctx context.Context, id storage.BrokerID, readAll func(context.Context) (*metadata.Catalog, error),
) error {
	all, err := readAll(ctx)
	if err != nil {
		return err
	}
	if open, closed := countReplicas(id, slices.Collect(all.TopicsWithDrains())); open+closed > 0 {
		return fmt.Errorf("the broker still holds %d open and %d sealed segments: %w",
			open, closed, storage.ErrConflict)
	}
	return nil
}
