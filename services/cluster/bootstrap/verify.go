package bootstrap

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"connectrpc.com/connect/v2"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/storage"
)

// Peers that accept a connection but do not respond are retried with a doubling timeout, for 14 s
// in total. The first timeout exceeds the dial timeout, so that a failed connection does not count
// as a hang.
const (
	firstVerifyTimeout = 2 * peerTimeout
	maxVerifyTimeout   = 4 * firstVerifyTimeout
)

// verification is the peers' response to this start.
type verification struct {
	generation uint32
	accepted   bool // root has accepted and registered this start
	timedOut   bool // a peer is listening but did not respond
	err        error
}

// VerifyStart asks the cluster whether this broker was removed, whether its Raft replicas were
// replaced, and whether its disk is the registered one. The peer also registers the start. Call it
// before opening the Raft log: a clone would acknowledge Raft messages in the original's name,
// which crashes the original and breaks its promises.
//
// If no peer can verify, as when all brokers start together, the start continues. The groups may
// need this broker for their quorum, and the root group verifies it as soon as it has one.
func (n *Node) VerifyStart(ctx context.Context) (generation uint32, err error) {
	for timeout := firstVerifyTimeout; ; timeout *= 2 {
		j := n.verifyWithAll(ctx, timeout)
		isDecided := j.err != nil || j.accepted
		// A peer that listens but has not responded may be the one that would refuse a clone, so it
		// gets more time.
		mayStillRespond := j.timedOut && timeout < maxVerifyTimeout
		if isDecided || !mayStillRespond || ctx.Err() != nil {
			return j.generation, j.err
		}
	}
}

func (n *Node) verifyWithAll(ctx context.Context, timeout time.Duration) (j verification) {
	m := n.deps.Dir.Marker()
	var mu sync.Mutex // guards j
	n.callAllPeers(ctx, timeout, func(ctx context.Context, at string, c *connect.Client) {
		one := n.verifyWithPeer(ctx, at, c, strings.Fields(m.GivenUp), m.Proof)
		mu.Lock()
		defer mu.Unlock()
		j.accepted = j.accepted || one.accepted
		j.timedOut = j.timedOut || one.timedOut
		j.generation = max(j.generation, one.generation)
		j.err = cmp.Or(j.err, one.err)
	})
	return j
}

// verifyWithPeer verifies this start with the broker at one address.
func (n *Node) verifyWithPeer(
	ctx context.Context, at string, c *connect.Client, givenUp []string, proof uint64,
) verification {
	refused := func(format string, args ...any) verification {
		return verification{err: fmt.Errorf("%w: %s", storage.ErrDataDirRefused, fmt.Sprintf(format, args...))}
	}
	h := n.identifyPeer(ctx, c)
	peer := storage.BrokerID(h.GetBroker())
	switch {
	case h == nil: // a broker of another cluster must not be asked
		return verification{timedOut: ctx.Err() != nil}
	case peer == n.cfg.Self && len(h.GetStart()) > 0 && !bytes.Equal(h.GetStart(), n.cfg.Start[:]):
		return refused("clone_or_rollback: broker %s is running at %s, so this data directory is a clone", peer, at)
	case peer == n.cfg.Self:
		return verification{}
	case slices.Contains(givenUp, peer.String()):
		return refused("broker %s is running at %s, but a cluster recovery declared it lost, and it may hold "+
			"records that this broker lacks: if this broker has not run since the recovery, reverse that with "+
			"`malachi cluster recover --undo --config FILE`; to keep the recovery, stop the other broker and move "+
			"its data directory away; then start this broker", peer, at)
	}
	return n.registerStart(ctx, c, proof)
}

