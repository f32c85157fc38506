package upkeep

import (
	"context"
	"errors"
	"iter"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/controlplane/workqueue"
	"github.com/malachilog/malachi/storage"
)

const (
	healEvery = 5 * time.Second
	// minHealInterval applies while scans are cheap and nothing has failed. A producer's retry
	// waits for the repair of a thin segment.
	minHealInterval = time.Second
	// minWalkInterval is the least time between two scans or scrubs of replicas that have not
	// changed. See workqueue.WalkInterval.
	minWalkInterval = time.Minute
	// busyHealInterval applies for healEvery after a scan that repaired a replica, because the
	// coordinators assign a backlog in portions.
	busyHealInterval = 500 * time.Millisecond
	// The repair of one replica gets healTimeout, plus the time that it takes at minHealRate bytes
	// per second.
	healTimeout = 10 * time.Minute
	minHealRate = 32 << 10
	// largeReplica is the size from which the repair rate alone paces a repair. Smaller ones cost
	// mostly fsyncs. Three large ones fit a Pool, so that copying continues while one is verified.
	largeReplica = 4 * slotBytes
	// scrubRate is the read rate of the scrubber, in bytes per second.
	scrubRate = 16 << 20
)

// suspects is the set of local replicas that failed verification.
type suspects struct {
	mu   sync.Mutex
	ids  map[storage.SegmentID]bool
	wake chan struct{}
}

// Damaged schedules the repair of the local replica of a sealed segment. It does not block.
func (u *Upkeep) Damaged(id storage.SegmentID) {
	u.suspects.mu.Lock()
	defer u.suspects.mu.Unlock()
	if len(u.suspects.ids) < 10_000 {
		u.suspects.ids[id] = true
	}
	select {
	case u.suspects.wake <- struct{}{}:
	default:
	}
}

// retryLater schedules a replica for the next scan, without triggering that scan early.
func (s *suspects) retryLater(id storage.SegmentID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.ids[id] = true
}

func (s *suspects) takeAll() map[storage.SegmentID]bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	out := s.ids
	s.ids = map[storage.SegmentID]bool{}
	return out
}

// healLoop runs Heal for the ranges that change, have a damaged replica or have work left. It scans
// all replicas only to find files that were lost.
func (u *Upkeep) healLoop(ctx context.Context) {
	queue := workqueue.NewQueue(u.deps.ControlPlane.Watch().IgnoreLeaders(), 0)
	defer queue.Close()
	queue.FullScanInterval = minWalkInterval
	next := time.NewTimer(healEvery)
	defer next.Stop()
	var repaired time.Time
	var left watch.Changes
	for {
		select {
		case <-ctx.Done():
			return
		case <-next.C:
		case <-u.suspects.wake:
		}
		began, topics := time.Now(), workqueue.Join(queue.Take(nil), left)
		result := u.Heal(ctx, topics)
		if left = result.Left; topics.All && !left.All {
			queue.FullScanInterval = workqueue.WalkInterval(result.Listed, minWalkInterval)
		}
		switch {
		case result.Busy:
			repaired = time.Now()
			next.Reset(busyHealInterval)
		case left.All || len(left.Topics) > 0:
			next.Reset(healEvery)
		case time.Since(repaired) < healEvery:
			next.Reset(busyHealInterval)
		default:
			next.Reset(pause.ScanInterval(time.Since(began), minHealInterval, healEvery))
		}
	}
}

// HealResult is the outcome of one scan.
type HealResult struct {
	// Listed is the number of replicas that were on the disk.
	Listed int
	// Left holds the ranges that had work, which another scan must confirm or retry.
	Left watch.Changes
	// Busy means that the next scan should follow soon.
	Busy bool
}

