package admin

import (
	"context"
	"errors"
	"sync"
	"time"

	"connectrpc.com/connect/v2"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/storage"
)

// blockedTimeout bounds the query for blocked ranges on all brokers.
const blockedTimeout = 3 * time.Second

// blockedReports holds the blocked ranges, with their causes, of each broker that responded.
type blockedReports map[storage.BrokerID]map[storage.RangeID]string

// AllBlocked collects the blocked ranges from all online brokers. It also returns the shards
// without a report, so that a shard without a quorum does not appear healthy.
func (cv *ClusterView) AllBlocked(
	ctx context.Context,
) (blocked map[storage.RangeID]string, unanswered []int32, err error) {
	ctx, cancel := context.WithTimeout(ctx, blockedTimeout)
	defer cancel()
	before := cv.vnodeLeaders()
	reports := blockedReports{cv.deps.Self: cv.deps.Coordinator.AllBlocked()}
	var mu sync.Mutex // guards reports
	// Concurrently, because one silent broker uses up the whole timeout.
	var fresh map[uint32]*metadata.View
	var reads sync.WaitGroup
	reads.Go(func() { fresh = cv.readShards(ctx) })
	cv.callLivePeers(func(id storage.BrokerID, c *connect.Client) {
		part, err := fetchBlocked(ctx, c)
		if err != nil {
			cv.deps.Logger.DebugContext(ctx, "failed to fetch blocked ranges", "broker", id.String(), "error", err)
			return
		}
		mu.Lock()
		defer mu.Unlock()
		reports[id] = part
	})
	reads.Wait()
	after := cv.vnodeLeaders()
	blocked = map[storage.RangeID]string{}
	for from, report := range reports {
		for id, by := range report {
			if !isOutdatedReport(from, id, fresh, after) {
				blocked[id] = by
			}
		}
	}
	return blocked, listUnreportedShards(cv.deps.ControlPlane.Vnodes(), fresh, before, after, reports), nil
}

// isOutdatedReport reports whether fresh metadata shows that a broker is neither the coordinator
// nor the primary of a range. A hung or partitioned broker keeps reporting ranges that have failed
// over.
func isOutdatedReport(
	from storage.BrokerID, id storage.RangeID, fresh map[uint32]*metadata.View, leaders map[uint32]storage.BrokerID,
) bool {
	for vnode, view := range fresh {
		switch t, err := view.ActiveTopic(id.Topic); {
		case err == nil:
			r := t.Range(id)
			return from != leaders[vnode] && (r == nil || r.Open == nil || r.Open.Primary() != from)
		case errors.Is(err, storage.ErrTopicNotFound):
			return true
		}
	}
	return false
}

// listUnreportedShards returns the shards that have no quorum, or whose leader changed or did not
// respond.
func listUnreportedShards(
	vnodes []uint32, fresh map[uint32]*metadata.View, before, after map[uint32]storage.BrokerID, reports blockedReports,
) (out []int32) {
	for _, v := range vnodes {
		leader := before[v]
		if fresh[v] == nil || leader == 0 || leader != after[v] || reports[leader] == nil {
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

// readShards returns the shards on which a linearizable read succeeds.
func (cv *ClusterView) readShards(ctx context.Context) map[uint32]*metadata.View {
	var mu sync.Mutex
	var group sync.WaitGroup
	out := map[uint32]*metadata.View{}
	for _, v := range cv.deps.ControlPlane.Vnodes() {
		group.Go(func() {
			if view, err := cv.deps.ControlPlane.ReadVnode(ctx, v); err == nil {
				mu.Lock()
				defer mu.Unlock()
				out[v] = view
			}
		})
	}
	group.Wait()
	return out
}
