package controlplane

import (
	"errors"
	"io"
	"sync"
	"sync/atomic"

	sm "github.com/lni/dragonboat/v4/statemachine"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// The two adapters below put a pure machine under the library. When the machine stops (a higher level), they apply nothing any
// more and write no snapshot, so that the entry it stopped at stays in the log for a process that understands it, and tell the
// control plane, whose Run ends the process in an orderly way. An error returned to the library would end it at once.

// life is one run of a replica's machine, from its start to the end of the replica. A replica that was taken out of its group begins another one
// under its next number, from nothing: until that has caught up, everybody reads on what the one before it has shown.
type life[S any] struct {
	show func(*S)
	// again, if not nil, is called when a later life shows its first state.
	again func()

	mu    sync.Mutex // one view after the other, the newest last
	state *S
	shown bool
}

// set is called for each new state.
func (l *life[S]) set(state *S) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.state = state; l.shown {
		l.show(state)
	}
}

// current is the state for a linearizable read: whoever gets this far has everything that was committed before he asked.
func (l *life[S]) current() *S {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.shown {
		l.shown = true
		l.show(l.state)
		if l.again != nil {
			l.again()
		}
	}
	return l.state
}

// rootReplica is root's machine. The library calls it from one goroutine at a time, except Lookup and SaveSnapshot.
type rootReplica struct {
	c       *ControlPlane
	state   atomic.Pointer[root.State]
	rebuilt atomic.Pointer[root.State] // a recovery exports it in place of the machine's state
	lives   atomic.Uint32
	started atomic.Bool
	applied atomic.Uint64
	leader  atomic.Uint64 // replica id; 0: none is known
	since   atomic.Int64  // when leader changed last, in Unix nanoseconds
}

func (r *rootReplica) create(uint64, uint64) sm.IConcurrentStateMachine {
	m := root.New(r.c.deps.Level)
	return rootSM{r, m, &life[root.State]{show: r.publish, state: m.State(), shown: r.lives.Add(1) == 1}}
}

// publish makes a state the one that everybody reads.
func (r *rootReplica) publish(st *root.State) {
	old := r.state.Swap(st)
	if old == st {
		return
	}
	if old == nil || old.Ring.Version != st.Ring.Version {
		r.c.routes.Store(r.c.newRouting(st))
	}
	r.c.roots.Fire()
}

// noteLevel records the cluster's level in the folder, so that a build that does not know it refuses the folder.
func (r *rootReplica) noteLevel(before, st *root.State) {
	if st.Level > 0 && st.Level != before.Level {
		if err := errors.Join(r.c.deps.Raised(st.Level), raft.WriteLevel(r.c.cfg.Dir, st.Level)); err != nil {
			r.c.log.Warn("the level could not be recorded", "err", err)
		}
	}
}

type rootSM struct {
	r       *rootReplica
	machine *root.Machine
	life    *life[root.State]
}

// Update applies entries.
func (s rootSM) Update(entries []sm.Entry) ([]sm.Entry, error) {
	before := s.machine.State()
	for i, e := range entries {
		res, err := s.machine.Apply(e.Cmd)
		if err != nil {
			s.r.c.stop(err)
			break
		}
		entries[i].Result = sm.Result{Value: uint64(res.Outcome), Data: res.Encode()}
		s.r.applied.Store(e.Index)
	}
	s.r.noteLevel(before, s.machine.State())
	s.life.set(s.machine.State())
	return entries, nil
}

// Lookup returns the state.
func (s rootSM) Lookup(any) (any, error) {
	if err := s.r.c.failed(); err != nil {
		return nil, err
	}
	return s.life.current(), nil
}

// PrepareSnapshot is O(1).
func (s rootSM) PrepareSnapshot() (any, error) {
	if s.machine.Stopped() != nil {
		return nil, nil
	}
	if st := s.r.rebuilt.Load(); st != nil {
		return st.Snapshot(), nil
	}
	return s.machine.Snapshot(), nil
}

// SaveSnapshot writes what PrepareSnapshot took.
func (s rootSM) SaveSnapshot(prepared any, w io.Writer, _ sm.ISnapshotFileCollection, _ <-chan struct{}) error {
	snap, ok := prepared.(*root.Snapshot)
	if !ok {
		return sm.ErrSnapshotAborted
	}
	return snap.Write(w)
}

