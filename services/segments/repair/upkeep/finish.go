package upkeep

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

// finishEvery is how often new, fenced and unfinished replicas are checked. They can need work
// without a metadata change.
const finishEvery = 5 * time.Second

const (
	// finishConcurrency keeps one slow catch-up from delaying the appends that wait on other
	// replicas, and lets the seals of a failover share their fsyncs.
	finishConcurrency = 256
	// maxCatchUps limits the replicas among those that fetch missing data, which takes memory.
	maxCatchUps = 8
)

// FinishLoop runs Finish for the replicas whose metadata or state changes, until ctx is done.
func (u *Upkeep) FinishLoop(ctx context.Context) {
	w := u.deps.ControlPlane.Watch().IgnoreLeaders()
	defer w.Close()
	tick := time.NewTicker(finishEvery)
	defer tick.Stop()
	unfinished := map[storage.SegmentID]bool{}
	for ids := u.deps.Store.Live(); ; {
		for _, id := range u.finishReplicas(ctx, ids) {
			unfinished[id] = true
		}
		u.settled.Store(true)
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
			u.reviewGivenUp()
			u.replaceUnusable()
			ids = u.selectLive(slices.AppendSeq(u.deps.Store.TakeChanged(), maps.Keys(unfinished)))
			clear(unfinished)
		case <-w.C():
			ids = u.listAffected(w.Take())
		}
	}
}

// listAffected returns the live replicas whose metadata may have changed.
func (u *Upkeep) listAffected(changes watch.Changes) (ids []storage.SegmentID) {
	if changes.All {
		return u.deps.Store.Live()
	}
	for _, uid := range changes.Topics {
		if segments := changes.Segments[uid]; segments != nil {
			ids = append(ids, u.selectLive(segments)...)
		} else {
			ids = append(ids, u.deps.Store.LiveOfTopic(uid)...)
		}
	}
	return ids
}

// selectLive removes the duplicates from ids, and the segments without a live replica.
func (u *Upkeep) selectLive(ids []storage.SegmentID) []storage.SegmentID {
	seen := map[storage.SegmentID]bool{}
	return slices.DeleteFunc(ids, func(id storage.SegmentID) bool {
		duplicate := seen[id]
		seen[id] = true
		return duplicate || !u.deps.Store.IsLive(id)
	})
}

// Settled reports whether all replicas found at startup have been checked, so that followers have
// resumed.
func (u *Upkeep) Settled() bool { return u.settled.Load() }

// Finish applies the metadata to the local unsealed replicas. It completes and seals those of
// sealed segments, and drops those of abandoned ones. It never touches a replica that the metadata
// does not mention.
func (u *Upkeep) Finish(ctx context.Context) { u.finishReplicas(ctx, u.deps.Store.Live()) }

// finishReplicas returns the replicas that must be checked again even if nothing changes.
func (u *Upkeep) finishReplicas(ctx context.Context, ids []storage.SegmentID) (unfinished []storage.SegmentID) {
	finished := make([]bool, len(ids))
	each.Run(len(ids), finishConcurrency, func(i int) {
		jobs.Try(ctx, jobs.Topic(ids[i].Range.Topic), func() { finished[i] = u.finishReplica(ctx, ids[i]) })
	})
	for i, id := range ids {
		if !finished[i] {
			unfinished = append(unfinished, id)
		}
	}
	return unfinished
}

func (u *Upkeep) finishReplica(ctx context.Context, id storage.SegmentID) (finished bool) {
	// The cache is enough here. This function truncates or drops a replica only because of a seal,
	// which is final, and leaves it alone if the cache lacks its segment (INV-R8).
	t, ok := u.deps.ControlPlane.CachedTopicByUID(id.Range.Topic)
	if !ok || t.IsDiscarded() {
		return true
	}
	seg := t.Segment(id)
	if seg == nil {
		return true
	}
	var err error
	switch seg.State {
	case metadata.SegmentSealed:
		if err = u.sealReplica(ctx, t, seg); err == nil {
			u.incomplete.remove(id)
		}
	case metadata.SegmentAbandoned:
		// The segment was sealed empty, so all waiting appends are past its end. They are rejected,
		// and their producers retry them.
		u.deps.Local.ResolveAsUnknown(id, seg.End)
		if err = u.deps.Keeper.Protect(id); err == nil {
			err = u.deps.Own.Drop(ctx, id)
		}
	case metadata.SegmentOpen:
		switch {
		case u.deps.Local.Fenced(id):
			// A seal is in progress, or its coordinator has crashed. The replica never accepts an
			// append again, so keep requesting the seal until the metadata has it (INV-S10).
			u.deps.RequestSeal(id, replication.ReasonFenced)
			return false
		case seg.Primary() != u.deps.Self && slices.Contains(seg.Replicas, u.deps.Self):
			err = u.deps.Local.Rejoin(ctx, id) // a no-op except after a restart
			if err == nil {
				u.unusable.noteRejoined(id)
			}
		}
	}
	switch {
	case err == nil, ctx.Err() != nil, errors.Is(err, storage.ErrUnknownSegment), errors.Is(err, storage.ErrFenced),
		errors.Is(err, storage.ErrSealed):
	case errors.Is(err, storage.ErrUnavailable), errors.Is(err, storage.ErrOverloaded),
		errors.Is(err, storage.ErrDiskFull):
		u.deps.Logger.DebugContext(ctx, "cannot finalize the replica yet; will retry",
			"segment", id.String(), "error", err)
	case seg.State == metadata.SegmentSealed &&
		(errors.Is(err, storage.ErrDamaged) || errors.Is(err, storage.ErrCorrupt)):
		u.deps.Logger.WarnContext(ctx, "local replica is damaged; repairing it", "segment", id.String(), "error", err)
		u.unusable.add(id, true)
		u.Damaged(id)
	case seg.State == metadata.SegmentOpen && !errors.Is(err, storage.ErrStorageFailed):
		u.markUnusable(ctx, id, true, err) // its file is damaged, or cannot be read
	default:
		u.deps.Logger.ErrorContext(ctx, "failed to finalize the replica", "segment", id.String(), "error", err)
	}
	return err == nil
}

