package controlplane

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/split"
	"github.com/malachilog/malachi/storage"
)

func (c *Core) propose(ctx context.Context, shard uint64, cmd []byte) ([]byte, error) {
	if err := c.checkRunning(); err != nil {
		return nil, err
	}
	b, err := c.host.Propose(ctx, shard, cmd)
	if c.Reconciler.IsRejoining(shard) && err == nil {
		if _, rerr := c.read(ctx, shard); rerr != nil { // the caller expects the cache to reflect the command
			return nil, fmt.Errorf("%w: %w", storage.ErrOutcomeUnknown, rerr)
		}
	}
	stopped := c.checkRunning()
	switch {
	case err == nil && len(b) > 0, stopped == nil:
		return b, err
	case errors.Is(err, storage.ErrOutcomeUnknown) && !errors.Is(err, stopped):
		return nil, fmt.Errorf("%w: %w", err, stopped)
	case errors.Is(err, storage.ErrOutcomeUnknown):
		return nil, err
	}
	return nil, stopped // a stopped machine returns no result
}

func (c *Core) proposeRoot(ctx context.Context, cmd root.Command) (root.Result, error) {
	if _, setsLevel := cmd.(*root.Found); !setsLevel {
		if err := c.checkFeatureLevel(ctx, root.LevelOf(cmd)); err != nil {
			return root.Result{}, err
		}
	}
	b, err := root.Encode(cmd)
	if err != nil {
		return root.Result{}, err
	}
	if b, err = c.propose(ctx, raft.RootShard, b); err != nil {
		return root.Result{}, err
	}
	return root.DecodeResult(b)
}

// applyRoot proposes a command to the root group, and returns a rejection as an error.
func (c *Core) applyRoot(ctx context.Context, cmd root.Command) error {
	res, err := c.proposeRoot(ctx, cmd)
	if err != nil {
		return err
	}
	return rootError(res)
}

func rootError(res root.Result) error {
	var kind error
	switch res.Outcome {
	case root.OutcomeOK:
		return nil
	case root.OutcomeCloneOrRollback, root.OutcomeStaleBoot, root.OutcomeUnknownBroker, root.OutcomeAlreadyBootstrapped,
		root.OutcomeNotBootstrapped,
		root.OutcomeRemoved:
		kind = storage.ErrDataDirRefused
	case root.OutcomeUnknownPolicy:
		kind = storage.ErrPolicyNotFound
	case root.OutcomeUnknownVnode:
		kind = storage.ErrVnodeNotFound
	case root.OutcomeSplitInProgress:
		kind = storage.ErrSplitInProgress
	case root.OutcomeTokenOutOfRange:
		kind = storage.ErrTokenOutOfRange
	case root.OutcomeTokenTaken:
		kind = storage.ErrTokenTaken
	case root.OutcomeLimit:
		kind = storage.ErrTooLarge
	case root.OutcomeInvalid:
		kind = storage.ErrInvalid
	default:
		kind = storage.ErrConflict
	}
	return fmt.Errorf("%s: %w", res.Detail, kind)
}

func (c *Core) proposeVnode(
	ctx context.Context, r *vnodeReplica, cmd metadata.Command, rng storage.RangeID,
) (metadata.Result, error) {
	if err := c.checkFeatureLevel(ctx, metadata.LevelOf(cmd)); err != nil {
		return metadata.Result{}, err
	}
	// The root group holds the feature level. A shard adopts it before its next command.
	if l := c.root.state.Load().Level; l > r.view.Load().Level() {
		_, err := c.proposeToVnode(ctx, r, &metadata.AdoptLevel{Level: l}, rng)
		if errors.Is(err, storage.ErrOutcomeUnknown) { // cmd itself was never proposed
			err = fmt.Errorf("metadata shard %d did not confirm feature level %d: %w",
				r.vnode, l, storage.ErrUnavailable)
		}
		if err != nil {
			return metadata.Result{}, err
		}
	}
	return c.proposeToVnode(ctx, r, cmd, rng)
}

func (c *Core) proposeToVnode(
	ctx context.Context, r *vnodeReplica, cmd metadata.Command, rng storage.RangeID,
) (metadata.Result, error) {
	b, err := metadata.Encode(cmd)
	if err != nil {
		return metadata.Result{}, err
	}
	if b, err = c.propose(ctx, r.shard, b); err != nil {
		return metadata.Result{}, err
	}
	return metadata.DecodeResult(b, rng)
}

func (c *Core) applyCommand(ctx context.Context, name string, cmd metadata.Command) error {
	_, err := c.applyRangeCommand(ctx, name, cmd, storage.RangeID{})
	return err
}

// applyRangeCommand proposes a command to the vnode that owns a name, following a split if needed.
func (c *Core) applyRangeCommand(
	ctx context.Context, name string, cmd metadata.Command, rng storage.RangeID,
) (metadata.Result, error) {
	var res metadata.Result
	proposed := false
	err := c.atOwner(ctx, name, func(r *vnodeReplica) (stale bool, err error) {
		if commit, wait := r.findWaitingCommit(cmd); wait > 0 {
			res, err = c.gatherCommit(ctx, r, commit, wait)
		} else {
			res, err = c.proposeVnode(ctx, r, cmd, rng)
		}
		proposed = proposed || err == nil
		return err == nil && split.IsStaleRoute(res), err
	})
	switch {
	case err == nil:
		return res, commandError(res)
	case proposed && !errors.Is(err, storage.ErrOutcomeUnknown):
		// Proposals are repeated, so the source may have applied a copy before it gave up the arc.
		err = fmt.Errorf("%w: %w", storage.ErrOutcomeUnknown, err)
	}
	return metadata.Result{}, err
}

// commandError converts a rejected command's outcome to its sentinel error.
func commandError(res metadata.Result) error {
	var kind error
	switch res.Outcome {
	case metadata.OutcomeOK:
		return nil
	case metadata.OutcomeNotFound:
		kind = storage.ErrTopicNotFound
	case metadata.OutcomeExists:
		kind = storage.ErrTopicExists
	case metadata.OutcomeStaleRoute:
		kind = storage.ErrStaleRoute
	case metadata.OutcomeInvalid, metadata.OutcomeTopicMismatch:
		kind = storage.ErrInvalid
	case metadata.OutcomeLimit:
		kind = storage.ErrTooLarge
	case metadata.OutcomeNoGroup:
		return group.ErrNoGroup
	case metadata.OutcomeNoMember:
		return group.ErrNoMember
	case metadata.OutcomeNotOwner:
		kind = group.ErrNotOwner
	case metadata.OutcomeHasMembers:
		return group.ErrMembers
	default:
		kind = storage.ErrConflict
	}
	return fmt.Errorf("%s: %w", res.Detail, kind)
}

// NewNonce generates an idempotency nonce. Reuse it for every retry of the same operation.
func (c *Core) NewNonce() (metadata.Nonce, error) {
	var n metadata.Nonce
	if _, err := io.ReadFull(c.deps.Rand, n[:]); err != nil {
		return metadata.Nonce{}, fmt.Errorf("generate a nonce: %w", err)
	}
	return n, nil
}

func (c *Core) fillNonce(n *metadata.Nonce) (err error) {
	if n.IsZero() {
		*n, err = c.NewNonce()
	}
	return err
}
