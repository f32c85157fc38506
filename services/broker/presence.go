package broker

import (
	"time"

	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/membership"
	"github.com/malachilog/malachi/services/placement"
	"github.com/malachilog/malachi/storage"
)

// newPresence makes what knows who is there. It asks nobody before it runs, which it can once the cluster's record is open.
func (b *Broker) newPresence() *membership.Presence {
	var read *root.State // whose addresses are in the address book
	return membership.NewPresence(membership.PresenceDeps{
		Self: b.self, Logger: b.log, Missed: b.members.Absent, Probe: b.node.ProbeBroker,
		Registered: func() (out []storage.BrokerID) {
			st := b.cp.CachedState()
			for _, r := range st.Brokers {
				if r.Boot == 0 {
					continue // admitted, and not there yet
				}
				out = append(out, r.ID)
				if st != read { // gossip may never have told of it, or only of where it was before
					b.members.Learn(r.ID, r.Boot, r.Addresses["rpc"], r.Addresses["raft"], r.Addresses["gossip"])
				}
			}
			read = st
			return out
		},
	})
}

// gossipStorageState tells the others by gossip when the storage here fails, fills up, or is well again.
func (b *Broker) gossipStorageState() error {
	look := time.NewTicker(time.Second)
	defer look.Stop()
	for {
		select {
		case <-b.backgroundCtx.Done():
			return nil
		case <-look.C:
		}
		b.raftFull.Store(b.cp.Status().Full)
		state := b.storageState().Name
		if state == b.meta.State || state == stateServing && b.meta.State == "" {
			continue
		}
		b.meta.State = state
		if err := b.members.Update(b.meta); err != nil {
			b.log.Warn("the state of this broker is not told to others", "state", state, "error", err)
		}
	}
}

// offlineFor is for how long a broker has given no sign of life; 0 while it is there. Everything that decides by it asks here.
func (b *Broker) offlineFor(id storage.BrokerID) time.Duration { return b.presence.Absent(id) }

// describeGossipGap says what is wrong with the gossip of this broker with another that is there; empty if nothing is.
func (b *Broker) describeGossipGap(id storage.BrokerID) string {
	if id == b.self || b.members.Absent(id) == 0 || b.offlineFor(id) > 0 {
		return ""
	}
	return "gossip with it, which answers calls: look at the gossip_keys and gossip ports of both sides"
}

// gossipFault says why no other broker is seen by gossip, for people; empty if one is. It does not make a broker unready by itself: one that reaches
// the others by calls serves as well as any, and if all were taken out of service for a key that one operator mistyped, the cluster would be down for advice.
func (b *Broker) gossipFault() string {
	if at := b.members.KeyMismatch(); at != "" {
		return describeKeyMismatch(at)
	}
	return ""
}

// listPlacementBrokers are the brokers as placement sees them.
func (b *Broker) listPlacementBrokers() []placement.Broker {
	skewed, told := b.members.Skewed(maxSkew), map[storage.BrokerID]string{}
	for _, m := range b.members.Members() {
		told[m.ID] = m.State
	}
	var out []placement.Broker
	for _, r := range b.cp.CachedState().Brokers {
		if r.Boot == 0 {
			continue // admitted, and not there yet
		}
		out = append(out, placement.Broker{
			ID: r.ID, Attributes: r.Attributes, Absent: b.offlineFor(r.ID) > 0, Draining: r.State != root.BrokerActive, Skewed: skewed[r.ID],
			Failed:   told[r.ID] == stateFailed || r.ID == b.self && b.store.Failed() != nil,
			Full:     told[r.ID] == stateFull || r.ID == b.self && b.isAnyDiskFull(),
			Degraded: b.health.Reason(r.ID) != "",
		})
	}
	return out
}
