package raft

import (
	"errors"
	"io"
	"sync"
	"sync/atomic"

	sm "github.com/lni/dragonboat/v4/statemachine"

	"github.com/malachilog/malachi/storage"
)

// Machine is a pure state machine whose states, of type S, are immutable.
type Machine[S any] interface {
	// Apply applies one command. An error means that the machine has stopped before it.
	Apply(cmd []byte) (Result, error)
	State() *S
	Restore(io.Reader) error
	Stopped() error
	// Capture returns a function that writes a snapshot of override, or of the current state if
	// override is nil. That function may run concurrently with Apply.
	Capture(override *S) func(io.Writer) error
	// Publish makes a state visible to cached reads.
	Publish(*S)
	// NotifyApplied wakes the watchers of what has changed since its last call. NotifyAll wakes all
	// of them.
	NotifyApplied()
	NotifyAll()
}

// Result is the result of an applied command.
type Result struct {
	// Value is the code of the outcome.
	Value uint64
	// Data is what Host.Propose returns.
	Data []byte
}

// AdaptedMachine is a Machine in the form that the Raft library runs. Slot.Adapt creates it. It is
// opaque, so that other packages do not depend on the library's types.
type AdaptedMachine struct{ library sm.IConcurrentStateMachine }

// MachineFactory creates the state machine of a group. It is called each time that a local replica
// of the group starts.
type MachineFactory func() AdaptedMachine

// createForLibrary calls the factory. It ignores the group and the replica that the library names,
// because each group has its own factory.
func (create MachineFactory) createForLibrary(_, _ uint64) sm.IConcurrentStateMachine {
	return create().library
}

// Slot is the state that the successive local replicas of one group share.
type Slot[S any] struct {
	// Applied is the index of the last applied entry.
	Applied atomic.Uint64
	// Override, if set, is written to snapshots in place of the machine's state. Only recovery sets
	// it.
	Override atomic.Pointer[S]

	used atomic.Bool
}

// Adapt wraps the machine of a new replica for the Raft library.
//
// If the machine stops at a higher feature level, the adapter calls stop, applies nothing more and
// writes no snapshot, so the entry stays in the log for a version that understands it. Returning
// the error to the library would crash the process. Reads fail once failed returns an error.
//
// A replica that replaces an earlier one starts empty. Its states are not published until a
// linearizable read proves that it has caught up, so cached reads never go back in time.
func (s *Slot[S]) Adapt(m Machine[S], stop func(error), failed func() error) AdaptedMachine {
	return AdaptedMachine{&adapter[S]{
		slot: s, machine: m, stop: stop, failed: failed, state: m.State(), visible: !s.used.Swap(true),
	}}
}

// adapter is called from one goroutine at a time, except for Lookup and SaveSnapshot.
type adapter[S any] struct {
	slot    *Slot[S]
	machine Machine[S]
	stop    func(error)
	failed  func() error

	mu      sync.Mutex // keeps published states in order
	state   *S
	visible bool
}

// Update applies entries, publishes the resulting state, and only then wakes watchers.
func (a *adapter[S]) Update(entries []sm.Entry) ([]sm.Entry, error) {
	applied := a.slot.Applied.Load()
	for i, e := range entries {
		res, err := a.machine.Apply(e.Cmd)
		if err != nil {
			a.stop(err)
			break
		}
		entries[i].Result = sm.Result{Value: res.Value, Data: res.Data}
		applied = e.Index
	}
	a.setState(a.machine.State())
	a.slot.Applied.Store(applied) // after the state, which a recovery reads once this is high enough
	a.machine.NotifyApplied()
	return entries, nil
}

func (a *adapter[S]) setState(state *S) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.state = state
	if a.visible {
		a.machine.Publish(state)
	}
}

// Lookup returns the state for a linearizable read.
func (a *adapter[S]) Lookup(any) (any, error) {
	if err := a.failed(); err != nil {
		return nil, err
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if !a.visible {
		a.visible = true
		a.machine.Publish(a.state)
		a.machine.NotifyAll() // watchers missed the changes made while there was no replica
	}
	return a.state, nil
}

// PrepareSnapshot captures the state in constant time.
func (a *adapter[S]) PrepareSnapshot() (any, error) {
	if a.machine.Stopped() != nil {
		return nil, nil
	}
	return a.machine.Capture(a.slot.Override.Load()), nil
}

// SaveSnapshot writes the state that PrepareSnapshot captured.
func (a *adapter[S]) SaveSnapshot(prepared any, w io.Writer, _ sm.ISnapshotFileCollection, _ <-chan struct{}) error {
	save, ok := prepared.(func(io.Writer) error)
	if !ok {
		return sm.ErrSnapshotAborted
	}
	return save(w)
}

// RecoverFromSnapshot replaces the state. If the snapshot is corrupt, the library terminates the
// process.
func (a *adapter[S]) RecoverFromSnapshot(in io.Reader, _ []sm.SnapshotFile, _ <-chan struct{}) error {
	switch err := a.machine.Restore(in); {
	case errors.Is(err, storage.ErrNewerFormat):
		a.stop(err)
		return nil
	case err != nil:
		return err
	}
	a.setState(a.machine.State())
	a.machine.NotifyAll()
	return nil
}

// Close does nothing, because the state is in memory.
func (a *adapter[S]) Close() error { return nil }
