package controlplane

import (
	"cmp"
	"errors"
	"io"
	"slices"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/services/controlplane/gather"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// rootReplica is this broker's replica of the root group.
type rootReplica struct {
	raft.Slot[root.State]
	c       *Core
	state   atomic.Pointer[root.State]
	started atomic.Bool
	leader  atomic.Uint64 // replica id; 0: none is known
	since   atomic.Int64  // when leader changed last, in Unix nanoseconds
}

func (r *rootReplica) create() raft.AdaptedMachine {
	return r.Adapt(rootApplier{root.New(r.c.deps.Level), r}, r.c.stop, r.c.checkRunning)
}

// publish makes a state visible to cached reads, and updates the routing.
func (r *rootReplica) publish(st *root.State) {
	old := r.state.Swap(st)
	if old == st {
		return
	}
	// A recovered ring can reach the version of one that the recovery left out.
	if old == nil || old.Ring.Version != st.Ring.Version || old.Ring.NextID() != st.Ring.NextID() {
		r.c.routes.Store(r.c.newRouting(st))
		r.c.notifyRerouted()
	}
	r.c.roots.Fire()
}

// saveFeatureLevel writes a changed feature level to disk, so that an older version refuses the
// directory.
func (r *rootReplica) saveFeatureLevel(before, st *root.State) {
	if st.Level > 0 && st.Level != before.Level {
		err := errors.Join(r.c.deps.SaveLevel(st.Level), raft.WriteLevel(r.c.deps.Disks, r.c.cfg.Dir, st.Level))
		if err != nil {
			r.c.log.Warn("failed to save the feature level", "err", err)
		}
	}
}

// vnodeReplica is this broker's replica of one metadata shard.
type vnodeReplica struct {
	raft.Slot[metadata.View]
	c     *Core
	vnode uint32
	shard uint64

	view    atomic.Pointer[metadata.View]
	started atomic.Bool
	stale   atomic.Bool   // the last probe of its leader failed, and no read has succeeded since
	settled atomic.Bool   // a read has succeeded since the start
	leader  atomic.Uint64 // replica id; 0: none is known
	// confirmed is the start of a linearizable read that has succeeded, or nil. The view has every
	// change from before that time, because it never goes back.
	confirmed atomic.Pointer[time.Time]

	committers gather.Committers
	commits    gather.Batcher
}

func (r *vnodeReplica) create() raft.AdaptedMachine {
	return r.Adapt(&vnodeApplier{Machine: metadata.New(r.c.deps.Level), r: r}, r.c.stop, r.c.checkRunning)
}

// rootApplier implements raft.Machine. It makes a new feature level durable before the state is
// published.
type rootApplier struct {
	*root.Machine
	r *rootReplica
}

func (m rootApplier) Apply(cmd []byte) (raft.Result, error) {
	before := m.State()
	res, err := m.Machine.Apply(cmd)
	m.r.saveFeatureLevel(before, m.State())
	if err != nil {
		return raft.Result{}, err
	}
	return raft.Result{Value: uint64(res.Outcome), Data: res.Encode()}, nil
}

func (m rootApplier) Restore(in io.Reader) error {
	before := m.State()
	if err := m.Machine.Restore(in); err != nil {
		return err
	}
	m.r.saveFeatureLevel(before, m.State())
	return nil
}

func (m rootApplier) Capture(override *root.State) func(io.Writer) error {
	if override != nil {
		return override.Snapshot().Write
	}
	return m.Snapshot().Write
}
func (m rootApplier) Publish(st *root.State) { m.r.publish(st) }
func (m rootApplier) NotifyApplied()         {} // Publish wakes the watchers
func (m rootApplier) NotifyAll()             {}

// vnodeApplier implements raft.Machine.
type vnodeApplier struct {
	*metadata.Machine
	r              *vnodeReplica
	topics, groups []storage.TopicUID // watch keys changed since NotifyApplied
	groupTopics    []storage.TopicUID
	segments       []storage.SegmentID
	memberships    bool // those of Kafka groups may have changed
}

func (m *vnodeApplier) Apply(cmd []byte) (raft.Result, error) {
	res, err := m.Machine.Apply(cmd)
	if err != nil {
		return raft.Result{}, err
	}
	switch {
	case res.Outcome != metadata.OutcomeOK || res.Already || res.Unwatched:
	case res.UID.IsZero(): // the result of PutKafkaGroup names nothing, like that of a few rare commands
		m.memberships = m.memberships || len(res.Groups) == 0
	case res.Segment == nil:
		m.topics = append(m.topics, res.UID)
	case res.Next == nil:
		m.segments = append(m.segments, res.Segment.ID)
	default:
		m.segments = append(m.segments, res.Segment.ID, res.Next.ID)
	}
	if !res.Replaced.IsZero() {
		m.topics = append(m.topics, res.Replaced)
	}
	if len(res.Committers) > 0 {
		m.r.committers.Record(res.Committers, time.Now())
	}
	for _, id := range res.ChangedGroups() {
		m.groups, m.groupTopics = append(m.groups, id.Key()), append(m.groupTopics, id.Topic)
	}
	return raft.Result{Value: uint64(res.Outcome), Data: res.Encode()}, nil
}

func (m *vnodeApplier) NotifyApplied() {
	m.r.c.changes.Publish(m.topics, m.segments...)
	m.r.c.groupChanges.Publish(m.groups)
	m.r.c.groupTopicChanges.Publish(m.groupTopics)
	if m.memberships {
		m.r.c.membershipChanges.PublishAll()
	}
	m.topics, m.groups, m.groupTopics, m.segments, m.memberships = nil, nil, nil, nil, false
}

func (m *vnodeApplier) State() *metadata.View { return m.View() }
func (m *vnodeApplier) NotifyAll()            { m.r.c.notifyAllWatchers() }

func (m *vnodeApplier) Publish(v *metadata.View) {
	if old := m.r.view.Swap(v); !slices.Equal(old.Arcs(), v.Arcs()) {
		m.r.c.notifyRerouted()
	}
}

func (m *vnodeApplier) Capture(override *metadata.View) func(io.Writer) error {
	return cmp.Or(override, m.View()).WriteSnapshot
}
