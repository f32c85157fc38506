package repair

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// uploadWait is how long after its seal a segment on a departing broker may wait for its upload,
// instead of being copied.
const uploadWait = 30 * time.Second

// rebuild describes a sealed segment that is about to get a new replica.
type rebuild struct {
	// replicas counts the confirmed replicas, staying those that need not move, and wanted is the
	// target.
	replicas, staying, wanted int
	// departing are the replicas on working brokers that are being decommissioned. lost are those
	// that must move and cannot be read.
	departing, lost []storage.BrokerID

	staysReadable     bool // one of the staying replicas is on an available broker
	hasObject         bool // and the object does not predate a recorded loss
	isLast            bool // no later sealed segment of the range has records
	isRecent          bool
	hasLocalRetention bool // the policy says how much to keep on the brokers, or is unknown
	awaitsUpload      bool // the object is expected within seconds
	awaitsSuccessor   bool // a decommission is about to seal the range's open segment
}

// release is what happens instead of a rebuild. The zero value lets the rebuild start.
type release struct {
	// waits postpones the rebuild, because an eviction will soon be possible.
	waits bool
	// evicts lowers the segment's target to keep replicas, and then drops those in drop. The object
	// must be verified first.
	evicts bool
	keep   int
	drop   []storage.BrokerID
}

// decideRelease decides whether a segment does without the replicas that have to move (INV-T20).
// The bucket already protects an uploaded segment, so copying all that a broker or a zone held
// would only fill links and disks.
func decideRelease(r rebuild) release {
	// A wait costs no redundancy while all wanted replicas are still in place.
	mayWait := len(r.departing) > 0 && r.staying+len(r.departing) >= r.wanted
	switch {
	case r.isLast:
		// A new primary reads its producers' sequences from this segment, so writes would depend on
		// the bucket without it.
		return release{waits: mayWait && r.awaitsSuccessor}
	case !r.hasObject:
		return release{waits: mayWait && r.awaitsUpload}
	}
	// Most consumers read the recent segments, so a failure does not reduce their replicas. The
	// lost replicas come first, so that a replica that is kept can be read.
	evictable := r.departing
	if !r.isRecent {
		evictable = slices.Concat(r.lost, r.departing)
	}
	keep := r.replicas - len(evictable)
	if r.isRecent || r.hasLocalRetention {
		keep = max(keep, 1)
	}
	switch {
	case len(evictable) == 0 || keep >= r.wanted:
		return release{}
	case keep == 0:
		// The object becomes the only copy. A working broker therefore checks it too, and then
		// evicts its own replica, because the bucket's URL may lead it to another store.
		return release{evicts: true, drop: r.lost}
	}
	drop := evictable[:r.replicas-keep]
	if !r.staysReadable && len(r.departing) > 0 && len(drop) == len(evictable) {
		// No remaining replica could be read. An ordinary drop removes the last departing one, once
		// it has verified another.
		drop = drop[:len(drop)-1]
	}
	return release{evicts: true, keep: keep, drop: drop}
}

// planRelease returns what happens instead of a planned change.
func (s *Service) planRelease(
	t *metadata.Topic, seg *metadata.Segment, planned *metadata.UpdateReplicas, brokers brokerMap,
) release {
	if planned.Change != metadata.ReplicaIncoming || len(seg.Incoming()) > 0 {
		return release{}
	}
	return decideRelease(s.describeRebuild(t, seg, planned.Wanted, brokers))
}

func (s *Service) describeRebuild(
	t *metadata.Topic, seg *metadata.Segment, replicationFactor int, brokers brokerMap,
) rebuild {
	stay, leave := s.partitionReplicas(seg, brokers)
	policy, rng := s.deps.TierPolicy(t), t.Range(seg.ID.Range)
	isUploadedPromptly := policy.Resolved && policy.Tiering && policy.Bucket != "" && policy.Delay < uploadWait
	// A seal time far in the future comes from a wrong clock, and must not prolong the wait.
	isJustSealed := time.Since(time.Unix(0, int64(seg.SealTime))).Abs() < uploadWait
	r := rebuild{
		replicas:          len(seg.Replicas),
		staying:           len(stay),
		wanted:            seg.WantedReplicas(replicationFactor),
		staysReadable:     len(placement.Select(stay, brokers, placement.Broker.Available)) > 0,
		hasObject:         seg.Object != nil && !seg.Outdated(),
		isLast:            isLastWithData(rng, seg),
		isRecent:          isRecent(seg),
		hasLocalRetention: !policy.Resolved || policy.LocalAge.On || policy.LocalBytes.On,
		awaitsUpload:      isUploadedPromptly && isJustSealed,
		awaitsSuccessor: isUploadedPromptly && rng.Open != nil &&
			slices.ContainsFunc(rng.Open.Replicas, s.isDecommissioned),
	}
	for _, id := range leave {
		switch b, isMember := brokers[id]; {
		case !isMember || !b.Available():
			r.lost = append(r.lost, id)
		case s.isDecommissioned(id) && !b.Incomplete[seg.ID]:
			r.departing = append(r.departing, id)
		}
	}
	return r
}

// isRecent reports whether producers may still retry the records of a segment.
func isRecent(seg *metadata.Segment) bool {
	return time.Since(time.Unix(0, int64(seg.SealTime))) < retryWindow
}

// isLastWithData reports whether no later sealed segment of the range has records.
func isLastWithData(rng *metadata.Range, seg *metadata.Segment) bool {
	for _, later := range slices.Backward(rng.Sealed) {
		if later.HasData() {
			return later.ID == seg.ID
		}
	}
	return false
}

// releaseReplicas verifies the object, lowers the segment's target replica count, and drops
// replicas. planned supplies the segment's identity and version.
func (s *Service) releaseReplicas(
	ctx context.Context, seg *metadata.Segment, planned *metadata.UpdateReplicas, r release,
) error {
	if err := s.deps.CheckObject(ctx, seg); err != nil {
		return err
	}
	// The metadata refuses a drop that leaves fewer replicas than the target, so the target is
	// lowered first. Each command names the version that it expects, and fails after a concurrent
	// change. If a drop fails, the next scan finds that replica to be a surplus.
	current, err := s.deps.ControlPlane.Tier(ctx, &metadata.DropLocal{
		TopicName: planned.TopicName, Topic: planned.Topic, Segment: seg.ID, ExpectVersion: planned.ExpectVersion,
		Wanted: r.keep,
	})
	if err != nil {
		return err
	}
	// DropLocal ignores the version if the target is low enough already. The next scan plans again.
	if uint64(current.ReplicaVersion) != planned.ExpectVersion+1 {
		return nil
	}
	for _, b := range r.drop {
		drop := *planned
		drop.Change, drop.Broker, drop.ExpectVersion = metadata.ReplicaDrop, b, uint64(current.ReplicaVersion)
		if current, err = s.deps.ControlPlane.UpdateReplicas(ctx, drop); err != nil {
			return err
		}
	}
	return nil
}

// segmentSet is a set that is safe for concurrent use. The zero value is empty.
type segmentSet struct {
	mu  sync.Mutex
	ids map[storage.SegmentID]bool
}

func (s *segmentSet) add(id storage.SegmentID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ids == nil {
		s.ids = map[storage.SegmentID]bool{}
	}
	s.ids[id] = true
}

func (s *segmentSet) has(id storage.SegmentID) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.ids[id]
}

func (s *segmentSet) count() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.ids)
}
