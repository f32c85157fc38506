package repair

import (
	"context"
	"slices"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// findReleasable returns a replica to evict instead of making the planned change, which would
// rebuild it. The bucket already protects an uploaded segment, so copying all that a lost zone held
// would only fill links and disks. Recent segments and the last one of each range are still copied,
// because producers' retries and most consumers read them.
func (s *Service) findReleasable(
	t *metadata.Topic, seg *metadata.Segment, planned *metadata.UpdateReplicas, brokers brokerMap,
) (storage.BrokerID, bool) {
	// An outdated object predates a recorded loss, so it cannot stand in for a replica.
	hasCurrentObject := seg.Object != nil && !seg.Outdated()
	startsRebuild := planned.Change == metadata.ReplicaIncoming && len(seg.Incoming()) == 0
	if !startsRebuild || !hasCurrentObject || isRecent(seg) || isLastWithData(t, seg) {
		return 0, false
	}
	_, leave := s.partitionReplicas(seg, brokers)
	i := slices.IndexFunc(leave, func(b storage.BrokerID) bool { return !brokers[b].Available() })
	if i < 0 {
		return 0, false
	}
	return leave[i], true
}

// isRecent reports whether producers may still retry the records of a segment.
func isRecent(seg *metadata.Segment) bool {
	return time.Since(time.Unix(0, int64(seg.SealTime))) < retryWindow
}

// isLastWithData reports whether no later sealed segment of the range has records.
func isLastWithData(t *metadata.Topic, seg *metadata.Segment) bool {
	for _, later := range slices.Backward(t.Range(seg.ID.Range).Sealed) {
		if later.HasData() {
			return later.ID == seg.ID
		}
	}
	return false
}

// releaseReplica verifies the object, lowers the segment's target replica count, and drops the
// replica on broker b. planned supplies the segment's identity and version.
func (s *Service) releaseReplica(
	ctx context.Context, seg *metadata.Segment, planned *metadata.UpdateReplicas, b storage.BrokerID,
) error {
	if err := s.deps.CheckObject(ctx, seg); err != nil {
		return err
	}
	// The metadata refuses a drop that leaves fewer replicas than the target, so the target is
	// lowered first. Each command names the version that it expects, and fails after a concurrent
	// change.
	lowered, err := s.deps.ControlPlane.Tier(ctx, &metadata.DropLocal{
		TopicName: planned.TopicName, Topic: planned.Topic, Segment: seg.ID, ExpectVersion: planned.ExpectVersion,
		Wanted: len(seg.Replicas) - 1,
	})
	if err != nil {
		return err
	}
	drop := *planned
	drop.Change, drop.Broker, drop.ExpectVersion = metadata.ReplicaDrop, b, uint64(lowered.ReplicaVersion)
	_, err = s.deps.ControlPlane.UpdateReplicas(ctx, drop)
	return err
}
