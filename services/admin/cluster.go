package admin

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/admin/diagnosis"
	"github.com/malachilog/malachi/services/admin/resize"
	"github.com/malachilog/malachi/services/api/listeners"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// Cluster manages brokers and policies.
type Cluster interface {
	// ReadState is a linearizable read of the root state.
	ReadState(context.Context) (*root.State, error)
	UpdatePolicy(context.Context, controlplane.PolicyUpdate) (root.Policy, error)
	PreviewPolicy(context.Context, controlplane.PolicyUpdate, ...controlplane.PolicyUpdate) (root.Change, error)
	ReadOrCachedTopics(context.Context) (_ iter.Seq[*metadata.Topic], complete bool)
	DeletePolicy(ctx context.Context, name string, expectVersion uint64) error
	SetBrokerState(ctx context.Context, id storage.BrokerID, state root.BrokerState) error
	RaiseLevel(ctx context.Context, to storage.Level) error
	RaftGroups() []controlplane.RaftGroupStatus
}

// Peers queries and controls the brokers of the cluster.
type Peers interface {
	// Absent returns how long a broker has been offline, or 0.
	Absent(storage.BrokerID) time.Duration
	// Version returns the version of an online broker, or "".
	Version(storage.BrokerID) string
	// Waits returns what the drain or decommission of a broker is waiting for.
	Waits(root.Broker) []string
	// Copies summarizes the under-replicated segments.
	Copies() *v1.Copies
	// Redundancy reports which broker or zone can fail.
	Redundancy(map[storage.BrokerID]State) *v1.Redundancy
	// AllBlocked collects the blocked ranges from all brokers. unanswered lists the metadata shards
	// without a report.
	AllBlocked(context.Context) (blocked map[storage.RangeID]string, unanswered []int32, err error)
	// States returns the storage state of every broker that responds.
	States(context.Context) map[storage.BrokerID]State
	// ClearFailed makes a broker recover from a storage failure. It returns storage.ErrConflict if
	// there is none.
	ClearFailed(context.Context, storage.BrokerID) error
	// Resolve inspects a segment or accepts its data loss. See repair.Service.Resolve.
	Resolve(ctx context.Context, id storage.SegmentID, lostFrom *storage.Offset, giveUp bool) (Resolution, error)
	resize.Coordinator
	// TopicName is the name of a topic, or its uid.
	TopicName(storage.TopicUID) string
}

var stateNames = map[string]root.BrokerState{
	"active": root.BrokerActive, "draining": root.BrokerDraining, "decommissioning": root.BrokerDecommissioning,
}

// SetBrokerState drains, decommissions or reactivates a broker.
func (s *Service) SetBrokerState(
	ctx context.Context, req *v1.SetBrokerStateRequest,
) (*v1.SetBrokerStateResponse, error) {
	to, ok := stateNames[req.GetState()]
	if !ok {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "state %.40q: want active, draining or decommissioning",
			req.GetState())
	}
	id, err := s.parseMemberID(ctx, req.GetBroker())
	if err != nil {
		return nil, err
	}
	if err := s.deps.Cluster.SetBrokerState(ctx, id, to); err != nil {
		return nil, err
	}
	brokers, err := s.deps.ControlPlane.ReadBrokers(ctx)
	if err != nil {
		return nil, fmt.Errorf("set state of broker %s: %w", id, err)
	}
	for _, b := range brokers {
		if b.ID == id {
			return &v1.SetBrokerStateResponse{Broker: s.brokerToProto(b, s.deps.Peers.States(ctx))}, nil
		}
	}
	return &v1.SetBrokerStateResponse{Broker: &v1.Broker{Id: id.String()}}, nil // already removed
}

// ListBlockedRanges collects the blocked ranges from all brokers.
func (s *Service) ListBlockedRanges(
	ctx context.Context, req *v1.ListBlockedRangesRequest,
) (*v1.ListBlockedRangesResponse, error) {
	blocked, unanswered, err := s.deps.Peers.AllBlocked(ctx)
	if err != nil {
		return nil, fmt.Errorf("list blocked ranges: %w", err)
	}
	out := &v1.ListBlockedRangesResponse{UnansweredVnodes: unanswered}
	for id, by := range blocked {
		out.Ranges = append(out.Ranges, &v1.BlockedRange{
			Topic: s.deps.Peers.TopicName(id.Topic), Range: id.String(), By: by,
		})
	}
	key := func(r *v1.BlockedRange) string { return r.Topic + "\x00" + r.Range }
	slices.SortFunc(out.Ranges, func(a, b *v1.BlockedRange) int { return strings.Compare(key(a), key(b)) })
	out.Ranges, out.NextPageToken, err = selectPage(req.GetPage(), "b:", out.Ranges, key, strings.Compare)
	return out, err
}