// Heal scans the local replicas of some ranges, and of those with a damaged replica. It rebuilds
// missing or damaged ones and deletes those that were reassigned.
func (u *Upkeep) Heal(ctx context.Context, topics watch.Changes) HealResult {
	damaged, isPlanned := u.suspects.takeAll(), false
	defer func() {
		if isPlanned {
			return
		}
		// The scan has ended early, with an error or a panic. These replicas will not be reported
		// as damaged again, so keep them for the next scan.
		for id := range damaged {
			u.suspects.retryLater(id)
		}
	}()
	topics = workqueue.Join(topics, describeAsChanges(maps.Keys(damaged)))
	if !topics.All && len(topics.Topics) == 0 {
		return HealResult{}
	}
	onDisk, err := workqueue.ListReplicas(topics, u.deps.Store)
	if err != nil {
		u.deps.Logger.WarnContext(ctx, "failed to list local replicas", "error", err)
		return HealResult{Left: topics}
	}
	held := make(map[storage.SegmentID]bool, len(onDisk))
	for _, id := range onDisk {
		held[id] = true
	}
	// found collects the replicas that the next scan must visit again.
	var found []storage.SegmentID
	if !u.collectOmitted(ctx, held) {
		found = onDisk
	}
	var repairs []repair
	// The loop visits segments in the metadata, and not files, so it never deletes a replica only
	// because the metadata does not mention it (INV-R8).
	for t, seg := range listSealed(workqueue.TopicsWithDrains(topics, u.deps.ControlPlane, u.deps.Topics), topics) {
		isListed := slices.Contains(seg.Replicas, u.deps.Self)
		isIncoming := slices.Contains(seg.Incoming(), u.deps.Self)
		needsRebuild := isListed && (!held[seg.ID] || damaged[seg.ID])
		switch {
		case seg.DeleteTime() != 0:
		// The sweep deletes the replicas of an expired segment, so a repair must not bring one
		// back.
		case isListed && !isIncoming && !damaged[seg.ID] && u.deps.Store.IsLive(seg.ID):
		// The replica is not sealed locally yet. Finish completes it.
		case needsRebuild, isIncoming:
			repairs = append(repairs, repair{t, seg, isIncoming})
			found = append(found, seg.ID)
		case !isListed && held[seg.ID]:
			// The cache says that the replica has moved away. A deletion needs a linearizable read.
			found = append(found, seg.ID)
			jobs.Try(ctx, jobs.Topic(t.UID), func() {
				if u.confirmReassigned(ctx, t, seg.ID) {
					u.dropReassigned(ctx, seg.ID)
				}
			})
		}
		if ctx.Err() != nil {
			break
		}
	}
	found = append(found, u.dropFolded(ctx, held)...)
	isPlanned = true
	return HealResult{len(onDisk), describeAsChanges(slices.Values(found)), u.runRepairs(ctx, repairs, u.listUrgent)}
}

// describeAsChanges returns changes that make the ranges of segments due.
func describeAsChanges(ids iter.Seq[storage.SegmentID]) watch.Changes {
	segments := map[storage.TopicUID][]storage.SegmentID{}
	for id := range ids {
		segments[id.Range.Topic] = append(segments[id.Range.Topic], id)
	}
	return watch.Changes{Topics: slices.Collect(maps.Keys(segments)), Segments: segments}
}

// collectOmitted saves the records that the cluster has lost, and reports success.
func (u *Upkeep) collectOmitted(ctx context.Context, held map[storage.SegmentID]bool) bool {
	err := u.deps.Keeper.Collect(ctx, slices.Collect(maps.Keys(held)))
	if err != nil && ctx.Err() == nil && !errors.Is(err, storage.ErrUnavailable) {
		u.deps.Logger.WarnContext(ctx, "failed to save records that the cluster has lost; will retry",
			"error", err)
	}
	return err == nil
}

// isUrgent reports whether producers' retries wait for the repair of a segment.
func isUrgent(seg *metadata.Segment) bool { return seg.BelowQuorum && seg.Object == nil }

// listUrgent returns the urgent segments that this broker has to fetch.
func (u *Upkeep) listUrgent() (repairs []repair) {
	for t, seg := range Sealed(u.deps.Topics) {
		if isUrgent(seg) && seg.DeleteTime() == 0 && slices.Contains(seg.Incoming(), u.deps.Self) {
			repairs = append(repairs, repair{t, seg, true})
		}
	}
	return repairs
}

// dropFolded deletes the local replicas of folded segments, and returns those that it found. An
// unfolded segment can get replicas again, so the cache is not enough.
func (u *Upkeep) dropFolded(ctx context.Context, held map[storage.SegmentID]bool) (found []storage.SegmentID) {
	for id := range held {
		t, ok := u.deps.ControlPlane.CachedTopicByUID(id.Range.Topic)
		if !ok || t.FoldedAt(id) == nil || ctx.Err() != nil {
			continue
		}
		found = append(found, id)
		if now, err := controlplane.Reread(ctx, u.deps.ControlPlane, t); err == nil && now.FoldedAt(id) != nil {
			u.dropReassigned(ctx, id)
		}
	}
	return found
}

