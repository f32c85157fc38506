package repair

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/repair/healing"
	"github.com/malachilog/malachi/services/segments/repair/upkeep"
	"github.com/malachilog/malachi/storage"
)

// drainVerifyTimeout limits the read of another replica, so that a broker that hangs cannot keep a
// disk full.
const drainVerifyTimeout = 5 * time.Second

// GiveUpDrain removes this broker from the replica sets of a draining topic, because it needs the
// disk space. It keeps a sealed replica only if it is known to be the last complete one (INV-B8),
// which only the end of the drain can free. isLeaving is false if it keeps all replicas.
// Otherwise, upkeep is about to delete some files, and another call may give up more.
//
// It does not wait for a broker that cannot be read, because a deletion must free a disk within a
// minute (INV-B10). The alternative is to end the drain, which discards that broker's replica too.
func (s *Service) GiveUpDrain(ctx context.Context, t *metadata.Topic) (isLeaving bool, _ error) {
	t, err := s.newPolicyRefresher(ctx)(t) // the cache may lack a replica that was just added
	if err != nil {
		return false, err
	}
	brokers, silent, givenUp := s.brokersByID(), map[storage.BrokerID]bool{}, 0
	defer func() {
		if givenUp > 0 {
			s.log.WarnContext(ctx, "gave up replicas of a deleted topic for lack of disk space; other brokers keep it",
				"topic", t.Name, "uid", t.UID.String(), "segments", givenUp)
		}
	}()
	for seg := range t.Unsaved {
		isHeld := seg.State != metadata.SegmentOpen && slices.Contains(seg.Replicas, s.cfg.Self)
		if !isHeld || s.holdsLastReplica(ctx, seg, brokers, silent) {
			continue
		}
		isLeaving = true
		if err := ctx.Err(); err != nil { // a read that was interrupted says nothing about its broker
			return true, err
		}
		// The command names the version of the replica set. Two brokers thus never both leave
		// because each has verified the other's replica: one gets a conflict, and decides again.
		switch err := s.leaveReplicaSet(ctx, t, seg); {
		case err == nil:
			givenUp++
		case !errors.Is(err, storage.ErrConflict):
			return true, err
		}
	}
	return isLeaving, nil
}

// holdsLastReplica reports whether every other replica of a segment is known to be lost or
// incomplete. It adds a broker that does not respond to silent, so that it delays only one segment.
func (s *Service) holdsLastReplica(
	ctx context.Context, seg *metadata.Segment, brokers brokerMap, silent map[storage.BrokerID]bool,
) bool {
	recorded := healing.Recorded(seg)
	for _, id := range seg.Replicas {
		isOffline := s.deps.Absent(id) > 0
		isLost := s.deps.ControlPlane.CachedState().WasRemoved(id) || (isOffline && s.shouldEvacuate(id, brokers))
		if id == s.cfg.Self || isLost {
			continue
		}
		if isOffline || silent[id] {
			return false
		}
		read, cancel := context.WithTimeout(ctx, drainVerifyTimeout)
		prefix, err := s.verifyPrefix(read, id, seg.ID, recorded.End)
		cancel()
		silent[id] = err != nil
		if err != nil || (prefix.Found && prefix.Recorded == recorded) {
			return false
		}
	}
	return true
}

// markShortAsFull keeps a segment of a draining topic from the brokers that it would leave short of
// space. They would only give it up again.
func markShortAsFull(brokers brokerMap, seg *metadata.Segment) brokerMap {
	marked := maps.Clone(brokers)
	for id, b := range brokers {
		if b.Disk != nil && !isAssigned(seg, id) && b.Disk.Room()-int64(upkeep.SizeOf(seg)) < b.Disk.ShortRoom() {
			b.Full = true
			marked[id] = b
		}
	}
	return marked
}
