package admin

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"sync"
	"time"

	"connectrpc.com/connect/v2"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/admin/resize"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/cluster/redundancy"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/segments/repair"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
)

// blockedTimeout bounds the query for blocked ranges on all brokers.
const blockedTimeout = 3 * time.Second

// Shards reports on the metadata shards.
type Shards interface {
	Vnodes() []uint32
	RaftGroups() []controlplane.RaftGroupStatus
	ReadVnode(context.Context, uint32) (*metadata.View, error)
	CachedTopicByUID(storage.TopicUID) (*metadata.Topic, bool)
}

// Coordinator manages ranges. See coordinator.Coordinator for the contracts.
type Coordinator interface {
	Blocked(storage.RangeID) string
	AllBlocked() map[storage.RangeID]string
	resize.Coordinator
}

// ViewDeps are the collaborators of a ClusterView.
type ViewDeps struct {
	Self         storage.BrokerID
	ControlPlane Shards
	Coordinator  Coordinator
	Repair       *repair.Service
	Peers        *rpc.Peers
	// LivePeers returns the other brokers that are online.
	LivePeers func() []storage.BrokerID
	// ReadEnds asks the primaries of open segments for their committed ends.
	ReadEnds func(context.Context, []*metadata.Segment) wire.Ends
	// Survey surveys the cached metadata.
	Survey func() *redundancy.Survey
	// Behind counts the open segments that are under-replicated only because a follower is behind.
	Behind func() int
	// State returns the storage state of this broker.
	State func() State
	// ClearFailed restarts this broker's failed storage.
	ClearFailed func(context.Context) error
	// Absent, Version and Waits implement the methods of Peers with the same names.
	Absent  func(storage.BrokerID) time.Duration
	Version func(storage.BrokerID) string
	Waits   func(root.Broker) []string
	Logger  *slog.Logger
}

// ClusterView collects the live state that the metadata does not hold, from this broker and its
// peers. It implements Peers and Local, and is safe for concurrent use.
type ClusterView struct{ deps ViewDeps }

// NewClusterView returns a view. It does no I/O.
func NewClusterView(deps ViewDeps) *ClusterView { return &ClusterView{deps} }

// Absent implements Peers.
func (cv *ClusterView) Absent(id storage.BrokerID) time.Duration { return cv.deps.Absent(id) }

// Version implements Peers.
func (cv *ClusterView) Version(id storage.BrokerID) string { return cv.deps.Version(id) }

// Waits implements Peers.
func (cv *ClusterView) Waits(b root.Broker) []string { return cv.deps.Waits(b) }

// Repartition implements Peers.
func (cv *ClusterView) Repartition(
	ctx context.Context, partitions uint32, unlessUpdatedAfter uint64, ids ...storage.RangeID,
) error {
	return cv.deps.Coordinator.Repartition(ctx, partitions, unlessUpdatedAfter, ids...)
}

// Replace implements Peers.
func (cv *ClusterView) Replace(ctx context.Context, ids ...storage.RangeID) ([]storage.RangeID, error) {
	return cv.deps.Coordinator.Replace(ctx, ids...)
}

// Blocked implements Local.
func (cv *ClusterView) Blocked(id storage.RangeID) string { return cv.deps.Coordinator.Blocked(id) }

// committedTimeout limits the wait for the primaries of open segments.
const committedTimeout = time.Second

// Committed asks the primaries of open segments.
func (cv *ClusterView) Committed(ctx context.Context, open []*metadata.Segment) map[storage.SegmentID]storage.End {
	ctx, cancel := context.WithTimeout(ctx, committedTimeout)
	defer cancel()
	out := make(map[storage.SegmentID]storage.End, len(open))
	for id, end := range cv.deps.ReadEnds(ctx, open) {
		if end.Err == nil {
			out[id] = end.Committed
		}
	}
	return out
}

// TopicName is the name of a topic, or its uid.
func (cv *ClusterView) TopicName(uid storage.TopicUID) string {
	if t, ok := cv.deps.ControlPlane.CachedTopicByUID(uid); ok {
		return t.Name
	}
	return uid.String()
}

// Copies summarizes the under-replicated segments of all topics.
func (cv *ClusterView) Copies() *v1.Copies {
	s := cv.deps.Repair.CountUnderReplicated(false)
	return &v1.Copies{
		ShortSegments: int64(s.Segments),
		MissingBytes:  s.Missing,
		Coming:        int64(s.Incoming),
		ComingBytes:   s.IncomingBytes,
		ShortOpen:     int64(s.Open + cv.deps.Behind()),
	}
}

// AllBlocked collects the blocked ranges from all online brokers. It also returns the shards
// without a report, so that a shard without a quorum does not appear healthy.
func (cv *ClusterView) AllBlocked(
	ctx context.Context,
) (blocked map[storage.RangeID]string, unanswered []int32, err error) {
	ctx, cancel := context.WithTimeout(ctx, blockedTimeout)
	defer cancel()
	before := cv.vnodeLeaders()
	blocked = cv.deps.Coordinator.AllBlocked()
	answered := map[storage.BrokerID]bool{cv.deps.Self: true}
	var mu sync.Mutex // guards blocked and answered
	// Concurrently, because one silent broker uses up the whole timeout.
	var led map[uint32]bool
	var quorums each.Group
	quorums.Go(func() { led = cv.probeShardQuorums(ctx) })
	cv.callLivePeers(func(id storage.BrokerID, c *connect.Client) {
		part, err := fetchBlocked(ctx, c)
		if err != nil {
			cv.deps.Logger.DebugContext(ctx, "failed to fetch blocked ranges", "broker", id.String(), "error", err)
			return
		}
		mu.Lock()
		defer mu.Unlock()
		answered[id] = true
		maps.Copy(blocked, part)
	})
	quorums.Wait()
	return blocked, listUnreportedShards(cv.deps.ControlPlane.Vnodes(), led, before, cv.vnodeLeaders(), answered), nil
}

