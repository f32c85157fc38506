package retention

import (
	"cmp"
	"context"
	"errors"
	"math"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/controlplane/workqueue"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/claim"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// evictLoop removes this broker from the replica sets of evicted segments. Each broker first
// verifies the object itself, because the uploader may have seen a different bucket, such as an
// unshared directory.
func (s *Service) evictLoop(ctx context.Context) {
	evictions := objectstore.NewPipeline(ctx)
	defer evictions.Stop()
	s.topics.ScanLoop(ctx, func(_ context.Context, t *metadata.Topic) storage.Time {
		next := storage.Never
		for seg := range topics.SealedSegments(t) {
			// If some replicas are to stay, repair chooses them: it knows which brokers leave.
			isSurplus := seg.LocalWanted == 0 && slices.Contains(seg.Replicas, s.topics.Self)
			if !isSurplus || seg.Object == nil || seg.Outdated() || seg.DeleteTime() != 0 {
				continue
			}
			next = workqueue.Again
			stopped := evictions.Add(buckets.BufferBytes(seg), func(ctx context.Context) func() error {
				var err error
				jobs.Try(ctx, jobs.Topic(t.UID), func() { err = s.evictIfSafe(ctx, t, seg) })
				isExpected := errors.Is(err, storage.ErrConflict) || errors.Is(err, claim.ErrWaiting)
				if err != nil && ctx.Err() == nil && !isExpected && s.warnings.Allow("evict") {
					s.log.WarnContext(ctx, "failed to evict a local replica",
						"topic", t.Name, "segment", seg.ID.String(), "error", err)
				}
				return ctx.Err
			})
			if stopped != nil {
				break
			}
		}
		return next
	}, func(context.Context, watch.Changes) { _ = evictions.Wait() }, nil) // it fails only when the loop ends
}

// evictIfSafe verifies the object and removes this broker from the replica set. The repair loop
// then deletes the file.
func (s *Service) evictIfSafe(ctx context.Context, t *metadata.Topic, seg *metadata.Segment) error {
	if err := s.deps.CheckEvictable(ctx, seg); err != nil {
		return err
	}
	return s.dropLocalReplica(ctx, t, seg)
}

func (s *Service) dropLocalReplica(ctx context.Context, t *metadata.Topic, seg *metadata.Segment) error {
	_, err := s.deps.ControlPlane.UpdateReplicas(ctx, metadata.UpdateReplicas{
		TopicName: t.Name, Topic: t.UID, Segment: seg.ID, ExpectVersion: uint64(seg.ReplicaVersion),
		Change: metadata.ReplicaDrop, Broker: s.topics.Self, Wanted: metadata.MaxReplicas,
	})
	return err
}

// diskCheckInterval is how often free space is checked.
const diskCheckInterval = 5 * time.Second

// diskPressureLoop evicts uploaded segments, oldest first, when the disk is low on space. It
// overrides local retention and does not need a trusted clock.
func (s *Service) diskPressureLoop(ctx context.Context) {
	tick := time.NewTicker(diskCheckInterval)
	defer tick.Stop()
	checked := uint64(math.MaxUint64) // the most free space since the last keepOutageRoom
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
			if room := s.deps.BytesToFree(); room > 0 {
				s.MakeRoom(ctx, room)
				s.reclaimHidden(ctx)
				s.reclaimLanes(ctx)
			} else if free, known := s.deps.FreeBytes(); known && free < checked-checked/64 {
				checked = free // so that an idle broker does not list its segments
				s.keepOutageRoom(ctx, free)
			} else if known {
				checked = max(checked, free)
			}
		}
	}
}

// reclaimHidden calls deleteHiddenEarly for all topics. A blocked range must not delay evictions.
func (s *Service) reclaimHidden(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, diskCheckInterval)
	defer cancel()
	for t := range s.topics.All() {
		jobs.Try(ctx, jobs.Topic(t.UID), func() { s.deleteHiddenEarly(ctx, t) })
	}
}

