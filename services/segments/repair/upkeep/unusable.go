package upkeep

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/workqueue"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

// unusable holds the local replicas that were found damaged, truncated or missing before they were
// sealed here, until they are repaired. An idle primary never learns of them, so this broker must
// act.
//
// Only a replica that the journal has can be in the set. One that has not been created yet has lost
// nothing, and its primary opens it.
type unusable struct {
	mu sync.Mutex
	// refusesFence is false for a replica that still knows its end, and so can take part in a seal.
	refusesFence map[storage.SegmentID]bool
}

func (s *unusable) add(id storage.SegmentID, refusesFence bool) (isNew bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	_, isKnown := s.refusesFence[id]
	s.refusesFence[id] = refusesFence
	return !isKnown
}

func (s *unusable) remove(id storage.SegmentID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.refusesFence, id)
}

// noteRejoined removes a replica whose file could not be read at first. The mark of a replica that
// the scrubber has found corrupt stays, because such a replica has rejoined all along.
func (s *unusable) noteRejoined(id storage.SegmentID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.refusesFence[id] {
		delete(s.refusesFence, id)
	}
}

func (s *unusable) list() map[storage.SegmentID]bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Clone(s.refusesFence)
}

// markUnusable reports the replica of an open segment, and has the segment replaced.
func (u *Upkeep) markUnusable(ctx context.Context, id storage.SegmentID, refusesFence bool, cause error) {
	if u.unusable.add(id, refusesFence) {
		u.deps.Logger.WarnContext(ctx, "local replica of an open segment is unusable; requesting a new segment",
			"segment", id.String(), "error", cause)
	}
}

// replaceUnusable takes the next step for each unusable replica: a seal, and then a repair. It
// causes no loop of rolls, because the next segment has a new file.
func (u *Upkeep) replaceUnusable() {
	for id, refusesFence := range u.unusable.list() {
		switch seg := u.findRetained(id); {
		case seg == nil, seg.State == metadata.SegmentAbandoned, !slices.Contains(seg.Replicas, u.deps.Self):
			u.unusable.remove(id)
		case seg.State == metadata.SegmentSealed && !seg.HasData():
			u.unusable.remove(id)
		case seg.State == metadata.SegmentSealed:
			if !u.deps.Store.IsLive(id) { // otherwise Finish must seal it first, or reports it itself
				u.Damaged(id)
			}
		case !refusesFence:
			u.deps.RequestSeal(id, replication.ReasonFailed)
		case u.deps.CanSealWithoutSelf(seg):
			// A seal that cannot finish would fence the primary, which still serves its records.
			u.deps.RequestSeal(id, replication.ReasonUnderReplicated)
		}
	}
}

// scrubOpenLoop continuously verifies the local open replicas at a low rate. It leaves out those
// that are sealed within one pause, so a busy range does not read its records again.
func (u *Upkeep) scrubOpenLoop(ctx context.Context) {
	for {
		ids := u.deps.Store.Live()
		if pause.For(ctx, workqueue.WalkInterval(len(ids), minWalkInterval)) != nil {
			return
		}
		for _, id := range ids {
			jobs.Try(ctx, jobs.Topic(id.Range.Topic), func() { u.scrubOpenReplica(ctx, id) })
			if ctx.Err() != nil {
				return
			}
		}
	}
}

func (u *Upkeep) scrubOpenReplica(ctx context.Context, id storage.SegmentID) {
	switch err := u.deps.Store.VerifyOpen(id, paceScrub(ctx)); {
	case err == nil, ctx.Err() != nil:
	case errors.Is(err, storage.ErrCorrupt):
		u.markUnusable(ctx, id, false, err)
	default:
		u.deps.Logger.WarnContext(ctx, "failed to scrub the local replica", "segment", id.String(), "error", err)
	}
}
