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
	"github.com/malachilog/malachi/services/controlplane/reconciler"
	"github.com/malachilog/malachi/storage"
)

// Brokers that listen and do not answer are asked again, with more patience each time. The first is above what a connection may take: one that can't be
// made is an answer. With the last, a start has waited 14 s for who is stopped or hangs.
const (
	firstVerifyTimeout = 2 * peerTimeout
	maxVerifyTimeout   = 4 * firstVerifyTimeout
)

// verification is what the other brokers say of this start.
type verification struct {
	generation uint32
	accepted   bool // root has accepted this start
	registered bool // and has it on record under its nonce
	timedOut   bool // somebody listens and has not answered
	err        error
	// legacyErr is what an older build, which knows no nonces, has against this start: what it sees on record may be this start itself.
	legacyErr error
}

// VerifyStart has the cluster judge this start before anything of its metadata is opened here: whether it was removed, whether its metadata replicas were
// given to others while it was away, and whether this disk is the one that was registered. A member registers the start in the same go. A copy of a folder
// that opened its Raft log would take and acknowledge messages in the name of the original, which ends the original and loses what it had promised.
//
// Where nobody can judge, as when all brokers start at once, this one goes on: the groups may need it for their quorum, and root judges as soon as it has one.
func (n *Node) VerifyStart(ctx context.Context) (generation uint32, err error) {
	for patience := firstVerifyTimeout; ; patience *= 2 {
		j := n.verifyWithAll(ctx, patience)
		if j.err != nil || j.accepted || !j.timedOut || patience >= maxVerifyTimeout || ctx.Err() != nil {
			return j.generation, j.err
		}
	}
}

func (n *Node) verifyWithAll(ctx context.Context, patience time.Duration) (j verification) {
	m := n.deps.Dir.Marker()
	var mu sync.Mutex // of j
	n.callAllPeers(ctx, patience, func(ctx context.Context, at string, c *connect.Client) {
		one := n.verifyWithPeer(ctx, at, c, strings.Fields(m.GivenUp), m.Proof)
		mu.Lock()
		defer mu.Unlock()
		j.accepted, j.timedOut, j.generation = j.accepted || one.accepted, j.timedOut || one.timedOut, max(j.generation, one.generation)
		j.registered = j.registered || one.registered
		j.err, j.legacyErr = cmp.Or(j.err, one.err), cmp.Or(j.legacyErr, one.legacyErr)
	})
	if j.err == nil && !j.registered && (!j.timedOut || patience >= maxVerifyTimeout) { // whoever is silent may have registered it
		j.err = j.legacyErr
	}
	return j
}

// verifyWithPeer asks whoever listens at an address.
func (n *Node) verifyWithPeer(ctx context.Context, at string, c *connect.Client, givenUp []string, proof uint64) verification {
	refused := func(format string, args ...any) verification {
		return verification{err: fmt.Errorf("%w: %s", storage.ErrDataDirRefused, fmt.Sprintf(format, args...))}
	}
	h := n.identifyPeer(ctx, c)
	who := storage.BrokerID(h.GetBroker())
	switch {
	case h == nil: // a broker of another cluster must not be asked
		return verification{timedOut: ctx.Err() != nil}
	case who == n.cfg.Self && len(h.GetStart()) > 0 && !bytes.Equal(h.GetStart(), n.cfg.Start[:]):
		return refused("clone_or_rollback: broker %s runs at %s: this folder is a copy of its folder", who, at)
	case who == n.cfg.Self:
		return verification{}
	case slices.Contains(givenUp, who.String()):
		return refused("broker %s runs at %s, on a folder that was given up when the cluster was recovered here: stop it and empty its folder, then start this one", who, at)
	}
	return n.registerStart(ctx, c, proof)
}

// registerStart has a member judge this start, and register it.
func (n *Node) registerStart(ctx context.Context, c *connect.Client, proof uint64) verification {
	addresses := n.deps.Addresses()
	res, err := intrav1connect.NewClusterServiceClient(c).Join(ctx, &intrav1.JoinRequest{
		Broker: uint64(n.cfg.Self), RpcAddress: addresses["rpc"], RaftAddress: addresses["raft"], ApiAddress: addresses["api"], GossipAddress: addresses["gossip"],
		OpsAddress: addresses["ops"], Level: uint32(storage.CurrentLevel), Attributes: n.cfg.Attributes,
		Boot: uint64(n.cfg.Boot), JournalGroup: proof, Start: n.cfg.Start[:],
	})
	switch {
	case err != nil:
		return verification{timedOut: ctx.Err() != nil}
	case res.GetRefused() != "":
		return verification{err: fmt.Errorf("%w: %.300s", storage.ErrDataDirRefused, res.GetRefused())}
	case !res.GetRegistered() && (uint64(n.cfg.Boot) <= res.GetRegisteredBoot() || proof < res.GetRegisteredGroup()): // an older build, which registers nobody
		return verification{legacyErr: fmt.Errorf("%w: clone_or_rollback: this disk has boot %d and journal group %d, registered are %d and %d", storage.ErrDataDirRefused,
			n.cfg.Boot, proof, res.GetRegisteredBoot(), res.GetRegisteredGroup())}
	}
	return verification{accepted: true, registered: res.GetRegistered(), generation: res.GetGeneration()}
}

// CheckNotReplaced is an error if a member says that another process is registered under this broker's id, on a copy of its folder: the cluster has gone on with that
// one, as after a long pause of this one. Asked by a broker that runs and does not reach the metadata.
func (n *Node) CheckNotReplaced(ctx context.Context) (err error) {
	proof := n.deps.Dir.Marker().Proof
	var mu sync.Mutex // of err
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

// ExplainRejection is ErrRemoved instead of a refusal where the cluster has removed this broker: nothing is wrong then.
func (n *Node) ExplainRejection(ctx context.Context, refusal error) error {
	if refusal == nil {
		return nil
	}
	if told, err := n.FetchReplicaNumbers(ctx); err == nil && told.Removed {
		return reconciler.ErrRemoved
	}
	return refusal
}
