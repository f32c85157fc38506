package bootstrap

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"connectrpc.com/connect/v2"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/storage"
)

// RaftReplicas reports on this broker's replicas of the Raft groups.
type RaftReplicas interface {
	Replica(ctx context.Context, group uint64, number uint32) (storage.Boot, error)
	Numbers(context.Context, storage.BrokerID) (controlplane.Assignment, error)
}

// RaftGroupServer implements intrav1connect.GroupServiceHandler, which is about Raft groups, not
// consumer groups.
type RaftGroupServer struct {
	Self     storage.BrokerID
	Replicas RaftReplicas
}

// Replica confirms that this broker's replica of a Raft group is running and current.
func (s RaftGroupServer) Replica(ctx context.Context, req *intrav1.ReplicaRequest) (*intrav1.ReplicaResponse, error) {
	boot, err := s.Replicas.Replica(ctx, req.GetGroup(), req.GetNumber())
	if err != nil {
		return nil, err
	}
	return &intrav1.ReplicaResponse{Broker: uint64(s.Self), Boot: uint64(boot)}, nil
}

// Numbers returns the caller's replica numbers.
func (s RaftGroupServer) Numbers(ctx context.Context, req *intrav1.NumbersRequest) (*intrav1.NumbersResponse, error) {
	assignment, err := s.Replicas.Numbers(ctx, storage.BrokerID(req.GetBroker()))
	if err != nil {
		return nil, err
	}
	res := &intrav1.NumbersResponse{
		Removed: assignment.Removed, Decommissioned: assignment.Decommissioned, Numbers: assignment.Numbers,
	}
	for _, r := range assignment.Recoveries {
		res.Recoveries = append(res.Recoveries,
			&intrav1.GroupRecovery{Group: r.Shard, Term: r.Term, Entry: r.Entry, Replica: r.Replica})
	}
	return res, nil
}

// ProbeRaftReplica checks a broker's replica of a Raft group and returns the broker's boot. It
// fails if a different broker responds at the address.
func (n *Node) ProbeRaftReplica(
	ctx context.Context, id storage.BrokerID, group uint64, number uint32,
) (storage.Boot, error) {
	c, err := n.deps.Peers.Client(id)
	if err != nil {
		return 0, err
	}
	res, err := intrav1connect.NewGroupServiceClient(c).Replica(ctx, &intrav1.ReplicaRequest{
		Group: group, Number: number,
	})
	switch {
	case err != nil:
		return 0, rpc.PeerCallError(ctx, id, err)
	case storage.BrokerID(res.GetBroker()) != id || res.GetBoot() == 0:
		return 0, fmt.Errorf("broker %s responds at the address of broker %s: %w",
			storage.BrokerID(res.GetBroker()), id, storage.ErrUnavailable)
	}
	return storage.Boot(res.GetBoot()), nil
}

// peerTimeout keeps an unresponsive peer from blocking the caller.
const peerTimeout = time.Second

// callAllPeers calls f concurrently for every configured or previously seen peer address, and waits
// for all calls.
func (n *Node) callAllPeers(
	ctx context.Context, timeout time.Duration, f func(ctx context.Context, at string, c *connect.Client),
) {
	self := n.cfg.RPC
	addresses := slices.Concat(n.cfg.Seeds, n.cfg.List, n.deps.KnownPeers())
	slices.Sort(addresses)
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var group each.Group
	defer group.Wait()
	for _, at := range slices.Compact(addresses) {
		if at != self && at != "" {
			group.Go(func() { f(ctx, at, n.deps.Peers.At(at)) })
		}
	}
}

// identifyPeer returns the peer's identity, or nil if it is unreachable or in another cluster.
func (n *Node) identifyPeer(ctx context.Context, c *connect.Client) *intrav1.HelloResponse {
	cluster := n.marker.Cluster()
	hello, err := intrav1connect.NewClusterServiceClient(c).Hello(ctx,
		&intrav1.HelloRequest{Broker: uint64(n.cfg.Self)})
	if err != nil || !bytes.Equal(hello.GetClusterId(), cluster[:]) {
		return nil
	}
	return hello
}

// FetchReplicaNumbers asks all peers for this broker's replica number in each Raft group, and waits
// up to timeout for each. Numbers never decrease, so the highest wins.
func (n *Node) FetchReplicaNumbers(ctx context.Context, timeout time.Duration) (controlplane.Assignment, error) {
	var mu sync.Mutex // guards the next two variables
	assignment, responses := controlplane.Assignment{Numbers: map[uint64]uint32{}}, 0
	n.callAllPeers(ctx, timeout, func(ctx context.Context, _ string, c *connect.Client) {
		one, err := n.fetchAssignment(ctx, c)
		if err != nil {
			return
		}
		mu.Lock()
		defer mu.Unlock()
		responses++
		assignment.Removed = assignment.Removed || one.Removed
		assignment.Decommissioned = assignment.Decommissioned || one.Decommissioned
		assignment.Recoveries = append(assignment.Recoveries, one.Recoveries...)
		for group, number := range one.Numbers {
			assignment.Numbers[group] = max(assignment.Numbers[group], number)
		}
	})
	if responses == 0 {
		return assignment, fmt.Errorf("no other broker responded: %w", storage.ErrUnavailable)
	}
	return assignment, nil
}

// FetchAssignment is FetchReplicaNumbers for one peer.
func (n *Node) FetchAssignment(ctx context.Context, peer storage.BrokerID) (controlplane.Assignment, error) {
	c, err := n.deps.Peers.Client(peer)
	if err != nil {
		return controlplane.Assignment{}, err
	}
	ctx, cancel := context.WithTimeout(ctx, maxVerifyTimeout)
	defer cancel()
	return n.fetchAssignment(ctx, c)
}

func (n *Node) fetchAssignment(ctx context.Context, c *connect.Client) (out controlplane.Assignment, _ error) {
	if h := n.identifyPeer(ctx, c); h == nil || storage.BrokerID(h.GetBroker()) == n.cfg.Self {
		return out, fmt.Errorf("no other broker of this cluster responds: %w", storage.ErrUnavailable)
	}
	res, err := intrav1connect.NewGroupServiceClient(c).Numbers(ctx,
		&intrav1.NumbersRequest{Broker: uint64(n.cfg.Self)})
	out.Removed, out.Decommissioned, out.Numbers = res.GetRemoved(), res.GetDecommissioned(), res.GetNumbers()
	for _, r := range res.GetRecoveries() {
		out.Recoveries = append(out.Recoveries, controlplane.Recovery{
			Shard: r.GetGroup(), Term: r.GetTerm(), Entry: r.GetEntry(), Replica: r.GetReplica(),
		})
	}
	return out, err
}

// ProbeBroker checks by RPC that a broker is running. It fails if a different broker, such as one
// with a new disk, responds at the address.
func (n *Node) ProbeBroker(ctx context.Context, id storage.BrokerID) error {
	c, err := n.deps.Peers.Client(id)
	if err != nil {
		return err
	}
	res, err := intrav1connect.NewClusterServiceClient(c).Hello(ctx, &intrav1.HelloRequest{Broker: uint64(n.cfg.Self)})
	if err != nil {
		return rpc.PeerCallError(ctx, id, err)
	}
	cluster := n.marker.Cluster()
	if responder := storage.BrokerID(res.GetBroker()); responder != id || !bytes.Equal(res.GetClusterId(), cluster[:]) {
		return fmt.Errorf("broker %s responds at the address of broker %s: %w", responder, id, storage.ErrUnavailable)
	}
	return nil
}
