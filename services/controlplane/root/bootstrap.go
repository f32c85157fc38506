package root

import (
	"math"
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// Found bootstraps the cluster with an ID, a feature level, and Vnodes equal arcs on Broker. A
// retry with the same nonce is a no-op; any other returns OutcomeAlreadyBootstrapped.
type Found struct {
	Cluster storage.ClusterID
	Vnodes  int
	Broker  storage.BrokerID
	Level   storage.Level
	Nonce   metadata.Nonce
	// Brokers is the number of initial brokers; 0 means one. It sets the default replication
	// factor, up to 3.
	Brokers int
	// AccessSecret, if set, makes the cluster enforce access control from its first request.
	AccessSecret access.Secret
}

func (c *Found) requiredLevel() storage.Level {
	if c.AccessSecret != (access.Secret{}) {
		return storage.LevelAccessControl
	}
	return storage.FirstLevel
}

func (c *Found) levelAfter(s *State) storage.Level {
	if s.Bootstrapped() {
		return 0
	}
	return c.Level
}

func (c *Found) encodeTo(p *intrav1.RootCommand) {
	p.Body = &intrav1.RootCommand_Found{Found: &intrav1.Found{
		ClusterId:    c.Cluster[:],
		Vnodes:       uint32(c.Vnodes),
		Broker:       uint64(c.Broker),
		ClusterLevel: uint32(c.Level),
		Nonce:        c.Nonce[:],
		Brokers:      uint32(c.Brokers),
		AccessSecret: c.AccessSecret.Bytes(),
	}}
}

func (d *decoder) decodeFound(p *intrav1.Found) *Found {
	return &Found{
		Cluster:      storage.ClusterID(d.id(p.ClusterId)),
		Vnodes:       int(p.Vnodes),
		Broker:       storage.BrokerID(p.Broker),
		Level:        storage.Level(p.ClusterLevel),
		Nonce:        metadata.Nonce(d.id(p.Nonce)),
		Brokers:      int(p.Brokers),
		AccessSecret: d.secret(p.AccessSecret),
	}
}

func (c *Found) apply(s *State) (*State, Result) {
	if s.Bootstrapped() {
		if s.BootstrapNonce == c.Nonce && s.Cluster == c.Cluster {
			return s, Result{Outcome: OutcomeOK, Already: true}
		}
		return s, Result{Outcome: OutcomeAlreadyBootstrapped, Detail: "the cluster is already bootstrapped"}
	}
	// The cluster has no feature level yet, so the limits are those of the level that it asks for.
	limits := rulesOf(c.Level)
	hasIdentity := !c.Cluster.IsZero() && !c.Nonce.IsZero() && c.Broker != 0
	hasValidCounts := c.Vnodes >= 1 && c.Vnodes <= limits.maxVnodes && c.Brokers >= 0 && c.Brokers <= limits.maxBrokers
	if !hasIdentity || !hasValidCounts || c.Level < 1 {
		return s, Result{Outcome: OutcomeInvalid, Detail: "malformed bootstrap command"}
	}
	empty := *s
	empty.Level = c.Level
	if c.Level >= storage.LevelDemand {
		empty.bootstrapLevel = c.Level
	}
	next := empty.withFoundingFactor(c.Brokers)
	next.Cluster, next.BootstrapNonce = c.Cluster, c.Nonce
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

// ConfirmVnode records that the vnode's group has applied its first command.
type ConfirmVnode struct{ Vnode uint32 }

func (c *ConfirmVnode) encodeTo(p *intrav1.RootCommand) {
	p.Body = &intrav1.RootCommand_ConfirmVnode{ConfirmVnode: &intrav1.ConfirmVnode{Vnode: c.Vnode}}
}

func (d *decoder) decodeConfirmVnode(p *intrav1.ConfirmVnode) *ConfirmVnode {
	return &ConfirmVnode{Vnode: p.Vnode}
}

func (c *ConfirmVnode) apply(s *State) (*State, Result) {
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