func (u *Upkeep) dropReassigned(ctx context.Context, id storage.SegmentID) {
	err := u.deps.Keeper.Protect(id)
	if err == nil {
		err = u.deps.Own.Drop(ctx, id)
	}
	if err != nil && ctx.Err() == nil {
		u.deps.Logger.WarnContext(ctx, "failed to delete a reassigned replica", "segment", id.String(), "error", err)
	}
}

// repair is a replica that this broker has to fetch.
type repair struct {
	topic    *metadata.Topic
	seg      *metadata.Segment
	incoming bool
}

// runRepairs rebuilds replicas, and reports whether one was completed. The order follows the risk:
//
// A thin segment without an object starts at once, in a pool of its own, because producers wait for
// it. A round can take long, so urgent is polled for more of these until the round ends.
//
// The other segments without an object come next, because only their replicas protect them.
//
// Uploaded segments come last. They are safe already, and their repair may wait for a bucket that
// hangs, so they may only start during a limited time.
func (u *Upkeep) runRepairs(ctx context.Context, repairs []repair, urgent func() []repair) (busy bool) {
	var arrived atomic.Bool
	pool, urgentPool := NewPool(), NewPool()
	defer pool.Wait() // after a panic, no repair may overlap with the next round
	defer urgentPool.Wait()
	start := func(admit context.Context, pool *Pool, r repair) {
		size := min(SizeOf(r.seg), largeReplica)
		// Small repairs that are not urgent yield to live writes. The repair rate paces large ones.
		yields := !isUrgent(r.seg) && size < largeReplica
		if yields && u.deps.Pacer.Busy() {
			size = PoolSize * slotBytes // it runs alone
		}
		if !pool.Start(admit, size, func() {
			began := time.Now()
			returned := jobs.Try(ctx, jobs.Topic(r.topic.UID), func() {
				if u.healReplica(ctx, r.topic, r.seg, r.incoming) {
					arrived.Store(true)
				}
			})
			if !returned {
				u.suspects.retryLater(r.seg.ID)
			}
			if yields {
				u.deps.Pacer.Yield(admit, began)
			}
		}) {
			u.suspects.retryLater(r.seg.ID)
		}
	}
	var local, tiered []repair
	inPool := map[storage.SegmentID]bool{}
	for _, r := range repairs {
		inPool[r.seg.ID] = !isUrgent(r.seg)
		switch {
		case r.seg.Object != nil:
			tiered = append(tiered, r)
		case r.seg.BelowQuorum:
			start(ctx, urgentPool, r)
		default:
			local = append(local, r)
		}
	}
	round, endRound := context.WithCancel(ctx)
	var watcher each.Group
	defer watcher.Wait()
	defer endRound()
	watcher.Go(func() {
		// Two repairs of one replica must not overlap. The urgent pool is therefore drained before
		// each poll, and the segments of the other pool are skipped.
		urgentPool.Wait()
		for pause.For(round, minHealInterval) == nil {
			for _, r := range urgent() {
				if !inPool[r.seg.ID] {
					start(ctx, urgentPool, r)
				}
			}
			urgentPool.Wait()
		}
	})
	for _, r := range local {
		start(ctx, pool, r)
	}
	pool.Wait()
	admit, cancel := context.WithTimeout(ctx, healEvery)
	defer cancel()
	for _, i := range rand.Perm(len(tiered)) { // one that always fails must not starve the rest
		start(admit, pool, tiered[i])
	}
	pool.Wait()
	endRound()
	watcher.Wait()
	return arrived.Load()
}

// confirmReassigned checks with a linearizable read that a sealed segment has no replica on this
// broker. After a restart, the cache can be older than the assignment that created the replica.
func (u *Upkeep) confirmReassigned(ctx context.Context, t *metadata.Topic, id storage.SegmentID) bool {
	now, err := controlplane.Reread(ctx, u.deps.ControlPlane, t)
	if err != nil {
		return false
	}
	seg := now.Segment(id)
	return seg != nil && seg.State == metadata.SegmentSealed && !slices.Contains(seg.Replicas, u.deps.Self) &&
		!slices.Contains(seg.Incoming(), u.deps.Self)
}

