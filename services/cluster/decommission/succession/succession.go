// Package succession decides what a broker does about other brokers with its slot. It is a pure
// state machine: package decommission supplies the observations and applies the decisions.
//
// A predecessor stays an ordinary offline broker while its votes and replicas move, so nothing that
// only it holds can be declared lost, and it can return at any time. It is decommissioned only once
// it holds nothing (INV-Z3).
//
// The successor decides, because it alone knows that it has never run beside the other broker. A
// restart forgets that knowledge, but not the order in which the two registered.
package succession

import (
	"fmt"
	"slices"

	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// Peer is another broker with this broker's slot.
type Peer struct {
	ID    storage.BrokerID
	State root.BrokerState
	// Responds means that it answered a direct probe under its own ID.
	Responds bool
	// Offline means that gossip and probes agree that it has been down for the settling delay.
	Offline bool
	// Succeeded means that this broker succeeds it in the metadata: see root.State.Succeeds.
	Succeeded bool
	// Critical counts its votes, open segments and sealed segments without an object. Replicas
	// counts all its segments.
	Critical, Replicas int
}

// Observation is the input of a step.
type Observation struct {
	Peers []Peer
	// Fresh means that the counts come from linearizable reads of all Raft groups. Otherwise they
	// are unknown.
	Fresh bool
	// Improvable counts the Raft groups and segments that could be more redundant.
	Improvable int
}

// Change sets the state of a broker.
type Change struct {
	ID storage.BrokerID
	To root.BrokerState
}

// Decision is the result of a step.
type Decision struct {
	Changes []Change
	// Waits says why the next broker must not be replaced yet, or is empty.
	Waits string
	// Spared is an offline peer that an operator must decommission, because it has run beside this
	// broker. It is 0 if there is none.
	Spared storage.BrokerID
}

// Machine is the state of one broker process. The zero value is ready to use.
type Machine struct {
	seenRunning    map[storage.BrokerID]bool
	decommissioned map[storage.BrokerID]bool // by this process; the proposal may have failed
	waited, ready  bool
}

// NeedsCounts reports whether the next step depends on the counts of an observation.
func (m *Machine) NeedsCounts(peers []Peer) bool {
	isWaiting := !m.ready && m.waited
	return isWaiting || slices.ContainsFunc(peers, func(p Peer) bool {
		isPredecessor := !p.Responds && !m.seenRunning[p.ID]
		mayDecommission := p.Offline && p.Succeeded
		return isPredecessor && (!m.ready || mayDecommission)
	})
}

// Step returns the next decision. Once Waits is empty, it stays empty: a broker that serves clients
// must not drop out of its load balancer because another one fails.
func (m *Machine) Step(o Observation) (d Decision) {
	if m.seenRunning == nil {
		m.seenRunning, m.decommissioned = map[storage.BrokerID]bool{}, map[storage.BrokerID]bool{}
	}
	for _, p := range o.Peers {
		m.seenRunning[p.ID] = m.seenRunning[p.ID] || p.Responds
		if to, ok := m.planState(p, o.Fresh); ok {
			d.Changes = append(d.Changes, Change{p.ID, to})
		}
		if m.seenRunning[p.ID] && !p.Responds && p.Offline && p.State != root.BrokerDecommissioning {
			d.Spared = p.ID
		}
	}
	if !m.ready {
		d.Waits = m.describeWait(o)
		m.waited, m.ready = m.waited || d.Waits != "", d.Waits == ""
	}
	return d
}

// planState returns the state that a peer should be given.
func (m *Machine) planState(p Peer, fresh bool) (root.BrokerState, bool) {
	if m.seenRunning[p.ID] {
		// The peer has returned, or two brokers were given one slot. Undo a decommission by this
		// process. Once that is undone, a later decommission is an operator's, and stays.
		undo := m.decommissioned[p.ID] && p.State == root.BrokerDecommissioning
		m.decommissioned[p.ID] = undo
		return root.BrokerActive, undo
	}
	isReplaced := p.Offline && p.Succeeded
	// Records that exist only on a decommissioned broker can be declared lost. Linearizable reads
	// must therefore show that the peer holds nothing (INV-Z3).
	holdsNothing := fresh && p.Critical+p.Replicas == 0
	if !isReplaced || !holdsNothing || p.State == root.BrokerDecommissioning {
		return 0, false
	}
	m.decommissioned[p.ID] = true
	return root.BrokerDecommissioning, true
}

// describeWait returns what this broker's readiness waits for, or "".
func (m *Machine) describeWait(o Observation) string {
	if !m.NeedsCounts(o.Peers) {
		return ""
	}
	if !o.Fresh {
		return "not all metadata groups can be read"
	}
	for _, p := range o.Peers {
		if !m.seenRunning[p.ID] && p.Critical > 0 {
			return fmt.Sprintf("offline broker %s still has %d votes and replicas that must move", p.ID, p.Critical)
		}
	}
	if o.Improvable > 0 {
		return fmt.Sprintf("%d Raft groups and segments have not regained their redundancy", o.Improvable)
	}
	return ""
}

// AwaitRedundancy makes readiness wait for redundancy even without a predecessor. That is needed
// after a cluster recovery, which removes the lost brokers before their successors start.
func (m *Machine) AwaitRedundancy() {
	m.waited = true
}
