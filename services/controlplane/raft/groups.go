package raft

import "strconv"

// Raft group IDs. They are stored on disk and must not change.
const (
	RootShard   uint64 = 1
	unusedShard uint64 = 15 // ReplaceLogFiles deletes its data
	VnodeShard  uint64 = 16 // + vnode
)

// GroupName returns a group's display name: "root" or its vnode number.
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
