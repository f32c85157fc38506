// Package splitter starts, runs, cancels and reports vnode splits. Package split decides their
// steps. It keeps no state of its own, so a split resumes on whichever broker leads the source. Run
// starts no goroutines.
package splitter

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/split"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/storage"
)

const (
	// firstRetry and idleInterval bound the time between two attempts at a step.
	firstRetry, idleInterval = 20 * time.Millisecond, 500 * time.Millisecond
	// readTimeout bounds the read of a vnode that may have no leader yet.
	readTimeout = 2 * time.Second
)

// Node is the control plane core that a Splitter works on.
type Node interface {
	CachedState() *root.State
	ReadState(context.Context) (*root.State, error)
	CachedVnode(uint32) *metadata.View
	ReadVnode(context.Context, uint32) (*metadata.View, error)
	CachedTopics(vnode uint32) []*metadata.Topic
	Leader(vnode uint32) bool
	// RaftLeader returns the leader of a vnode's group, even if the vnode owns no arc yet, or 0.
	RaftLeader(vnode uint32) storage.BrokerID
	// CheckLevel returns an error if the cluster is below a feature level.
	CheckLevel(context.Context, storage.Level) error
	// Apply and ApplyToVnode propose a command, and return a rejection as an error.
	Apply(context.Context, root.Command) error
	ApplyToVnode(context.Context, uint32, metadata.Command) error
	// RootError converts a rejection by the root group to an error.
	RootError(root.Result) error
}

// Deps are the collaborators of a Splitter.
type Deps struct {
	Self storage.BrokerID
	Node Node
	// Unready implements split.Observation.Unready for a source and a target.
	Unready func(ctx context.Context, source, target uint32) string
	// Rerouted fires when the ring or the arcs of a local vnode change.
	Rerouted *watch.Signal
	Logger   *slog.Logger
}

// Splitter manages vnode splits from one broker. It is safe for concurrent use.
type Splitter struct {
	deps Deps
	node Node
}

// New returns a splitter. It does not call the node.
func New(deps Deps) *Splitter { return &Splitter{deps: deps, node: deps.Node} }

// Run executes the splits whose source this broker leads, until ctx is done.
func (s *Splitter) Run(ctx context.Context) {
	rerouted, done := s.deps.Rerouted.Wait()
	defer done()
	backoff := pause.Backoff{First: firstRetry, Most: idleInterval}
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
	ring := s.node.CachedState().Ring
	for i := range ring.Vnodes {
		v := &ring.Vnodes[i]
		if v.Split == nil || !split.IsPending(v, s.node.CachedVnode(v.Split.Source)) || !s.node.Leader(v.Split.Source) {
			continue
		}
		advanced, err := s.Advance(ctx, v.ID)
		if err != nil {
			s.deps.Logger.DebugContext(ctx, "a step of a vnode split failed; will retry", "vnode", v.ID, "err", err)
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
		s.deps.Logger.WarnContext(ctx, "a vnode split cannot move its arc", "vnode", target, "err", err)
	}
	var done any
	if step.Root != nil {
		done, err = step.Root, s.node.Apply(ctx, step.Root)
	}
	for _, cmd := range step.Commands {
		if done, err = cmd, s.node.ApplyToVnode(ctx, step.Vnode, cmd); err != nil {
			break
		}
	}
	if done == nil || err != nil {
		return false, err
	}
	_, name, _ := strings.Cut(fmt.Sprintf("%T", done), ".")
	s.deps.Logger.InfoContext(ctx, "vnode split advanced", "vnode", target, "step", name)
	return true, nil
}

func (s *Splitter) planStep(ctx context.Context, target uint32) (split.Step, error) {
	ring := s.node.CachedState().Ring
	v := ring.Vnode(target)
	if v == nil || v.Split == nil {
		return split.Step{}, nil
	}
	o := split.Observation{Vnode: v, RingVersion: ring.Version, Unready: func() string {
		return s.deps.Unready(ctx, v.Split.Source, target)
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
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	view, err := s.node.ReadVnode(ctx, vnode)
	if err != nil {
		return nil
	}
	return view
}
