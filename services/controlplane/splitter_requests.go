package controlplane

import (
	"context"
	"errors"
	"fmt"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/split"
	"github.com/malachilog/malachi/storage"
)

// SplitRequest describes a split.
type SplitRequest struct {
	Source *uint32 // nil: the vnode with the most topics
	Token  *uint64 // nil: the middle of the source's arc
	// Nonce is required. A retry with the same nonce returns the same vnode.
	Nonce metadata.Nonce
}

// SplitStatus is a vnode as this broker sees it.
type SplitStatus struct {
	root.Vnode
	Topics int
	Leader storage.BrokerID // 0: none is known
	Waits  string           // what its split is waiting for
}

// Start durably starts a split and returns the new vnode. A refused split changes nothing.
//
// Errors: storage.ErrVnodeNotFound, storage.ErrTokenOutOfRange, storage.ErrTokenTaken,
// storage.ErrSplitInProgress, storage.ErrArcTooLarge, storage.ErrTooLarge (too many vnodes),
// storage.ErrConflict (the nonce belongs to a different or canceled split), storage.ErrUnavailable,
// storage.ErrOutcomeUnknown (retry with the same nonce).
func (s *Splitter) Start(ctx context.Context, req SplitRequest) (SplitStatus, error) {
	for {
		st, err := s.core.ReadState(ctx)
		if err != nil {
			return SplitStatus{}, err
		}
		if v := st.Ring.AddedBy(req.Nonce); v != nil {
			if (req.Source != nil && *req.Source != v.Split.Source) ||
				(req.Token != nil && *req.Token != v.Split.Arc.Last) {
				return SplitStatus{}, fmt.Errorf(
					"the nonce belongs to the split that added vnode %d: use a new nonce: %w",
					v.ID,
					storage.ErrConflict,
				)
			}
			return s.describe(v), nil
		}
		cmd, err := s.planStart(ctx, st, req)
		if err == nil {
			err = s.core.applyRoot(ctx, cmd)
		}
		overtaken := errors.Is(err, storage.ErrConflict) && s.core.CachedState().Ring.Version != st.Ring.Version
		if err != nil && !overtaken {
			return SplitStatus{}, err
		}
	}
}

// planStart builds and checks the command that starts a split. By default, it splits the vnode with
// the most topics at its midpoint.
func (s *Splitter) planStart(ctx context.Context, st *root.State, req SplitRequest) (*root.StartSplit, error) {
	cmd := &root.StartSplit{Target: st.Ring.NextID(), Founder: s.core.id.Broker, Nonce: req.Nonce}
	if req.Source != nil {
		cmd.Source = *req.Source
	} else {
		cmd.Source = split.Fullest(st.Ring, func(vnode uint32) int {
			active, _ := s.core.cachedVnode(vnode).Len()
			return active
		})
	}
	if req.Token != nil {
		cmd.Token = *req.Token
	} else if source := st.Ring.Vnode(cmd.Source); source != nil {
		cmd.Token = split.Midpoint(source.Arc())
	}
	if err := rootError(cmd.Check(st)); err != nil {
		return nil, err
	}
	source, err := s.core.ReadVnode(ctx, cmd.Source)
	if err != nil {
		return nil, err
	}
	return cmd, split.CheckSize(cmd, st.Ring, source)
}

// Cancel removes the new vnode of a split that is still preparing. It is idempotent. Errors:
// storage.ErrVnodeNotFound, storage.ErrConflict (it is too late, or the feature level is too low),
// storage.ErrUnavailable, storage.ErrOutcomeUnknown.
func (s *Splitter) Cancel(ctx context.Context, target uint32) error {
	return s.core.applyRoot(ctx, &root.CancelSplit{Target: target})
}

// List returns all vnodes by ID, from a linearizable read of the ring. Errors:
// storage.ErrUnavailable.
func (s *Splitter) List(ctx context.Context) ([]SplitStatus, error) {
	st, err := s.core.ReadState(ctx)
	if err != nil {
		return nil, err
	}
	out := make([]SplitStatus, len(st.Ring.Vnodes))
	for i := range st.Ring.Vnodes {
		v := &st.Ring.Vnodes[i]
		out[i] = s.describe(v)
		if v.IsSplitTarget() || (v.Split != nil && !s.core.cachedVnode(v.ID).Initialized()) {
			step, err := s.planStep(ctx, v.ID)
			out[i].Waits = step.Waits
			if err != nil {
				out[i].Waits = storage.Text(err)
			}
		}
	}
	return out, nil
}

func (s *Splitter) describe(v *root.Vnode) SplitStatus {
	status := SplitStatus{Vnode: *v}
	for _, t := range (TopicCache{s.core}).CachedTopics(v.ID) {
		if !t.IsStaging() {
			status.Topics++
		}
	}
	if leader, ok := s.core.brokerOf(s.core.replicaOf(v.ID).leader.Load()); ok { // even if it owns no arc yet
		status.Leader = leader
	}
	return status
}
