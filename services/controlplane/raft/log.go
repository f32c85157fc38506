package raft

import (
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/lni/dragonboat/v4"
	"github.com/lni/dragonboat/v4/raftpb"

	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/storage"
)

// Committed summarizes the committed part of a replica's log.
type Committed struct {
	Voters  []voters.Replica
	Version uint64 // index of the last change of members
	Command uint64 // index of the last command; 0: they are all in a snapshot
	// Term and Entry identify the last entry that the replica knows to be committed.
	Term, Entry uint64
	// InSnapshot has the IDs of the current and former replicas that the last snapshot lists.
	InSnapshot map[uint64]bool
}

// CommittedEnd is Committed with only Term, Entry and InSnapshot, which need no scan of the log.
func (h *Host) CommittedEnd(shard, applied uint64) (out Committed, err error) {
	log, err := h.nh.GetLogReader(shard)
	if err != nil {
		return out, err
	}
	state, m := log.NodeState()
	out.InSnapshot = map[uint64]bool{}
	maps.Copy(out.InSnapshot, m.Removed)
	for id := range m.Addresses {
		out.InSnapshot[id] = true
	}
	_, last := log.GetRange()
	out.Entry = max(min(last, max(state.Commit, applied)), readSnapshotIndex(log))
	out.Term, err = log.Term(out.Entry)
	return out, err
}

// readSnapshotIndex returns the index of a log's last snapshot, or 0. It releases the reference
// that Snapshot takes. Otherwise the file would outlive its successors, with any keys erased since.
func readSnapshotIndex(log dragonboat.ReadonlyLogReader) uint64 {
	snapshot := log.Snapshot()
	if !raftpb.IsEmptySnapshot(snapshot) {
		_ = snapshot.Unref() // if it fails to remove an old snapshot, the next start does
	}
	return snapshot.Index
}

// Committed reads the local replica's log without contacting peers. The library reports the commit
// index of the replica's start, so pass the last applied entry if it can have advanced since.
func (h *Host) Committed(shard, applied uint64) (out Committed, err error) {
	log, err := h.nh.GetLogReader(shard)
	if err == nil {
		out, err = h.CommittedEnd(shard, applied)
	}
	if err != nil {
		return out, err
	}
	_, m := log.NodeState()
	// Start with the voters of the last snapshot, and replay the committed changes of members.
	nodes, version := maps.Clone(m.Addresses), m.ConfigChangeId
	if nodes == nil {
		nodes = map[uint64]string{}
	}
	next, _ := log.GetRange()
	for next = max(next, readSnapshotIndex(log)+1); next <= out.Entry; {
		entries, err := log.Entries(next, out.Entry+1, logChunk)
		if err != nil || len(entries) == 0 {
			return out, fmt.Errorf("read the log from entry %d on: %w", next, errors.Join(err, storage.ErrCorrupt))
		}
		for _, e := range entries {
			next = e.Index + 1
			if e.Type != raftpb.ConfigChangeEntry {
				if len(e.Cmd) > 0 {
					out.Command = e.Index
				}
				continue
			}
			var change raftpb.ConfigChange
			if err := change.Unmarshal(e.Cmd); err != nil {
				return out, fmt.Errorf("change of members in entry %d: %w: %w", e.Index, storage.ErrCorrupt, err)
			}
			// A change for another version of the members is committed, but never applied.
			if !change.Initialize && change.ConfigChangeId != version {
				continue
			}
			version = e.Index
			switch change.Type {
			case raftpb.AddNode:
				nodes[change.ReplicaID] = change.Address
			case raftpb.RemoveNode:
				delete(nodes, change.ReplicaID)
			}
		}
	}
	out.Voters, out.Version = h.replicasOf(nodes), version
	return out, nil
}

// HasApplied reports whether the local replica of a group has applied all entries of log.
func (h *Host) HasApplied(shard uint64, log Committed, replicas []LocalReplica) bool {
	i := slices.IndexFunc(replicas, func(r LocalReplica) bool { return r.Shard == shard })
	change, known := h.MembershipVersion(shard)
	return known && i >= 0 && change >= log.Version && replicas[i].Applied >= log.Command
}

// LogEnd returns the index and term of a replica's last log entry.
func (h *Host) LogEnd(shard uint64) (term, entry uint64, err error) {
	log, err := h.nh.GetLogReader(shard)
	if err != nil {
		return 0, 0, err
	}
	_, entry = log.GetRange()
	term, err = log.Term(entry)
	return term, entry, err
}

// logChunk is the size of one log read.
const logChunk = 4 << 20
