package raft

import "github.com/lni/dragonboat/v4/raftio"

// listener forwards dragonboat's leadership and membership events.
type listener struct{ ev Events }

var (
	_ raftio.IRaftEventListener   = listener{}
	_ raftio.ISystemEventListener = listener{}
)

// LeaderUpdated reports a leader change.
func (l listener) LeaderUpdated(info raftio.LeaderInfo) { l.ev.Leader(info.ShardID, info.LeaderID) }

// MembershipChanged reports a membership change.
func (l listener) MembershipChanged(info raftio.NodeInfo) { l.ev.Members(info.ShardID) }

// NodeReady reports that a replica has started and its membership can be read.
func (l listener) NodeReady(info raftio.NodeInfo) { l.ev.Members(info.ShardID) }

// NodeDeleted reports that a local replica was removed from its group.
func (l listener) NodeDeleted(info raftio.NodeInfo) { l.ev.Deleted(info.ShardID, info.ReplicaID) }

// SnapshotRecovered reports a membership change, since a snapshot may contain one.
func (l listener) SnapshotRecovered(info raftio.SnapshotInfo) { l.ev.Members(info.ShardID) }

// NodeHostShuttingDown does nothing.
func (l listener) NodeHostShuttingDown() {}

// NodeUnloaded does nothing.
func (l listener) NodeUnloaded(raftio.NodeInfo) {}

// ConnectionEstablished does nothing.
func (l listener) ConnectionEstablished(raftio.ConnectionInfo) {}

// ConnectionFailed does nothing.
func (l listener) ConnectionFailed(raftio.ConnectionInfo) {}

// SendSnapshotStarted does nothing.
func (l listener) SendSnapshotStarted(raftio.SnapshotInfo) {}

// SendSnapshotCompleted does nothing.
func (l listener) SendSnapshotCompleted(raftio.SnapshotInfo) {}

// SendSnapshotAborted does nothing.
func (l listener) SendSnapshotAborted(raftio.SnapshotInfo) {}

// SnapshotReceived does nothing.
func (l listener) SnapshotReceived(raftio.SnapshotInfo) {}

// SnapshotCreated does nothing.
func (l listener) SnapshotCreated(raftio.SnapshotInfo) {}

// SnapshotCompacted does nothing.
func (l listener) SnapshotCompacted(raftio.SnapshotInfo) {}

// LogCompacted does nothing.
func (l listener) LogCompacted(raftio.EntryInfo) {}

// LogDBCompacted does nothing.
func (l listener) LogDBCompacted(raftio.EntryInfo) {}
