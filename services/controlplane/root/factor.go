package root

import (
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// A cluster can start with fewer brokers than the usual replication factor needs. Its lower factor
// is then nobody's choice, so it is not a setting of "default", but the value that "default"
// inherits. That value rises once the brokers are there, and never falls.

// withFoundingFactor returns the state with the default policy of a cluster of n initial brokers.
// Below storage.LevelGrowingFactor, the factor is a setting of that policy.
func (s *State) withFoundingFactor(n int) *State {
	next, factor := *s, min(s.rules().foundingFactor, max(1, n))
	if s.Level >= storage.LevelGrowingFactor {
		next.builtInFactor = factor
	}
	return next.withInitialPolicy(factor)
}

// withInitialPolicy returns the state with the default policy as the bootstrap has left it.
func (s *State) withInitialPolicy(factor int) *State {
	initial := NamedPolicy{Name: DefaultPolicy, Policy: Policy{Version: 1}}
	if s.builtInFactor == 0 {
		initial.Settings.ReplicationFactor = &factor
	}
	return s.withPolicies([]NamedPolicy{initial}, 1)
}

// BuiltInFactor returns the factor that "default" inherits, or 0 if the bootstrap has set one.
func (s *State) BuiltInFactor() int { return s.builtInFactor }

// CanRaiseFactor reports whether the inherited factor is below its goal although enough brokers are
// active, ready and running. There is no step in between, because a quorum of two among two brokers
// stops with either of them.
func (s *State) CanRaiseFactor(isRunning func(storage.BrokerID) bool) bool {
	goal, ready := s.rules().foundingFactor, 0
	if s.builtInFactor == 0 || s.builtInFactor >= goal {
		return false
	}
	for _, b := range s.Brokers {
		if b.State == BrokerActive && b.Ready() && isRunning(b.ID) {
			ready++
		}
	}
	return ready >= goal
}

// RaiseFactor raises the inherited factor to its goal. Its proposer must have seen enough brokers
// run at the same time, because the state cannot tell a broker from the one that replaces it. It is
// idempotent.
type RaiseFactor struct{}

func (*RaiseFactor) encodeTo(p *intrav1.RootCommand) {
	p.Body = &intrav1.RootCommand_RaiseFactor{RaiseFactor: &intrav1.RaiseFactor{}}
}

func (*RaiseFactor) apply(s *State) (*State, Result) {
	goal := s.rules().foundingFactor
	if s.builtInFactor == goal {
		return s, Result{Outcome: OutcomeOK, Already: true}
	}
	if !s.CanRaiseFactor(func(storage.BrokerID) bool { return true }) {
		return s, Result{Outcome: OutcomeConflict, Detail: "the replication factor cannot rise"}
	}
	next, all, version := *s, slices.Clone(s.Policies), s.PolicyVersion+1
	next.builtInFactor = goal
	i, _ := s.policyIndex(DefaultPolicy)
	all[i].Version = version
	return next.withPolicies(all, version), Result{Outcome: OutcomeOK}
}

// ignoreOutgrownMinimum lets the quorum replace a min_replicas that a raised factor has left below
// it, so that no policy can keep the factor from rising. No update may create such a minimum.
func (p *NamedPolicy) ignoreOutgrownMinimum(inheritsFactor bool) {
	p.outgrownMinimum = 0
	if inheritsFactor && p.MinReplicas > 0 && p.MinReplicas < p.Quorum() {
		p.outgrownMinimum, p.MinReplicas = p.MinReplicas, 0
	}
}

// isOutgrownMinimumNew reports whether a change, and not a raised factor, would leave p with a
// minimum below its quorum. A policy may inherit one that "default" has already outgrown.
func (s *State) isOutgrownMinimumNew(p NamedPolicy) bool {
	before, _ := s.NamedPolicy(p.Name)
	base, _ := s.NamedPolicy(DefaultPolicy)
	isInherited := p.Settings.MinReplicas == nil && p.outgrownMinimum == base.outgrownMinimum
	return p.outgrownMinimum != 0 && p.outgrownMinimum != before.outgrownMinimum && !isInherited
}