// healReplica rebuilds one replica, and confirms it in the metadata if it is incoming. It reports
// success.
func (u *Upkeep) healReplica(ctx context.Context, t *metadata.Topic, seg *metadata.Segment, isIncoming bool) bool {
	work, cancel := context.WithTimeout(ctx, healTimeout+time.Duration(SizeOf(seg)/minHealRate)*time.Second)
	defer cancel()
	// The repair can replace the local file, so first save any records that the cluster has lost.
	err := u.deps.Keeper.Protect(seg.ID)
	if err == nil {
		err = u.deps.Healer.Heal(work, seg)
	}
	if errors.Is(err, storage.ErrDiskFull) {
		refusal := u.withdrawUnrepaired(work, t, seg)
		if refusal == nil {
			return false
		}
		err = errors.Join(err, refusal)
	}
	if err != nil {
		if ctx.Err() == nil {
			u.deps.Logger.WarnContext(ctx, "failed to repair the replica; will retry",
				"topic", t.Name, "segment", seg.ID.String(), "error", err)
		}
		u.suspects.retryLater(seg.ID)
		return false
	}
	u.incomplete.remove(seg.ID)
	u.unusable.remove(seg.ID)
	if !isIncoming {
		return true
	}
	// The replica is verified and durable, so it may now count (INV-R12). After a crash before this
	// command, it is still incoming, and the next scan verifies and confirms it.
	_, err = u.deps.ControlPlane.UpdateReplicas(ctx, metadata.UpdateReplicas{
		TopicName:     t.Name,
		Topic:         t.UID,
		Segment:       seg.ID,
		ExpectVersion: uint64(seg.ReplicaVersion),
		Change:        metadata.ReplicaConfirm,
		Broker:        u.deps.Self,
		Boot:          u.deps.Boot,
	})
	if err != nil && ctx.Err() == nil && !errors.Is(err, storage.ErrConflict) {
		u.deps.Logger.WarnContext(ctx, "failed to confirm the new replica; will retry",
			"segment", seg.ID.String(), "error", err)
	}
	return err == nil
}

// withdrawUnrepaired gives up a missing or corrupt replica for which the disk has no room.
func (u *Upkeep) withdrawUnrepaired(ctx context.Context, t *metadata.Topic, seg *metadata.Segment) error {
	held, _, _ := seg.Remaining() // any batch of a corrupt file may be intact
	hasNoFile := errors.Is(u.deps.Healer.CheckCopy(seg, nil), storage.ErrUnknownSegment)
	if hasNoFile {
		held = storage.EndBefore(seg.Base)
	}
	return u.withdraw(ctx, t, seg, held)
}

// scrubLoop continuously verifies the local sealed replicas at a low rate, and schedules repairs.
func (u *Upkeep) scrubLoop(ctx context.Context) {
	for ctx.Err() == nil {
		scrubbed := 0
		for _, seg := range Sealed(u.deps.Topics) {
			if slices.Contains(seg.Replicas, u.deps.Self) && !u.deps.Store.IsLive(seg.ID) {
				jobs.Try(ctx, jobs.Topic(seg.ID.Range.Topic), func() { u.scrubReplica(ctx, seg) })
				scrubbed++
			}
			if ctx.Err() != nil {
				break
			}
		}
		_ = pause.For(ctx, workqueue.WalkInterval(scrubbed, minWalkInterval))
	}
}

// paceScrub returns a function that waits until the scrubber may have read n more bytes.
func paceScrub(ctx context.Context) func(n int) error {
	return func(n int) error {
		_ = pause.For(ctx, time.Duration(n)*time.Second/scrubRate)
		return ctx.Err()
	}
}

func (u *Upkeep) scrubReplica(ctx context.Context, seg *metadata.Segment) {
	err := u.deps.Healer.CheckCopy(seg, paceScrub(ctx))
	switch {
	case err == nil, ctx.Err() != nil, errors.Is(err, storage.ErrUnknownSegment):
	case errors.Is(err, storage.ErrCorrupt):
		u.deps.Logger.WarnContext(ctx, "local replica is corrupt; repairing it",
			"segment", seg.ID.String(), "error", err)
		u.Damaged(seg.ID)
	default:
		u.deps.Logger.WarnContext(ctx, "failed to scrub the local replica", "segment", seg.ID.String(), "error", err)
	}
}