// reclaimLanes moves the lanes out of the uploaded segments whose last replica stays here only for
// them, so that the next round can evict that replica. It waits until nothing else can be evicted.
func (s *Service) reclaimLanes(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, diskCheckInterval)
	defer cancel()
	kept := s.listKeptForLanes()
	if len(kept) == 0 || s.topics.Paused() || !s.isWorthEvicting(kept) {
		return
	}
	if copies, _ := s.listLocalCopies(ctx); len(copies) > 0 {
		return
	}
	for _, c := range kept {
		users := c.topic.FindProducerTableUsers(c.topic.Range(c.seg.ID.Range), nil)
		err := s.deps.SealWithTables(ctx, c.topic, users)
		if ctx.Err() != nil {
			return
		}
		if err != nil && s.warnings.Allow("lanes") {
			s.log.WarnContext(ctx, "failed to write a producer table before an eviction; will retry",
				"topic", c.topic.Name, "error", err)
		}
	}
}

func (s *Service) listKeptForLanes() (kept []localCopy) {
	onlyHere := []storage.BrokerID{s.topics.Self}
	for t := range s.topics.All() {
		for _, r := range t.Ranges() {
			seg := topics.FindLanes(t, r)
			if seg != nil && seg.Object != nil && !seg.HasOnlyControls() && slices.Equal(seg.Replicas, onlyHere) {
				kept = append(kept, localCopy{t, seg})
			}
		}
	}
	return kept
}

// MakeRoom evicts local replicas totaling room bytes; the repair loop then deletes the files. While
// tiering is paused it only logs a warning.
func (s *Service) MakeRoom(ctx context.Context, room uint64) {
	if s.topics.Paused() {
		if s.warnings.Allow("full") {
			s.log.WarnContext(ctx, "disk space is low, but local replicas cannot be evicted while tiering is paused",
				"needed", room, "what_to_do", "malachi tiering resume")
		}
		return
	}
	copies, lastResort := s.listLocalCopies(ctx)
	if s.isWorthEvicting(lastResort) {
		copies = append(copies, lastResort...)
	}
	count, bytes, why := s.evictOldest(ctx, copies, room)
	if why != nil && bytes < room {
		s.log.WarnContext(ctx, "disk space is low, and some local replicas could not be evicted",
			"needed", room, "made", bytes, "error", why)
	}
	if count > 0 {
		s.log.InfoContext(ctx, "evicted local replicas of uploaded segments to free disk space",
			"copies", count, "bytes", bytes, "needed", room)
	}
}

// isWorthEvicting reports whether some copies would add at least an eighth to the free space above
// the reserve. On a disk that other data keeps low, quiet ranges thus keep their newest segments.
func (s *Service) isWorthEvicting(copies []localCopy) bool {
	var total uint64
	for _, c := range copies {
		total += c.seg.Object.Bytes
	}
	free, known := s.deps.FreeBytes()
	return known && total >= free/8
}

// keepOutageRoom evicts until the copies without a local retention take no more space than is free.
// Nothing can be evicted during a bucket outage, so they must not fill the disk before one.
func (s *Service) keepOutageRoom(ctx context.Context, free uint64) {
	if s.topics.Paused() {
		return
	}
	var unlimited []localCopy
	var used uint64
	copies, _ := s.listLocalCopies(ctx)
	for _, c := range copies {
		if p := s.topics.Policy(c.topic); p.Resolved && p.Tiering && !p.LocalAge.On && !p.LocalBytes.On {
			unlimited, used = append(unlimited, c), used+c.seg.Object.Bytes
		}
	}
	if used > free {
		_, _, _ = s.evictOldest(ctx, unlimited, (used-free)/2) // the status reports a failing bucket
	}
}

// localCopy is this broker's replica of an uploaded segment.
type localCopy struct {
	topic *metadata.Topic
	seg   *metadata.Segment
}

