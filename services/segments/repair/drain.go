package repair

import (
	"context"
	"errors"
	"maps"
	"slices"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/repair/healing"
	"github.com/malachilog/malachi/services/segments/repair/upkeep"
	"github.com/malachilog/malachi/storage"
)

// GiveUpDrain removes this broker from the replica sets of a draining topic, because it needs the
// disk space. It keeps each replica until it has verified another one (INV-R1). It returns the size
// of the replicas that are the last complete ones, which only the end of the drain can free. Other
// replicas that stay, and an error, need another call.
func (s *Service) GiveUpDrain(ctx context.Context, t *metadata.Topic) (lastBytes uint64, _ error) {
	t, err := s.newPolicyRefresher(ctx)(t) // a broker that the cache lacks would count as removed
	if err != nil {
		return 0, err
	}
	brokers, givenUp := s.brokersByID(), 0
	for seg := range t.Unsaved {
		if seg.State == metadata.SegmentOpen || !slices.Contains(seg.Replicas, s.cfg.Self) {
			continue
		}
		switch hasOther, isKnown := s.findOtherComplete(ctx, seg, brokers); {
		case hasOther:
			if err = s.leaveReplicaSet(ctx, t, seg); err == nil {
				givenUp++
			}
		case isKnown:
			lastBytes += upkeep.SizeOf(seg)
		}
		// After a conflict, the broker whose replica was verified may have left too.
		if err != nil && !errors.Is(err, storage.ErrConflict) {
			return 0, err
		}
	}
	if givenUp > 0 {
		s.log.WarnContext(ctx, "gave up replicas of a deleted topic for lack of disk space; other brokers keep it",
			"topic", t.Name, "uid", t.UID.String(), "segments", givenUp)
	}
	return lastBytes, nil
}

// findOtherComplete reads the other replicas of a segment until one is complete. isKnown is false
// if one of them may be complete, but does not respond now.
func (s *Service) findOtherComplete(
	ctx context.Context, seg *metadata.Segment, brokers brokerMap,
) (found, isKnown bool) {
	recorded, isKnown := healing.Recorded(seg), true
	for _, b := range seg.Replicas {
		if b == s.cfg.Self {
			continue
		}
		prefix, err := s.verifyPrefix(ctx, b, seg.ID, recorded.End)
		if err == nil && prefix.Found && prefix.Recorded == recorded {
			return true, true
		}
		isLost := s.deps.Absent(b) > 0 && s.shouldEvacuate(b, brokers)
		isKnown = isKnown && (err == nil || isLost || s.deps.ControlPlane.CachedState().WasRemoved(b))
	}
	return false, isKnown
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
