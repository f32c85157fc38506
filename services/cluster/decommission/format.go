package decommission

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/malachilog/malachi/services/controlplane/root"
)

// DescribeBlockers returns what the drain or decommission of a broker is waiting for, as text for
// operators.
func (s *Service) DescribeBlockers(b root.Broker) []string { return s.findBlockers(b).format(b.State) }

// format returns one phrase per blocker. A decommissioning broker always gets at least one, so that
// it never appears to be stuck without a reason.
func (b blockers) format(state root.BrokerState) (out []string) {
	if state == root.BrokerDecommissioning && b.isEmpty() {
		return []string{"its removal from all metadata groups, which requires a quorum in each"}
	}
	if b.open > 0 {
		out = append(out, fmt.Sprintf("open segments with a replica on it: %d", b.open))
	}
	if b.sealed > 0 {
		out = append(out, fmt.Sprintf("sealed segments with a replica on it: %d", b.sealed))
	}
	if len(b.offlineHolders) > 0 {
		var ids []string
		for _, id := range b.offlineHolders {
			ids = append(ids, id.String())
		}
		out = append(out,
			fmt.Sprintf("other replicas of those are on offline brokers: start %s, "+
				"or decommission any that are permanently lost", strings.Join(ids, ", ")))
	}
	if b.unplaceable > 0 {
		out = append(out,
			fmt.Sprintf("no other broker can take %d of those replicas: "+
				"add a broker or disk space, or lower replication_factor", b.unplaceable))
	}
	if b.split {
		out = append(out, "a vnode split to finish: see `malachi vnode list`")
	}
	if b.raftGroups > 0 {
		text := fmt.Sprintf("metadata groups in which it is a voter: %d", b.raftGroups)
		for _, why := range slices.Sorted(maps.Keys(b.raftWaits)) {
			if why != "" {
				text += fmt.Sprintf(" (%d wait for %s)", b.raftWaits[why], why)
			}
		}
		out = append(out, text)
	}
	return out
}
