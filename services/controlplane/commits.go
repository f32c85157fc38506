package controlplane

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"connectrpc.com/connect/v2"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/services/controlplane/gather"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// forwardElections is how many election timeouts, of at least a second, a broker waits for the
// leader that has its commit. By then, a retry finds the successor of a leader that has failed.
const forwardElections = 2

// errNotProposed means that a commit cannot have reached the Raft log, so proposing it again cannot
// apply it twice.
var errNotProposed = errors.New("the commit was not proposed")

// findWaitingCommit returns how long a command may wait for others. That is 0 unless it is the
// commit of a native member, and many others commit in the same shard. A leader that was paused can
// propose its batch long after the callers have given up, which no other command may outlast.
func (r *vnodeReplica) findWaitingCommit(cmd metadata.Command) (*metadata.ChangeGroups, time.Duration) {
	commit, ok := cmd.(*metadata.ChangeGroups)
	if !ok || len(commit.Changes) != 1 || !commit.Changes[0].IsCommit() {
		return nil, 0
	}
	return commit, r.committers.AllowWait(commit.Changes[0].Member, time.Now())
}

// gatherCommit is proposeVnode for a commit that may wait. The shard's leader gathers the commits
// from all brokers, because each broker alone has too few.
func (c *Core) gatherCommit(
	ctx context.Context, r *vnodeReplica, commit *metadata.ChangeGroups, wait time.Duration,
) (metadata.Result, error) {
	encoded, err := metadata.Encode(commit)
	if err != nil {
		return metadata.Result{}, err
	}
	leader, known := c.LeaderOf(r.vnode)
	if known && leader == c.id.Broker {
		return c.addToBatch(ctx, r, encoded, wait)
	}
	if known && c.deps.Commits != nil && c.Reconciler.canLead(leader) {
		req := &intrav1.GatherRequest{Vnode: r.vnode, Command: encoded, WaitMs: uint32(wait.Milliseconds())}
		res, err := c.forwardCommit(ctx, r, leader, req)
		if !errors.Is(err, errNotProposed) {
			return res, err
		}
	}
	return c.proposeVnode(ctx, r, commit, storage.RangeID{})
}

// forwardCommit returns a result, errNotProposed or storage.ErrOutcomeUnknown. It leaves the
// retry of a commit that may have arrived to the client.
func (c *Core) forwardCommit(
	ctx context.Context, r *vnodeReplica, leader storage.BrokerID, req *intrav1.GatherRequest,
) (metadata.Result, error) {
	peer, err := c.deps.Commits(leader)
	if err != nil {
		return metadata.Result{}, errNotProposed
	}
	call, cancel := context.WithTimeout(ctx, forwardElections*max(c.cfg.ElectionTimeout, time.Second))
	defer cancel()
	res, err := peer.Gather(call, req)
	switch {
	case wasNotDelivered(err), err == nil && len(res.GetResult()) == 0:
		return metadata.Result{}, errNotProposed
	case err != nil:
		// The error is only quoted, because its code is about the call and not about the commit.
		return metadata.Result{}, fmt.Errorf("%w: broker %s did not confirm the commit: %s",
			storage.ErrOutcomeUnknown, leader, err.Error())
	}
	// The caller reads the group from the cache, which must therefore have the commit.
	if _, err := c.readVnode(ctx, r); err != nil {
		return metadata.Result{}, fmt.Errorf("%w: %w", storage.ErrOutcomeUnknown, err)
	}
	return metadata.DecodeResult(res.GetResult(), storage.RangeID{})
}

// wasNotDelivered reports whether a call has certainly not reached a handler. A broker that is
// starting returns "unimplemented".
func wasNotDelivered(err error) bool {
	failure, isNetwork := errors.AsType[*net.OpError](err)
	return connect.CodeOf(err) == connect.CodeUnimplemented || (isNetwork && failure.Op == "dial")
}

// addToBatch proposes an encoded commit with the others that this broker gathers for the shard.
func (c *Core) addToBatch(
	ctx context.Context, r *vnodeReplica, encoded []byte, wait time.Duration,
) (metadata.Result, error) {
	// A malformed change, or one above the cluster's feature level, would fail the whole batch.
	change, err := metadata.DecodeGroupChange(encoded, c.deps.Level)
	if err != nil {
		return metadata.Result{}, err
	}
	alone := &metadata.ChangeGroups{Changes: []metadata.GroupChange{change}}
	if err := c.checkFeatureLevel(ctx, metadata.LevelOf(alone)); err != nil {
		return metadata.Result{}, err
	}
	commit := gather.Commit{Change: change, Bytes: len(encoded), Wait: min(wait, gather.MaxWait)}
	return r.commits.Submit(ctx, commit, func(batch *metadata.ChangeGroups) (metadata.Result, error) {
		// The batch must not fail because one caller has given up.
		ctx, cancel := c.host.WithCommandTimeout(context.WithoutCancel(ctx))
		defer cancel()
		return c.proposeVnode(ctx, r, batch, storage.RangeID{})
	})
}

// Gather implements intrav1connect.CommitServiceHandler.
func (c ConsumerGroups) Gather(ctx context.Context, req *intrav1.GatherRequest) (*intrav1.GatherResponse, error) {
	r := c.core.routes.Load().vnode(req.GetVnode())
	if r == nil || !r.started.Load() {
		return &intrav1.GatherResponse{}, nil
	}
	res, err := c.core.addToBatch(ctx, r, req.GetCommand(), time.Duration(req.GetWaitMs())*time.Millisecond)
	_, isAboveLevel := errors.AsType[*LevelError](err)
	isRefused := isAboveLevel || errors.Is(err, storage.ErrInvalid) || errors.Is(err, storage.ErrUnavailable)
	switch {
	case err == nil:
		return &intrav1.GatherResponse{Result: res.Encode()}, nil
	case isRefused && !errors.Is(err, storage.ErrOutcomeUnknown):
		return &intrav1.GatherResponse{}, nil // the caller proposes it, and gets its own error
	}
	return nil, err
}
