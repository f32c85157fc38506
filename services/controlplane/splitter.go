package controlplane

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/split"
	"github.com/malachilog/malachi/storage"
)

const (
	// firstSplitRetry and idleSplitInterval bound the time between two attempts at a step.
	firstSplitRetry, idleSplitInterval = 20 * time.Millisecond, 500 * time.Millisecond
	// splitReadTimeout bounds the read of a vnode that may have no leader yet.
	splitReadTimeout = 2 * time.Second
)

// Splitter starts, runs, cancels and reports vnode splits. Package split decides their steps. It
// keeps no state of its own, so a split resumes on whichever broker leads the source. It is safe
// for concurrent use.
type Splitter struct{ core *Core }

// Run executes the splits whose source this broker leads, until ctx is done.
func (s *Splitter) Run(ctx context.Context) {
	rerouted, done := s.core.rerouted.Wait()
	defer done()
	backoff := pause.Backoff{First: firstSplitRetry, Max: idleSplitInterval}
	for wait := time.Duration(0); ; {
		select {
		case <-ctx.Done():
			return
		case <-rerouted:
			wait = 0
		case <-time.After(wait):
		}
		if s.advanceAll(ctx) {
			wait = 0
		} else {
			wait = backoff.After(wait)
		}
	}
}

// advanceAll executes one step of the oldest split that can advance, and reports whether it did.
func (s *Splitter) advanceAll(ctx context.Context) bool {
	ring := s.core.CachedState().Ring
	for i := range ring.Vnodes {
		v := &ring.Vnodes[i]
		if v.Split == nil || !split.IsPending(v, s.core.cachedVnode(v.Split.Source)) || !s.core.Leader(v.Split.Source) {
			continue
		}
		advanced, err := s.Advance(ctx, v.ID)
		if err != nil {
			s.core.log.DebugContext(ctx, "a step of a vnode split failed; will retry", "vnode", v.ID, "err", err)
		}
		if advanced {
			return true
		}
	}
	return false
}

// Advance executes the next step of the split that adds a vnode, and reports whether there was one.
// Any broker may call it at any time.
func (s *Splitter) Advance(ctx context.Context, target uint32) (bool, error) {
	step, err := s.planStep(ctx, target)
	if err != nil {
		s.core.log.WarnContext(ctx, "a vnode split cannot move its arc", "vnode", target, "err", err)
	}
	var done any
	if step.Root != nil {
		done, err = step.Root, s.core.applyRoot(ctx, step.Root)
	}
	for _, cmd := range step.Commands {
		done, err = cmd, s.applyToVnode(ctx, step.Vnode, cmd)
		if err != nil {
			break
		}
	}
	if done == nil || err != nil {
		return false, err
	}
	_, name, _ := strings.Cut(fmt.Sprintf("%T", done), ".")
	s.core.log.InfoContext(ctx, "vnode split advanced", "vnode", target, "step", name)
	return true, nil
}

func (s *Splitter) planStep(ctx context.Context, target uint32) (split.Step, error) {
	ring := s.core.CachedState().Ring
	v := ring.Vnode(target)
	if v == nil || v.Split == nil {
		return split.Step{}, nil
	}
	o := split.Observation{Vnode: v, RingVersion: ring.Version, Unready: func() string {
		return s.core.Reconciler.unreadyTarget(ctx, v.Split.Source, target)
	}}
	if o.Source = s.readVnode(ctx, v.Split.Source); o.Source == nil {
		return split.Step{Waits: fmt.Sprintf("a quorum of vnode %d", v.Split.Source)}, nil
	}
	if o.Target = s.readVnode(ctx, target); o.Target != nil {
		return split.Next(o)
	}
	if v.Confirmed {
		return split.Step{Waits: fmt.Sprintf("a quorum of vnode %d", target)}, nil
	}
	return split.Step{Waits: fmt.Sprintf("broker %s to start the new Raft group", v.Members[0])}, nil
}

// readVnode returns nil if the vnode does not respond in time.
func (s *Splitter) readVnode(ctx context.Context, vnode uint32) *metadata.View {
	ctx, cancel := context.WithTimeout(ctx, splitReadTimeout)
	defer cancel()
	view, err := s.core.ReadVnode(ctx, vnode)
	if err != nil {
		return nil
	}
	return view
}

// applyToVnode proposes a command, and returns a rejection as an error.
func (s *Splitter) applyToVnode(ctx context.Context, vnode uint32, cmd metadata.Command) error {
	res, err := s.core.proposeVnode(ctx, s.core.replicaOf(vnode), cmd, storage.RangeID{})
	if err != nil {
		return err
	}
	return commandError(res)
}