// sealReplica seals the local replica at the end in the metadata. If necessary, it first fences the
// replica and fetches missing data from another one.
func (u *Upkeep) sealReplica(ctx context.Context, t *metadata.Topic, seg *metadata.Segment) error {
	// The steps below truncate or drop the replica, so first save any records that the cluster has
	// lost.
	if err := u.deps.Keeper.Protect(seg.ID); err != nil {
		return err
	}
	end, _, digest := seg.Remaining()
	if !seg.HasData() { // all of it was declared lost
		return u.deps.Own.Drop(ctx, seg.ID)
	}
	// Seal acknowledges the waiting appends within the end. After these seals, fewer replicas than
	// a quorum may have them, so they get an unknown outcome instead.
	if seg.BelowQuorum || seg.SealReason == metadata.SealOperator {
		u.deps.Local.ResolveAsUnknown(seg.ID, end)
	}
	err := u.deps.Own.Seal(ctx, seg.ID, end, digest)
	if errors.Is(err, storage.ErrConflict) {
		// The replica may have missed the fence, because a seal does not need all replicas.
		if _, ferr := u.deps.Own.Fence(ctx, seg.ID, nil); ferr != nil {
			return ferr
		}
		err = u.deps.Own.Seal(ctx, seg.ID, end, digest)
	}
	if !errors.Is(err, storage.ErrGap) {
		return err
	}
	// The replica is shorter than the sealed end. After a restart, the fence verifies its file
	// before anything is appended to it.
	fenced, err := u.deps.Own.Fence(ctx, seg.ID, nil)
	if err != nil {
		return err
	}
	u.catchUps <- struct{}{} // every holder returns when ctx is done
	defer func() { <-u.catchUps }()
	err = u.catchUp(ctx, seg)
	if errors.Is(err, storage.ErrDiskFull) {
		// Any records after the fenced end have just been copied from another replica.
		return u.catchUpOrWithdraw(ctx, t, seg, fenced.End)
	}
	return err
}

// catchUpOrWithdraw gives up a short replica, unless it fits by now. A disk that fills up leaves
// many replicas nearly complete. They take turns here, so that the space of one completes the rest.
func (u *Upkeep) catchUpOrWithdraw(
	ctx context.Context, t *metadata.Topic, seg *metadata.Segment, held storage.End,
) error {
	u.withdrawal <- struct{}{} // every holder returns when ctx is done
	defer func() { <-u.withdrawal }()
	err := u.catchUp(ctx, seg)
	if !errors.Is(err, storage.ErrDiskFull) {
		return err
	}
	if refusal := u.withdraw(ctx, t, seg, held); refusal != nil {
		return errors.Join(err, refusal)
	}
	// Otherwise new segments would take the freed space, and be given up in turn, without end.
	u.deps.Store.StayFullWithout(seg.ID)
	u.givenUp.Store(new(seg.ID))
	if u.confirmReassigned(ctx, t, seg.ID) { // or else Heal deletes it later
		u.dropReassigned(ctx, seg.ID)
	}
	return nil
}

// reviewGivenUp lets new segments take the space of a replica that was given up, once its segment
// is deleted or uploaded. Had the replica stayed, its space could be freed by now.
func (u *Upkeep) reviewGivenUp() {
	id := u.givenUp.Load()
	if id == nil {
		return
	}
	seg := u.findRetained(*id)
	if (seg == nil || seg.Object != nil) && u.givenUp.CompareAndSwap(id, nil) {
		u.deps.Store.ForgetRefusals()
	}
}

// catchUp fetches the missing data of a fenced replica, and seals it.
func (u *Upkeep) catchUp(ctx context.Context, seg *metadata.Segment) error {
	done, err := u.deps.Healer.AdmitCatchUp(seg)
	if err != nil {
		return err
	}
	defer done()
	end, _, digest := seg.Remaining()
	// Any other replica may supply the rest, because Seal compares the result with the digest in
	// the metadata.
	for _, b := range seg.Replicas {
		if b == u.deps.Self {
			continue
		}
		_, _, xerr := u.deps.Own.Extend(ctx, seg.ID, b, end)
		if xerr == nil {
			return u.deps.Own.Seal(ctx, seg.ID, end, digest)
		}
		if !errors.Is(xerr, rpc.ErrHolderFailed) {
			return xerr
		}
		u.deps.Logger.DebugContext(ctx, "failed to fetch missing data from a replica",
			"segment", seg.ID.String(), "broker", b.String(), "error", xerr)
	}
	return fmt.Errorf("the replica of %s is incomplete, and no other replica is readable: %w",
		seg.ID, storage.ErrUnavailable)
}
