package controlplane

import (
	"context"
	"fmt"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/voters"
)

// unreadyTarget returns what the Raft group of a split's target lacks, or "" if it has as many
// voters as the source and every online broker has applied what it had committed before the call.
// A degraded broker counts as offline: it turns clients away, and may be unable to catch up.
func (rc *Reconciler) unreadyTarget(ctx context.Context, source, target uint32) string {
	var members [2]voters.Members
	for i, vnode := range []uint32{source, target} {
		var err error
		if members[i], err = rc.core.host.Membership(ctx, raft.VnodeShard+uint64(vnode)); err != nil {
			return fmt.Sprintf("a quorum of vnode %d", vnode)
		}
	}
	if want, have := min(len(members[0].Voters), voters.Wanted), len(members[1].Voters); have < want {
		return fmt.Sprintf("%d online brokers to become voters of the new Raft group, which has %d", want, have)
	}
	st := rc.core.CachedState()
	running := rc.probeMembers(ctx, raft.VnodeShard+uint64(target), members[1], st)
	health := placement.ByID(rc.core.deps.Brokers())
	for _, b := range st.Brokers {
		replica, _ := members[1].Find(b.ID)
		serving := b.Boot != 0 && b.State != root.BrokerDecommissioning && rc.core.deps.Alive(b.ID)
		if serving && !health[b.ID].Degraded && b.ID != rc.core.id.Broker && !running[replica] {
			return fmt.Sprintf("broker %s to catch up", b.ID)
		}
	}
	return ""
}
