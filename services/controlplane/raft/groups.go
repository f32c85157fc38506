package raft

import "strconv"

// Raft group numbers. They stand in folders and never change.
const (
	RootShard  uint64 = 1
	VnodeShard uint64 = 16 // + vnode
)

// GroupName is what people know a group by, in the log as in the cluster's status: "root", or the number of its vnode.
func GroupName(shard uint64) string {
	if shard < VnodeShard {
		return "root"
	}
	return strconv.FormatUint(shard-VnodeShard, 10)
}

// LocalReplica describes this broker's replica of one Raft group.
type LocalReplica struct {
	Shard   uint64
	Vnode   int    // -1 for the root group
	Leader  uint64 // replica id, or 0 if unknown
	Applied uint64 // index of the last applied entry
}