// brokerToProto combines a broker's metadata with its live state.
func (s *Service) brokerToProto(b root.Broker, states map[storage.BrokerID]State) *v1.Broker {
	absent := s.deps.Peers.Absent(b.ID)
	e := &v1.Broker{
		Name:                NameBroker(b, s.deps.ControlPlane.CachedState().Brokers),
		Id:                  b.ID.String(),
		Boot:                uint64(b.Boot),
		AdministrativeState: b.State.String(),
		Alive:               absent == 0 && b.Boot > 0,
		Addresses:           map[string]string{},
		Attributes:          maps.Clone(b.Attributes),
		Slot:                b.Slot(),
		Version:             s.deps.Peers.Version(b.ID),
		Level:               int32(b.AdvertisedLevel),
		Waits:               s.deps.Peers.Waits(b),
	}
	delete(e.Attributes, root.SlotAttribute)
	maps.Copy(e.Addresses, b.Addresses)
	for attribute, address := range b.Attributes {
		if name, ok := strings.CutPrefix(attribute, listeners.AttributePrefix); ok {
			e.Addresses[listeners.Label(name)] = address
			delete(e.Attributes, attribute)
		}
	}
	if absent > 0 {
		e.Absent = durationpb.New(absent.Round(time.Second))
	}
	e.State = states[b.ID].Name
	e.DiskFreeBytes = states[b.ID].DiskFree
	e.DiskTotalBytes = states[b.ID].DiskTotal
	return e
}

func formatBrokerIDs(ids []storage.BrokerID) (out []string) {
	for _, b := range ids {
		out = append(out, b.String())
	}
	return out
}

// rootReadTimeout is how long a status call waits for the root group before it uses the cache.
const rootReadTimeout = 2 * time.Second

// staleViewNote is shown for the root group when it has no reachable quorum.
const staleViewNote = "a quorum of its voters: this broker cannot reach one, and shows cached data"

// statusEntry is a broker or a Raft group. GetClusterStatus pages both as one list.
type statusEntry struct {
	key string
	add func()
}

// describeCluster describes the cluster. A partitioned broker returns its cached view and marks it
// as such, because that is when operators need it most.
func (s *Service) describeCluster(ctx context.Context, page *v1.PageRequest) (*v1.GetClusterStatusResponse, error) {
	st := s.deps.ControlPlane.Status()
	call, cancel := context.WithTimeout(ctx, rootReadTimeout)
	defer cancel()
	brokers, err := s.deps.ControlPlane.ReadBrokers(call)
	old := errors.Is(err, storage.ErrUnavailable) && !errors.Is(err, storage.ErrClosed) && ctx.Err() == nil
	switch {
	case old:
		brokers = s.deps.ControlPlane.CachedState().Brokers
	case err != nil:
		return nil, fmt.Errorf("cluster status: %w", err)
	}
	states := s.deps.Peers.States(ctx)
	out := &v1.GetClusterStatusResponse{
		ClusterId:  st.Cluster.String(),
		Level:      int32(st.Level),
		Vnodes:     int32(len(st.Vnodes)),
		Version:    s.deps.Version,
		Copies:     s.deps.Peers.Copies(),
		Redundancy: s.deps.Peers.Redundancy(states),
		AccessMode: v1.AccessMode(s.deps.ControlPlane.CachedState().Access.Mode()),

		ClusterName: s.deps.ClusterName,
	}
	s.addLevelSchedule(ctx, out)
	var parts []statusEntry
	for _, b := range brokers {
		parts = append(parts, statusEntry{"b" + b.ID.String(), func() {
			out.Brokers = append(out.Brokers, s.brokerToProto(b, states))
		}})
	}
	for _, g := range s.deps.Cluster.RaftGroups() {
		m := &v1.MetadataGroup{
			Vnode:     int32(g.Vnode),
			Voters:    formatBrokerIDs(g.Voters),
			NonVoting: formatBrokerIDs(g.NonVoting),
			Applied:   g.Applied,
			Waits:     g.Waits,
		}
		if g.Leader != 0 {
			m.Leader = g.Leader.String()
		}
		switch {
		case old && m.Vnode < 0:
			m.Waits = staleViewNote
		case m.Leader == "" && m.Waits == "":
			m.Waits = "a leader, which requires a quorum of its voters"
		}
		// The root's is -1.
		parts = append(parts, statusEntry{fmt.Sprintf("g%08d", m.GetVnode()+1), func() {
			out.Groups = append(out.Groups, m)
		}})
	}
	parts, out.NextPageToken, err = selectPage(page, "c:", parts, func(p statusEntry) string { return p.key },
		strings.Compare)
	for _, p := range parts {
		p.add()
	}
	return out, err
}

// NameBroker returns the name under which the status, the console and the metrics show a broker.
func NameBroker(b root.Broker, all []root.Broker) string {
	addresses := make([]string, len(all))
	for i, other := range all {
		addresses[i] = other.Addresses["api"]
	}
	return diagnosis.NameBroker(b.ID.String(), b.Addresses["api"], addresses)
}
