package controlplane

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/services/controlplane/voters"
)

// Reconciler maintains the membership and leadership of the Raft groups from one broker. It applies
// the changes that package voters plans in the groups that this broker leads, balances leadership,
// and replaces a local replica that its group has removed.
//
// Its loops are level-triggered, so they resume after a crash from the Raft state and the durable
// replica numbers. It is safe for concurrent use, and holds no lock during I/O.
type Reconciler struct {
	core   *Core
	opened time.Time
	groups groupViews

	rejoining sync.Map // groups whose new local replica has not caught up

	seeking atomic.Bool   // the goroutine that sets it owns the next two fields
	askedAt time.Time     // when peers were last asked for this broker's replica numbers
	askWait time.Duration // delay before they are asked again
}

// Invalidate notes that the members or the leader of a group may have changed. It does not block.
func (rc *Reconciler) Invalidate(shard uint64) { rc.groups.markDirty(shard) }

// CachedMembers returns the last known members of a group, and what its next membership change is
// waiting for.
func (rc *Reconciler) CachedMembers(shard uint64) (members voters.Members, waitsFor string) {
	v, _ := rc.groups.getView(shard)
	return v.members, v.waits
}

// IsRejoining reports whether the local replica of a group was restarted and has not caught up.
func (rc *Reconciler) IsRejoining(shard uint64) bool {
	_, ok := rc.rejoining.Load(shard)
	return ok
}