// listUnreportedShards returns the shards that have no quorum, or whose leader changed or did not
// respond.
func listUnreportedShards(
	vnodes []uint32, led map[uint32]bool, before, after map[uint32]storage.BrokerID, answered map[storage.BrokerID]bool,
) (out []int32) {
	for _, v := range vnodes {
		leader := before[v]
		if !led[v] || leader == 0 || leader != after[v] || !answered[leader] {
			out = append(out, int32(v))
		}
	}
	return out
}

func fetchBlocked(ctx context.Context, c *connect.Client) (map[storage.RangeID]string, error) {
	res, err := intrav1connect.NewCoordinatorServiceClient(c).Blocked(ctx, &intrav1.BlockedRequest{})
	if err != nil {
		return nil, err
	}
	out := map[storage.RangeID]string{}
	for _, e := range res.GetRanges() {
		id, err := rpc.ParseRangeKey(e.GetRange())
		if err != nil {
			return nil, err
		}
		out[id] = e.GetBy()
	}
	return out, nil
}

// callLivePeers calls f concurrently for every other online broker, and waits for all calls.
func (cv *ClusterView) callLivePeers(f func(storage.BrokerID, *connect.Client)) {
	var group each.Group
	defer group.Wait()
	for _, id := range cv.deps.LivePeers() {
		if c, err := cv.deps.Peers.Client(id); err == nil {
			group.Go(func() { f(id, c) })
		}
	}
}

// vnodeLeaders returns the last known leader of each metadata shard.
func (cv *ClusterView) vnodeLeaders() map[uint32]storage.BrokerID {
	out := map[uint32]storage.BrokerID{}
	for _, g := range cv.deps.ControlPlane.RaftGroups() {
		if g.Vnode >= 0 {
			out[uint32(g.Vnode)] = g.Leader
		}
	}
	return out
}

// probeShardQuorums returns the shards on which a linearizable read succeeds.
func (cv *ClusterView) probeShardQuorums(ctx context.Context) map[uint32]bool {
	var mu sync.Mutex
	var group each.Group
	out := map[uint32]bool{}
	for _, v := range cv.deps.ControlPlane.Vnodes() {
		group.Go(func() {
			if _, err := cv.deps.ControlPlane.ReadVnode(ctx, v); err == nil {
				mu.Lock()
				defer mu.Unlock()
				out[v] = true
			}
		})
	}
	group.Wait()
	return out
}

// stateTimeout bounds the query for the brokers' storage states.
const stateTimeout = time.Second

// States returns the storage state of every broker that responds.
func (cv *ClusterView) States(ctx context.Context) map[storage.BrokerID]State {
	ctx, cancel := context.WithTimeout(ctx, stateTimeout)
	defer cancel()
	out := map[storage.BrokerID]State{cv.deps.Self: cv.deps.State()}
	var mu sync.Mutex
	cv.callLivePeers(func(id storage.BrokerID, c *connect.Client) {
		res, err := intrav1connect.NewClusterServiceClient(c).Hello(ctx, &intrav1.HelloRequest{
			Broker: uint64(cv.deps.Self),
		})
		if err != nil || storage.BrokerID(res.GetBroker()) != id {
			return // its state stays unknown
		}
		mu.Lock()
		defer mu.Unlock()
		out[id] = State{Name: res.GetState(), DiskFree: res.GetDiskFreeBytes(), DiskTotal: res.GetDiskTotalBytes()}
	})
	return out
}

// ClearFailed makes a broker, local or remote, recover from a storage failure.
func (cv *ClusterView) ClearFailed(ctx context.Context, id storage.BrokerID) error {
	if id == cv.deps.Self {
		return cv.deps.ClearFailed(ctx)
	}
	r, err := wire.NewRemote(cv.deps.Peers, id)
	if err == nil {
		err = r.ClearFailed(ctx)
	}
	if err != nil {
		return fmt.Errorf("clear failed storage: %w", err)
	}
	return nil
}

// Resolve calls repair.Service.Resolve and converts the result for the API.
func (cv *ClusterView) Resolve(
	ctx context.Context, id storage.SegmentID, lostFrom *storage.Offset, giveUp bool,
) (Resolution, error) {
	res, err := cv.deps.Repair.Resolve(ctx, id, lostFrom, giveUp)
	if err != nil {
		return Resolution{}, err
	}
	out := Resolution{CanLoseFrom: res.CanLoseFrom, Advice: res.Advice}
	for _, e := range res.Replicas {
		c := &v1.SegmentCopy{Broker: e.Broker.String(), Reached: e.Reached, Intact: e.Intact, Fault: e.Fault}
		if e.VerifiedEnd != nil {
			n := uint64(*e.VerifiedEnd)
			c.VerifiedEnd = &n
		}
		out.Replicas = append(out.Replicas, c)
	}
	return out, nil
}
