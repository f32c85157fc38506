package controlplane

import (
	"context"

	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/storage"
)

// raiseFactor lets the default replication factor follow a cluster that has grown. It runs on the
// leader of the root group. The step cannot be undone, and gossip can still show a broker whose
// replacement is already ready, so the members are probed first.
func (rc *Reconciler) raiseFactor(ctx context.Context, members voters.Members) {
	st := rc.core.CachedState()
	if !st.CanRaiseFactor(rc.isAlive) {
		return
	}
	running := map[storage.BrokerID]bool{rc.core.id.Broker: true}
	for replica := range rc.probeMembers(ctx, raft.RootShard, members, st) {
		running[replica.Broker] = true
	}
	if !st.CanRaiseFactor(func(b storage.BrokerID) bool { return running[b] }) {
		return
	}
	if err := rc.core.applyRoot(ctx, &root.RaiseFactor{}); err != nil { // the loop tries again
		rc.core.log.DebugContext(ctx, "failed to raise the built-in replication factor", "err", err)
		return
	}
	rc.core.log.InfoContext(ctx, "raised the built-in replication factor, because the cluster has grown",
		"default_factor", rc.core.CachedState().Policy.ReplicationFactor)
}
