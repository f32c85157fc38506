package root

import (
	"fmt"

	"github.com/malachilog/malachi/storage"
)

// Machine is the state machine of the root group. It is not safe for concurrent use, but its States
// are.
type Machine struct {
	understood storage.Level
	st         *State
	applied    storage.Level // highest feature level of any applied command
	stopped    error
}

// New returns an empty machine that supports feature levels up to the given one.
func New(understood storage.Level) *Machine {
	return &Machine{understood: understood, st: &State{}, applied: storage.FirstLevel}
}

// State returns the current state.
func (m *Machine) State() *State { return m.st }

// Stopped returns why the machine has stopped, or nil.
func (m *Machine) Stopped() error { return m.stopped }

// Apply applies one log entry. Rejections are reported in the Result. An error means that the
// machine has stopped before this entry and must not be snapshotted. It is storage.ErrCorrupt, or
// storage.ErrNewerFormat if the entry requires or sets an unsupported feature level.
func (m *Machine) Apply(entry []byte) (Result, error) {
	if m.stopped != nil {
		return Result{}, m.stopped
	}
	understood := m.understood
	cmd, level, err := decode(entry, understood)
	if c, ok := cmd.(levelCommand); ok {
		if to := c.levelAfter(m.st); to > understood {
			err = fmt.Errorf("the cluster is moving to feature level %d, but this version supports %d: %w",
				to, understood, storage.ErrNewerFormat)
		}
	}
	if err != nil {
		m.stopped = err
		return Result{}, err
	}
	if cmd == nil {
		return Result{Outcome: OutcomeInvalid, Detail: "malformed command"}, nil
	}
	next, res := m.st.apply(cmd)
	if next != m.st {
		m.st, m.applied = next, max(m.applied, level)
	}
	return res, nil
}

// apply returns the state after cmd; the same state if nothing changed.
func (s *State) apply(cmd Command) (*State, Result) {
	if _, isBootstrap := cmd.(*Found); !isBootstrap && !s.Bootstrapped() {
		return s, Result{Outcome: OutcomeNotBootstrapped, Detail: "there is no cluster yet"}
	}
	return cmd.apply(s)
}

// DryRun returns the state and result that a command would produce, without applying it.
func (s *State) DryRun(c Command) (*State, Result) { return s.apply(c) }
