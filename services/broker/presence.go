package broker

import (
	"context"
	"time"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/services/cluster/membership"
	"github.com/malachilog/malachi/services/cluster/redundancy"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// newPresence creates the failure detector. It must not run before the control plane is open.
func (b *Broker) newPresence() *membership.Presence {
	var read *root.State // the last state copied to the address book
	return membership.NewPresence(membership.PresenceDeps{
		Self: b.self, Logger: b.log, Missed: b.members.Absent, Probe: b.node.ProbeBroker,
		Registered: func() (out []storage.BrokerID) {
			st := b.backEdges.cachedState()
			for _, r := range st.Brokers {
				if r.Boot == 0 {
					continue // admitted, but never started
				}
				out = append(out, r.ID)
				if st != read { // gossip may have no address, or an outdated one
					b.members.Learn(r.ID, r.Boot, r.Addresses["rpc"], r.Addresses["raft"], r.Addresses["gossip"])
				}
			}
			read = st
			return out
		},
	})
}

// gossipStorageState publishes changes of this broker's storage state.
func (b *Broker) gossipStorageState(ctx context.Context) error {
	ticker := time.NewTicker(time.Second)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
		}
		b.raftFull.Store(b.cp.Status().Full)
		b.awaitsUpgrade.Store(b.cp.DescribeFloorWait() != "")
		state := b.storageState().Name
		if state == stateAwaitsUpgrade {
			// Only this state keeps older versions from placing replicas on a live broker, and from
			// counting it as redundancy.
			state = stateFailed
		}
		if state == b.meta.State || (state == stateServing && b.meta.State == "") {
			continue
		}
		b.meta.State = state
		if err := b.members.Update(b.meta); err != nil {
			b.log.WarnContext(ctx, "failed to gossip the storage state", "state", state, "error", err)
		}
	}
}

// offlineFor returns how long a broker has been offline, or 0. All liveness decisions use it.
func (b *Broker) offlineFor(id storage.BrokerID) time.Duration { return b.presence.Absent(id) }

// describeGossipGap returns advice if a broker responds to RPCs but is missing from gossip, and
// otherwise "".
func (b *Broker) describeGossipGap(id storage.BrokerID) string {
	if id == b.self || b.members.Absent(id) == 0 || b.offlineFor(id) > 0 {
		return ""
	}
	return "gossip (the broker responds to RPCs): check gossip_keys and the gossip ports on both sides"
}

// gossipFault returns why gossip sees no other broker, or "". That alone does not make the broker
// unready: it still works over RPC, and a mistyped key must not take the cluster out of service.
func (b *Broker) gossipFault() string {
	if at := b.members.KeyMismatch(); at != "" {
		return describeKeyMismatch(at)
	}
	return ""
}

// newHistory creates the source of the brokers' health for all planners. It must not be used before
// the control plane is open.
func (b *Broker) newHistory() *redundancy.History {
	return redundancy.NewHistory(b.cfg.ReplaceAfter, redundancy.HistoryDeps{
		Brokers: b.listPlacementBrokers, Absent: b.offlineFor, Now: time.Now,
		State: b.backEdges.cachedState,
	})
}

func (b *Broker) surveyor() redundancy.Surveyor {
	return redundancy.Surveyor{ControlPlane: b.cp, Brokers: b.listBrokersWithSpace}
}

// listPlacementBrokers returns the registered brokers with their current health.
func (b *Broker) listPlacementBrokers() []placement.Broker {
	skewed := b.members.Skewed(maxSkew)
	var out []placement.Broker
	for _, r := range b.backEdges.cachedState().Brokers {
		if r.Boot == 0 {
			continue // admitted, but never started
		}
		state := b.members.State(r.ID)
		out = append(out, placement.Broker{
			ID:         r.ID,
			Attributes: r.Attributes,
			Absent:     b.offlineFor(r.ID) > 0,
			Draining:   r.State != root.BrokerActive,
			Skewed:     skewed[r.ID],
			Failed:     state == stateFailed || (r.ID == b.self && b.store.Failed() != nil),
			Full:       state == stateFull || (r.ID == b.self && b.isAnyDiskFull()),
			Degraded:   b.isDegraded(r.ID),
		})
	}
	return out
}
