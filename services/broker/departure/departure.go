// Package departure decides when a broker that was asked to stop may do so without blocking writes
// (INV-Z6). It is a pure state machine, and nothing in it survives a restart.
//
// The broker works in rounds: it publishes its phase, then asks its peers for theirs, and then
// calls Step. It stops only after a round in which it was Leaving, and counts every Leaving peer as
// gone. Of two brokers, the one that published later therefore sees the other. If they see each
// other, the higher ID yields. This is Lamport's one-bit algorithm for mutual exclusion.
package departure

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/storage"
)

const (
	// futileAfter is how long waiting must seem useless before it ends. An election or a lost
	// response must not end it.
	futileAfter = 10 * time.Second
	// catchUpLimit bounds the wait for lagging followers, because a slow one may never catch up.
	catchUpLimit = time.Minute
)

// Phase is what a broker tells its peers. The values are those of intrav1.StopPhase.
type Phase int32

// The phases.
const (
	Staying Phase = iota // it was not asked to stop
	Waiting              // it serves, and will be Leaving for a round before it stops
	Leaving              // it can stop at any moment
)

// Peer is another registered broker, as seen in one round.
type Peer struct {
	ID storage.BrokerID
	// Name identifies it to operators.
	Name string
	// Offline is the verdict of the failure detector, which is slower and surer than Responds.
	Offline  bool
	Responds bool
	// Ready and Phase are its response.
	Ready bool
	Phase Phase
}

// Observation is the input of a step.
type Observation struct {
	// Elapsed is the time since the broker was asked to stop.
	Elapsed time.Duration
	// Held is why the broker must keep serving in any case, or "". The other fields are then unset.
	Held string
	// Ready means that this broker serves writes, which needs a metadata quorum.
	Ready bool
	Peers []Peer
	// Lagging means that a follower of an open segment is behind.
	Lagging bool
	// AwaitsRepair means that writes need this broker until others have gained votes or replicas.
	// All peers can be ready meanwhile, after a recovery or when a cluster grows.
	AwaitsRepair bool
	// IsNeeded reports whether the cluster needs this broker while the given peers are offline.
	IsNeeded func(offline []storage.BrokerID) bool
}

// Decision is the result of a step.
type Decision struct {
	// Phase must be published before the next round, or before the stop.
	Phase Phase
	Stop  bool
	// Reason says why the broker waits, or why it stops although it may be needed.
	Reason string
}

// Machine is the state of one broker. Publish Leaving before its first round.
type Machine struct {
	Self storage.BrokerID

	yielded bool // the published phase is Waiting
	// The last times at which waiting seemed useful, and at which this broker was needed.
	usefulAt, neededAt time.Duration
}

// Step decides from the observations of one round.
func (m *Machine) Step(o Observation) Decision {
	d := m.decide(o)
	m.yielded = d.Phase == Waiting
	return d
}

func (m *Machine) decide(o Observation) Decision {
	if o.Held != "" {
		m.usefulAt = o.Elapsed
		return Decision{Phase: Waiting, Reason: o.Held}
	}
	if len(o.Peers) < 2 { // such a cluster never tolerates a stop
		return Decision{Phase: Leaving, Stop: true}
	}
	if why := m.checkFutility(o); why != "" {
		return Decision{Phase: Leaving, Stop: true, Reason: why}
	}
	if why := describeNeed(o, func(p Peer) bool { return p.Phase == Leaving && p.ID < m.Self }); why != "" {
		m.neededAt = o.Elapsed
		return Decision{Phase: Waiting, Reason: why}
	}
	// A higher ID will yield, unless it asked before this broker was Leaving. Then it stops.
	if why := describeNeed(o, func(p Peer) bool { return p.Phase == Leaving }); why != "" {
		return Decision{Phase: Leaving, Reason: why}
	}
	if o.AwaitsRepair {
		m.neededAt = o.Elapsed
		return Decision{Phase: Waiting, Reason: "other brokers have yet to gain votes or replicas"}
	}
	if o.Lagging && o.Elapsed-m.neededAt < catchUpLimit {
		return Decision{Phase: Waiting, Reason: "followers are catching up"}
	}
	// A peer that saw Waiting relies on this broker, and only another round would show that peer.
	return Decision{Phase: Leaving, Stop: !m.yielded}
}

// checkFutility returns why waiting protects no writes, or "".
func (m *Machine) checkFutility(o Observation) string {
	someStay := slices.ContainsFunc(o.Peers, func(p Peer) bool { return p.Responds && p.Phase == Staying })
	someUnknown := slices.ContainsFunc(o.Peers, func(p Peer) bool { return !p.Responds && !p.Offline })
	if someStay && o.Ready {
		m.usefulAt = o.Elapsed
	}
	isLasting := o.Elapsed-m.usefulAt >= futileAfter
	switch {
	case !someStay && (isLasting || !someUnknown):
		return "all other brokers are stopping or down"
	case isLasting:
		return "this broker serves no writes"
	}
	return ""
}

// describeNeed names the peers that are unready or leave, if the cluster needs this broker without
// them. Otherwise it returns "".
func describeNeed(o Observation, leaves func(Peer) bool) string {
	var offline []storage.BrokerID
	var reasons []string
	for _, p := range o.Peers {
		var state string
		switch {
		case !p.Responds:
			state = "is down or starting"
		case leaves(p):
			state = "is stopping"
		case !p.Ready:
			state = "is not ready"
		default:
			continue
		}
		offline = append(offline, p.ID)
		reasons = append(reasons, fmt.Sprintf("broker %s %s", p.Name, state))
	}
	if len(offline) == 0 || !o.IsNeeded(offline) {
		return ""
	}
	return strings.Join(reasons, "; ")
}
