package root

import (
	"fmt"
	"math"
	"slices"

	"github.com/malachilog/malachi/services/access"
	"github.com/malachilog/malachi/services/controlplane/metadata"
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
	if err == nil {
		if to := m.st.levelAfter(cmd); to > understood {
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
	if c, ok := cmd.(*Found); ok {
		return s.bootstrap(c)
	}
	if !s.Bootstrapped() {
		return s, Result{Outcome: OutcomeNotBootstrapped, Detail: "there is no cluster yet"}
	}
	switch c := cmd.(type) {
	case *ConfirmVnode:
		return s.confirmVnode(c)
	case splitCommand:
		return c.applyTo(s)
	case *RegisterBroker:
		return s.registerBroker(c)
	case *RefreshBroker:
		return s.refreshBroker(c)
	case *SetLevel:
		return s.setLevel(c)
	case *AdmitBroker:
		return s.admitBroker(c)
	case *SetBrokerState:
		return s.setBrokerState(c)
	case *RemoveBroker:
		return s.removeBroker(c)
	case *GiveUpBrokers:
		return s.declareLost(c)
	case *BrokerReady:
		return s.brokerReady(c)
	case *RetireReplicas:
		return s.retireReplicas(c)
	case *UpdatePolicy:
		return s.updatePolicy(c)
	case *DeletePolicy:
		return s.deletePolicy(c)
	case *PauseTiering:
		return s.pauseTiering(c)
	case *ClaimBucket:
		return s.claimBucket(c)
	case *MoveBucket:
		return s.moveBucket(c)
	case *ChangeAccess:
		return s.changeAccess(c)
	}
	panic(fmt.Sprintf("root: no application of %T", cmd))
}

func (s *State) bootstrap(c *Found) (*State, Result) {
	if s.Bootstrapped() {
		if s.FoundNonce == c.Nonce && s.Cluster == c.Cluster {
			return s, Result{Outcome: OutcomeOK, Already: true}
		}
		return s, Result{Outcome: OutcomeAlreadyBootstrapped, Detail: "the cluster is already bootstrapped"}
	}
	if r := rulesOf(c.Level); c.Cluster.IsZero() || c.Nonce.IsZero() || c.Broker == 0 || c.Vnodes < 1 ||
		c.Vnodes > r.maxVnodes || c.Level < 1 ||
		c.Brokers < 0 || c.Brokers > r.maxBrokers {
		return s, Result{Outcome: OutcomeInvalid, Detail: "malformed bootstrap command"}
	}
	empty := *s
	empty.Level = c.Level
	next := empty.withInitialPolicy(c.Brokers)
	next.Cluster, next.FoundNonce = c.Cluster, c.Nonce
	if c.AccessSecret != (access.Secret{}) {
		next.Access = access.Enforcing(c.AccessSecret)
	}
	next.Ring = Ring{Version: 1, Vnodes: make([]Vnode, c.Vnodes)}
	for i, arc := range EqualArcs(c.Vnodes) {
		next.Ring.Vnodes[i] = Vnode{ID: uint32(i), Arcs: []metadata.Arc{arc}, Members: []storage.BrokerID{c.Broker}}
	}
	return next, Result{Outcome: OutcomeOK}
}

// EqualArcs cuts the hash ring into n arcs of equal length (to within one), in order.
func EqualArcs(n int) []metadata.Arc {
	step := math.MaxUint64/uint64(n) + 1 // for n = 1 this wraps to 0, and the only arc ends at the maximum anyway
	arcs := make([]metadata.Arc, n)
	for i := range arcs {
		arcs[i] = metadata.Arc{First: uint64(i) * step, Last: uint64(i+1)*step - 1}
	}
	arcs[n-1].Last = math.MaxUint64
	return arcs
}

func (s *State) confirmVnode(c *ConfirmVnode) (*State, Result) {
	i := slices.IndexFunc(s.Ring.Vnodes, func(v Vnode) bool { return v.ID == c.Vnode })
	switch {
	case i < 0:
		return s, Result{Outcome: OutcomeInvalid, Detail: "no such vnode"}
	case s.Ring.Vnodes[i].Confirmed:
		return s, Result{Outcome: OutcomeOK, Already: true}
	}
	next := *s
	next.Ring.Vnodes = slices.Clone(s.Ring.Vnodes)
	next.Ring.Vnodes[i].Confirmed = true
	if s.Ring.Vnodes[i].Split != nil {
		next.Ring.Version++
	}
	return &next, Result{Outcome: OutcomeOK}
}

func (s *State) pauseTiering(c *PauseTiering) (*State, Result) {
	switch {
	case c.ExpectVersion > s.TieringVersion:
		return s, Result{Outcome: OutcomeInvalid, Detail: "that version does not exist yet"}
	case s.TieringPaused == c.Paused:
		return s, Result{Outcome: OutcomeOK, Already: true}
	case s.TieringVersion != c.ExpectVersion:
		return s, Result{Outcome: OutcomeConflict, Detail: "it was modified concurrently"}
	}
	next := *s
	next.TieringPaused, next.TieringVersion = c.Paused, s.TieringVersion+1
	return &next, Result{Outcome: OutcomeOK}
}

// levelAfter returns the feature level after cmd, or 0 if cmd does not change it.
func (s *State) levelAfter(cmd Command) storage.Level {
	switch c := cmd.(type) {
	case *Found:
		if !s.Bootstrapped() {
			return c.Level
		}
	case *SetLevel:
		if s.raisesLevel(c) {
			return c.To
		}
	}
	return 0
}

// raisesLevel reports whether c would raise the level of the cluster.
func (s *State) raisesLevel(c *SetLevel) bool {
	if !s.Bootstrapped() || s.Level != c.Expect || c.To <= c.Expect {
		return false
	}
	for _, b := range s.Brokers {
		if b.AdvertisedLevel < c.To {
			return false
		}
	}
	return true
}

func (s *State) setLevel(c *SetLevel) (*State, Result) {
	switch {
	case s.Level == c.To:
		return s, Result{Outcome: OutcomeOK, Already: true}
	case s.Level != c.Expect:
		return s, Result{Outcome: OutcomeConflict, Detail: fmt.Sprintf("the cluster is at level %d", s.Level)}
	case c.To < c.Expect:
		return s, Result{Outcome: OutcomeInvalid, Detail: "the feature level cannot be lowered"}
	case !s.raisesLevel(c):
		return s, Result{
			Outcome: OutcomeConflict, Detail: fmt.Sprintf("not every registered broker has advertised level %d", c.To),
		}
	}
	raised := *s
	raised.Level = c.To
	// The version names the cluster's manifest, which has the level.
	next := raised.withPolicies(slices.Clone(s.Policies), s.PolicyVersion+1)
	if o, detail := s.validateChangedPolicies(next, ""); o != OutcomeOK {
		return s, Result{Outcome: OutcomeConflict, Detail: fmt.Sprintf("at level %d %s", c.To, detail)}
	}
	return next, Result{Outcome: OutcomeOK}
}