// registerStart asks one member to verify and register this start.
func (n *Node) registerStart(ctx context.Context, c *connect.Client, proof uint64) verification {
	req := n.newJoinRequest()
	req.Boot, req.JournalGroup, req.Start = uint64(n.cfg.Boot), proof, n.cfg.Start[:]
	res, err := intrav1connect.NewClusterServiceClient(c).Join(ctx, req)
	switch {
	case err != nil:
		return verification{timedOut: ctx.Err() != nil}
	case res.GetUnknownMember():
		reason := strings.TrimPrefix(res.GetRefused(), ErrUnknownMember.Error())
		return verification{err: fmt.Errorf("%w: %w%.300s", storage.ErrDataDirRefused, ErrUnknownMember, reason)}
	case res.GetRefused() != "":
		return verification{err: fmt.Errorf("%w: %.300s", storage.ErrDataDirRefused, res.GetRefused())}
	}
	return verification{accepted: res.GetRegistered(), generation: res.GetGeneration()}
}

// newJoinRequest returns a request for admission, which registers no start.
func (n *Node) newJoinRequest() *intrav1.JoinRequest {
	addresses := n.deps.Addresses()
	return &intrav1.JoinRequest{
		Broker:        uint64(n.cfg.Self),
		RpcAddress:    addresses["rpc"],
		RaftAddress:   addresses["raft"],
		ApiAddress:    addresses["api"],
		GossipAddress: addresses["gossip"],
		KafkaAddress:  addresses["kafka"],
		OpsAddress:    addresses["ops"],
		Level:         uint32(storage.CurrentLevel),
		Attributes:    n.cfg.Attributes,
	}
}

// JoinAgain asks the peers to admit this broker after ErrUnknownMember. The broker must have no
// Raft replicas, and must create them with the generation that is returned. Errors:
// storage.ErrUnavailable, with the last refusal.
func (n *Node) JoinAgain(ctx context.Context, minGeneration uint32) (generation uint32, _ error) {
	req := n.newJoinRequest()
	req.MinGeneration = minGeneration
	req.Start = n.cfg.Start[:] // see discovery.Applicant.Again
	var mu sync.Mutex          // guards generation and the next two variables
	admitted, refusal := false, ""
	n.callAllPeers(ctx, maxVerifyTimeout, func(ctx context.Context, _ string, c *connect.Client) {
		if h := n.identifyPeer(ctx, c); h == nil || storage.BrokerID(h.GetBroker()) == n.cfg.Self {
			return
		}
		res, err := intrav1connect.NewClusterServiceClient(c).Join(ctx, req)
		mu.Lock()
		defer mu.Unlock()
		admitted = admitted || (err == nil && res.GetRefused() == "")
		refusal = cmp.Or(res.GetRefused(), refusal)
		generation = max(generation, res.GetGeneration())
	})
	if !admitted {
		return 0, fmt.Errorf("join the recovered cluster: %.300s: %w",
			cmp.Or(refusal, "no broker responded"), storage.ErrUnavailable)
	}
	return generation, nil
}

// CheckNotReplaced returns an error if a clone has registered under this broker's id, as can happen
// during a long pause. A running broker calls it when it cannot reach the metadata.
func (n *Node) CheckNotReplaced(ctx context.Context) (err error) {
	proof := n.deps.Dir.Marker().Proof
	var mu sync.Mutex // guards err
	n.callAllPeers(ctx, firstVerifyTimeout, func(ctx context.Context, _ string, c *connect.Client) {
		if h := n.identifyPeer(ctx, c); h == nil || storage.BrokerID(h.GetBroker()) == n.cfg.Self {
			return
		}
		if j := n.registerStart(ctx, c, proof); j.err != nil {
			mu.Lock()
			defer mu.Unlock()
			err = j.err
		}
	})
	return n.ExplainRejection(ctx, err)
}

// ExplainRejection returns controlplane.ErrRemoved if the cluster has removed this broker, and
// otherwise refusal.
func (n *Node) ExplainRejection(ctx context.Context, refusal error) error {
	if refusal == nil {
		return nil
	}
	if assignment, err := n.FetchReplicaNumbers(ctx, peerTimeout); err == nil && assignment.Removed {
		return controlplane.ErrRemoved
	}
	return refusal
}
