package drill

import (
	"context"
	"fmt"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// replaceBroker starts a stopped broker with a blank disk, and waits only for /readyz.
func (x *chaos) replaceBroker(b *node) {
	old := b.ID
	b.wipe()
	x.launchElsewhere(b, x.c.nodes[b.Number%len(x.c.nodes)])
	b.Await()
	if b.ID == old {
		x.t.Fatalf("%v: node %d is still broker %s", errNoFault, b.Number, old)
	}
}

// replaceBrokers is the upgrade of a node pool with local disks. Every other broker gets no time to
// shut down. The idle topic is written only at the end, because a write can heal a range.
func (x *chaos) replaceBrokers(at target) func() {
	stopWatching := x.watchProgress("while the brokers are replaced", at.waited)
	defer stopWatching()
	for i := range x.c.nodes {
		b := x.c.nodes[(at.victim.Number+i)%len(x.c.nodes)]
		if i%2 == 0 {
			b.Stop()
		} else {
			b.Kill()
		}
		x.replaceBroker(b)
	}
	return func() { x.awaitAllRanges("after the last replacement", at.waited) }
}

// replaceWithoutSlots replaces two brokers whose successors do not know them. The cluster must
// regain its redundancy while the old IDs are still registered. Only then does an operator remove
// those, and add the setting.
func (x *chaos) replaceWithoutSlots(at target) func() {
	replaced := []*node{at.victim, at.peer}
	slots := []string{at.victim.Slot, at.peer.Slot}
	stopWatching := x.watchProgress("while two brokers are replaced", at.waited)
	defer stopWatching()
	for _, b := range replaced {
		x.abandoned = append(x.abandoned, b.ID)
		b.Kill()
		b.Slot = ""
		x.replaceBroker(b)
		x.awaitSettled(fmt.Sprintf("after node %d was replaced", b.Number), at.outcome)
	}
	return func() {
		x.awaitAllRanges("after two replacements", at.waited)
		for _, id := range x.abandoned {
			if !slices.ContainsFunc(x.readStatus(at.witness).GetBrokers(), func(b *v1.Broker) bool {
				return b.GetId() == id && b.GetAdministrativeState() == "active"
			}) {
				x.t.Errorf("broker %s was decommissioned, although no broker took over its slot", id)
			}
			x.administer("decommission "+id, func(ctx context.Context, api adminAPI) error {
				_, err := api.SetBrokerState(ctx, &v1.SetBrokerStateRequest{Broker: id, State: "decommissioning"})
				return err
			})
		}
		x.abandoned = nil
		for i, b := range replaced {
			x.awaitSettled("after the decommissioning", at.outcome)
			b.Stop()
			b.Slot = slots[i]
			x.launchElsewhere(b, at.witness)
		}
	}
}