// listLocalCopies returns the copies that may be evicted, oldest first. It returns those with
// tiering.Action.LastResort separately and largest first, so that few ranges depend on the bucket.
func (s *Service) listLocalCopies(ctx context.Context) (copies, lastResort []localCopy) {
	for t := range s.topics.All() {
		jobs.Try(ctx, jobs.Topic(t.UID), func() {
			for _, a := range s.evictionCandidates(t) {
				if c := (localCopy{t, t.Segment(a.Segment)}); a.LastResort {
					lastResort = append(lastResort, c)
				} else {
					copies = append(copies, c)
				}
			}
		})
	}
	slices.SortStableFunc(copies, func(a, b localCopy) int { return cmp.Compare(a.seg.SealTime, b.seg.SealTime) })
	slices.SortStableFunc(lastResort, func(a, b localCopy) int { return cmp.Compare(b.seg.DataBytes, a.seg.DataBytes) })
	return copies, lastResort
}

// evictOldest evicts the first copies that total room bytes. why is the last failure, if any.
func (s *Service) evictOldest(ctx context.Context, all []localCopy, room uint64) (count int, bytes uint64, why error) {
	failed := map[string]bool{}                                   // buckets to skip for the rest of this round
	evictions, started := objectstore.NewPipeline(ctx), uint64(0) // bytes, without those that have failed
	defer evictions.Stop()
	for _, j := range all {
		if started >= room {
			_ = evictions.Wait() // no task returns an error
		}
		if started >= room || ctx.Err() != nil {
			break
		}
		if failed[j.seg.Object.Bucket] {
			continue
		}
		started += j.seg.Object.Bytes
		_ = evictions.Add(buckets.BufferBytes(j.seg), func(ctx context.Context) func() error {
			err := jobs.ErrPanicked
			jobs.Try(ctx, jobs.Topic(j.topic.UID), func() { err = s.evictForSpace(ctx, j.topic, j.seg) })
			return func() error {
				if err == nil {
					count, bytes = count+1, bytes+j.seg.Object.Bytes
					return nil
				}
				started -= j.seg.Object.Bytes
				if !errors.Is(err, storage.ErrConflict) {
					why = err
					// One bad object does not affect the others.
					failed[j.seg.Object.Bucket] = !errors.Is(err, storage.ErrCorrupt) &&
						!errors.Is(err, jobs.ErrPanicked)
				}
				return nil
			}
		})
	}
	_ = evictions.Wait()
	return count, bytes, why
}

// evictionCandidates returns the local replicas that may be evicted under disk pressure.
func (s *Service) evictionCandidates(t *metadata.Topic) (out []tiering.Action) {
	countLocal := func(seg *metadata.Segment) int {
		if slices.Contains(seg.Replicas, s.topics.Self) {
			return 1
		}
		return 0
	}
	plan := tiering.NewPlan(tiering.Input{
		Now:         s.topics.Now(),
		Policy:      s.topics.Policy(t),
		BytesToFree: math.MaxUint64,
		Ranges:      topics.Ranges(t, countLocal),
		OmitReasons: true,
	})
	for _, a := range plan.Actions {
		if a.Kind == tiering.Evict {
			out = append(out, a)
		}
	}
	return out
}

// evictForSpace lowers an uploaded segment's target replica count and removes this broker's
// replica.
func (s *Service) evictForSpace(ctx context.Context, t *metadata.Topic, seg *metadata.Segment) error {
	if err := s.deps.CheckEvictable(ctx, seg); err != nil {
		return err
	}
	now, err := s.deps.ControlPlane.Tier(ctx, &metadata.DropLocal{
		TopicName:     t.Name,
		Topic:         t.UID,
		Segment:       seg.ID,
		ExpectVersion: uint64(seg.ReplicaVersion),
		Wanted:        len(seg.Replicas) - 1,
	})
	if err != nil {
		return err
	}
	return s.dropLocalReplica(ctx, t, now)
}
