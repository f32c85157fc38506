package raft

import (
	"context"
	"encoding/json"
	"fmt"

	"github.com/lni/dragonboat/v4/raftpb"

	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/storage"
)

// Raft assumes that no voter forgets an entry. A voter that starts from a disk snapshot does, and
// can elect a leader together with a voter that was offline. The group then has a second history,
// which lacks committed entries that an intact replica still has. This file compares a replica's
// history with its leader's, and historyguard.go decides when (INV-N1).

// entryID identifies a log entry in any history. Two histories can reuse an index and a term, so it
// includes the random key of the entry's proposal. The key is 0 if there is none, or if only a
// snapshot is left of the entry.
type entryID struct {
	Index uint64 `json:"index"`
	Term  uint64 `json:"term"`
	Key   uint64 `json:"key"`
}

// maxCompared limits the entries of one comparison.
const maxCompared = 64

// historyRequest asks a leader whether its group has a replica's committed entries. Brokers
// exchange it as JSON, from version 0.7.0.
type historyRequest struct {
	Shard   uint64           `json:"shard"`
	Leader  uint64           `json:"leader"`
	Broker  storage.BrokerID `json:"broker"`
	Replica uint64           `json:"replica"`
	Entries []entryID        `json:"entries"`
	// Leave asks the leader to remove the replica from the group, if the entries are lost.
	Leave bool `json:"leave"`
}

// verdict is the response to a historyRequest.
type verdict string

const (
	verdictKept      verdict = "kept"      // the leader's log contradicts none of the entries
	verdictLost      verdict = "lost"      // a quorum has continued without one of them
	verdictUndecided verdict = "undecided" // ask again
	verdictDisputed  verdict = "disputed"  // the leader lacks one of them, but has no quorum
	// verdictUnasked is never sent. It means that the leader cannot be asked, as in version 0.6.0.
	verdictUnasked verdict = "unasked"
)

// entryLog is the part of the library's log reader that a comparison needs.
type entryLog interface {
	GetRange() (first, last uint64)
	Term(index uint64) (uint64, error)
	Entries(low, high, maxBytes uint64) ([]raftpb.Entry, error)
}

// readEntryID reads an entry of the log, or the last entry that was compacted.
func readEntryID(log entryLog, index uint64) (entryID, error) {
	if first, _ := log.GetRange(); index < first {
		term, err := log.Term(index)
		return entryID{Index: index, Term: term}, err
	}
	entries, err := log.Entries(index, index+1, logChunk)
	if err != nil {
		return entryID{}, err
	}
	if len(entries) == 0 {
		return entryID{}, fmt.Errorf("the log has no entry %d: %w", index, storage.ErrUnavailable)
	}
	return entryID{Index: index, Term: entries[0].Term, Key: entries[0].Key}, nil
}

// listLastEntries returns the entries from committed back to the last proposal. The empty entries
// of elections are not enough, because they can be equal in two histories.
func listLastEntries(log entryLog, committed uint64) (ids []entryID, _ error) {
	first, _ := log.GetRange()
	for index := committed; index > 0 && index+1 >= first && len(ids) < maxCompared; index-- {
		id, err := readEntryID(log, index)
		if err != nil {
			return nil, err
		}
		ids = append(ids, id)
		if id.Key != 0 {
			break
		}
	}
	return ids, nil
}

// lacksAny reports whether a log ends before one of the entries, or has another one in its place.
func lacksAny(log entryLog, ids []entryID) (bool, error) {
	first, last := log.GetRange()
	for _, id := range ids {
		if id.Index > last {
			return true, nil
		}
		own, err := readEntryID(log, max(id.Index, first-1))
		if err != nil {
			return false, err
		}
		hasOtherKey := id.Index >= first && id.Key != 0 && own.Key != id.Key
		isReplaced := own.Index == id.Index && (own.Term != id.Term || hasOtherKey)
		// All that is known of a compacted entry is that no later entry has a lower term.
		if isReplaced || own.Term < id.Term {
			return true, nil
		}
	}
	return false, nil
}

// judgeHistory decides whether a group has lost one of some committed entries. catchUp is a
// linearizable read.
func judgeHistory(log entryLog, ids []entryID, catchUp func() error) verdict {
	// This needs no quorum, because a new leader may need the caller for its quorum.
	if lacks, err := lacksAny(log, ids); err == nil && !lacks {
		return verdictKept
	}
	// A leader that has been replaced lacks committed entries too. After the read, however, the log
	// has everything that the group committed before the request. Only one history can have a
	// quorum, so the replicas of two histories never both give up theirs.
	//
	// The library can apply an entry just before its log shows it. A second read ends after that.
	for range 2 {
		if catchUp() != nil {
			return verdictDisputed
		}
	}
	switch lacks, err := lacksAny(log, ids); {
	case err != nil:
		return verdictUndecided
	case lacks:
		return verdictLost
	}
	return verdictKept
}

// answerHistory handles a historyRequest. It returns "" if the request is not for this broker.
func (h *Host) answerHistory(ctx context.Context, request []byte) verdict {
	var req historyRequest
	if json.Unmarshal(request, &req) != nil || len(req.Entries) > maxCompared {
		return ""
	}
	caller, isValid := voters.Of(req.Broker, req.Replica)
	if !isValid || req.Leader != h.Numbers.Replica(req.Shard).ID() {
		return ""
	}
	log, err := h.nh.GetLogReader(req.Shard)
	if err != nil {
		return verdictUndecided
	}
	var members voters.Members
	v := judgeHistory(log, req.Entries, func() (err error) {
		members, err = h.AwaitMembership(ctx, req.Shard)
		return err
	})
	if v == verdictLost && req.Leave {
		// After a failure the caller still gets heartbeats, so it asks again.
		_ = h.ChangeMembers(ctx, req.Shard, members.Version, voters.Change{Kind: voters.Remove, Replica: caller})
	}
	return v
}