// RecoverFromSnapshot replaces the state.
func (s rootSM) RecoverFromSnapshot(in io.Reader, _ []sm.SnapshotFile, _ <-chan struct{}) error {
	before := s.machine.State()
	if err := s.machine.Restore(in); err != nil {
		return stopOrFail(s.r.c, err)
	}
	s.r.noteLevel(before, s.machine.State())
	s.life.set(s.machine.State())
	return nil
}

// Close does nothing: the state is memory.
func (s rootSM) Close() error { return nil }

// stopOrFail turns a higher level into an orderly stop. Anything else is a broken snapshot, on which the library ends the process.
func stopOrFail(c *ControlPlane, err error) error {
	if errors.Is(err, storage.ErrNewerFormat) {
		c.stop(err)
		return nil
	}
	return err
}

// vnodeReplica is the machine of one vnode. Every broker has one of each.
type vnodeReplica struct {
	c     *ControlPlane
	vnode uint32
	shard uint64

	view    atomic.Pointer[metadata.View]
	rebuilt atomic.Pointer[metadata.View] // a recovery exports it in place of the machine's state
	lives   atomic.Uint32
	started atomic.Bool
	stale   atomic.Bool // the last probe of its leader failed, and no read has succeeded since
	settled atomic.Bool // it has answered once since the start
	applied atomic.Uint64
	leader  atomic.Uint64 // replica id; 0: none is known
}

func (r *vnodeReplica) create(uint64, uint64) sm.IConcurrentStateMachine {
	m := metadata.New(r.c.deps.Level)
	// What changed while this broker had no replica, nobody has told it.
	return vnodeSM{r, m, &life[metadata.View]{show: r.view.Store, again: r.c.published, state: m.View(), shown: r.lives.Add(1) == 1}}
}

type vnodeSM struct {
	r       *vnodeReplica
	machine *metadata.Machine
	life    *life[metadata.View]
}

// Update applies entries, publishes the state after them, then wakes whoever waits for what changed.
func (s vnodeSM) Update(entries []sm.Entry) ([]sm.Entry, error) {
	var changed, groups []storage.TopicUID
	for i, e := range entries {
		res, err := s.machine.Apply(e.Cmd)
		if err != nil {
			s.r.c.stop(err)
			break
		}
		entries[i].Result = sm.Result{Value: uint64(res.Outcome), Data: res.Encode()}
		s.r.applied.Store(e.Index)
		if res.Outcome == metadata.OutcomeOK && !res.Already && !res.UID.IsZero() {
			changed = append(changed, res.UID)
		}
		for _, g := range res.Groups {
			if g.Outcome == metadata.OutcomeOK {
				groups = append(groups, g.Changed.Key())
			}
		}
	}
	s.life.set(s.machine.View())
	s.r.c.changes.Publish(changed)
	s.r.c.groupChanges.Publish(groups)
	return entries, nil
}

// Lookup returns the view.
func (s vnodeSM) Lookup(any) (any, error) {
	if err := s.r.c.failed(); err != nil {
		return nil, err
	}
	return s.life.current(), nil
}

// PrepareSnapshot is O(1).
func (s vnodeSM) PrepareSnapshot() (any, error) {
	if s.machine.Stopped() != nil {
		return nil, nil
	}
	if v := s.r.rebuilt.Load(); v != nil {
		return v, nil
	}
	return s.machine.View(), nil
}

// SaveSnapshot writes what PrepareSnapshot took.
func (s vnodeSM) SaveSnapshot(prepared any, w io.Writer, _ sm.ISnapshotFileCollection, _ <-chan struct{}) error {
	view, ok := prepared.(*metadata.View)
	if !ok {
		return sm.ErrSnapshotAborted
	}
	return view.WriteSnapshot(w)
}

// RecoverFromSnapshot replaces the state.
func (s vnodeSM) RecoverFromSnapshot(in io.Reader, _ []sm.SnapshotFile, _ <-chan struct{}) error {
	if err := s.machine.Restore(in); err != nil {
		return stopOrFail(s.r.c, err)
	}
	s.life.set(s.machine.View())
	s.r.c.published()
	return nil
}

// Close does nothing: the state is memory.
func (s vnodeSM) Close() error { return nil }
