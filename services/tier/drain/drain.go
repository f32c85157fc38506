// Package drain ends the drains of deleted topics: see metadata.Drain. The segment coordinator
// seals a draining topic, and package upload uploads it. Here, the topic's coordinator backs up its
// groups, and ends the drain once the bucket has everything. A broker that needs the disk space
// gives up its own replicas, and ends the drain only if no other broker has the records.
//
// Run owns the goroutines. No progress is stored, because every step can be repeated after a crash
// or by another coordinator.
package drain

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/tier/manifests"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
)

const (
	// stepTimeout limits one attempt of a step, and retryDelay follows a failure.
	stepTimeout, retryDelay = 30 * time.Second, 5 * time.Second
	// firstPoll is short, because most drains have only empty segments to seal.
	firstPoll = 20 * time.Millisecond
)

// ControlPlane records the end of a drain.
type ControlPlane interface {
	EndDrain(context.Context, metadata.EndDrain) error
	ReadState(context.Context) (*root.State, error)
	ReadAll(context.Context) (*metadata.Catalog, error)
}

// Disk is this broker's storage. See tier.Disk for the contracts.
type Disk interface {
	SpaceToFree() uint64
	FreeBytes() (_ uint64, known bool)
	Info(storage.SegmentID) (rangelog.Info, error)
	Drop(context.Context, storage.SegmentID) error
}

// Deps are a Service's collaborators.
type Deps struct {
	Topics       *topics.View
	Manifests    *manifests.Service
	ControlPlane ControlPlane
	Disk         Disk
	// ClaimLost is buckets.Buckets.ClaimLost.
	ClaimLost func(url string) bool
	// GiveUpReplicas is repair.Service.GiveUpDrain.
	GiveUpReplicas func(context.Context, *metadata.Topic) (isLeaving bool, _ error)
	Logger         *slog.Logger
}

// Service follows every draining topic on one broker.
type Service struct {
	deps     Deps
	topics   *topics.View
	followed sync.Map // the keys are topic UIDs
	warnings pause.Limiter

	mu       sync.Mutex
	backlog  backlog   // measured only while the broker is short of space
	lastLeft time.Time // when the broker last gave up a replica
}

// New returns the service. It does no I/O.
func New(deps Deps) *Service { return &Service{deps: deps, topics: deps.Topics} }

// Run follows the drains until ctx is done.
func (s *Service) Run(ctx context.Context) {
	var running jobs.Group
	defer running.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel() // after a panic, the wait would otherwise last as long as the drains
	w := s.topics.Watch().IgnoreLeaders()
	defer w.Close()
	round := time.NewTicker(topics.RoundInterval) // finds a topic that the cache lacked during a shard split
	defer round.Stop()
	changes := watch.Changes{All: true}
	for {
		for _, t := range s.topics.ListDraining(changes) {
			if _, isFollowed := s.followed.LoadOrStore(t.UID, nil); !isFollowed {
				running.Go(ctx, func() { s.followDrain(ctx, t.UID) })
			}
		}
		select {
		case <-ctx.Done():
			return
		case <-w.C():
			changes = w.Take()
		case <-round.C:
			changes = watch.Changes{All: true}
		}
	}
}

// drain is this broker's part in the drain of one topic.
type drain struct {
	*Service
	uid       storage.TopicUID
	firstSeen time.Time
	groupsAt  atomic.Pointer[root.Location] // where the groups were last saved

	// Owned by giveUpIfDue.
	shortSince time.Time                  // when the current shortage of space was first seen
	share      backlog                    // of Service.backlog
	offered    map[storage.SegmentID]bool // the replicas that the broker may have given up
}

// followDrain returns when the drain has ended. Its steps run concurrently, so that a hung bucket
// cannot keep the disk space, and a former bucket cannot delay an undelete.
func (s *Service) followDrain(ctx context.Context, uid storage.TopicUID) {
	defer s.followed.Delete(uid)
	d := &drain{Service: s, uid: uid, firstSeen: time.Now(), offered: map[storage.SegmentID]bool{}}
	defer d.setShare(backlog{})
	var writers jobs.Group
	defer writers.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	writers.Go(ctx, func() { d.repeatStep(ctx, d.recordDeletion) })
	writers.Go(ctx, func() { d.repeatStep(ctx, d.saveAndEnd) })
	d.repeatStep(ctx, d.giveUpIfDue)
	d.removeGivenUp(ctx)
}

// removeGivenUp deletes the files that upkeep had not deleted by the end of the drain. The removal
// of the topic visits only the listed replicas, and the sweep waits for that removal.
func (d *drain) removeGivenUp(ctx context.Context) {
	for id := range d.offered {
		// A topic that the cache merely lacks has no reason (INV-R8).
		if why, _ := d.topics.ObsoleteReason(metadata.Name{Segment: id}); why == "" || ctx.Err() != nil {
			continue
		}
		if err := d.deps.Disk.Drop(ctx, id); err != nil && d.warnings.Allow("remove") {
			d.deps.Logger.WarnContext(ctx, "failed to remove a replica of a deleted topic",
				"segment", id.String(), "error", err)
		}
	}
}

// repeatStep calls step with the topic's latest state, until it is done or the drain has ended.
func (d *drain) repeatStep(ctx context.Context, step func(context.Context, *metadata.Topic) (done bool, _ error)) {
	backoff := pause.Backoff{First: firstPoll, Max: topics.PollInterval}
	for {
		t := d.topics.Draining(d.uid)
		if t == nil {
			return
		}
		var done bool
		var err error
		returned := jobs.Try(ctx, jobs.Topic(d.uid), func() {
			ctx, cancel := context.WithTimeout(ctx, stepTimeout)
			defer cancel()
			done, err = step(ctx, t)
		})
		if done && err == nil {
			return
		}
		wait := backoff.Next()
		if err != nil || !returned {
			wait = retryDelay
		}
		if pause.For(ctx, wait) != nil {
			return
		}
		// The warning follows the pause, which the end of the drain interrupts. A step that has
		// failed only because of that end is thus not reported.
		if err != nil && d.warnings.Allow("step") {
			d.deps.Logger.WarnContext(ctx, "failed to drain a deleted topic; will retry",
				"topic", t.Name, "uid", t.UID.String(), "error", err)
		}
	}
}

// recordDeletion keeps a restore from reviving the topic while it drains (INV-B10).
func (d *drain) recordDeletion(ctx context.Context, t *metadata.Topic) (done bool, _ error) {
	if !d.topics.Leads(t.UID) {
		return false, nil
	}
	return true, d.deps.Manifests.WriteTombstone(ctx, t)
}

// saveAndEnd ends the drain once the bucket has the records, the groups and a manifest with all
// objects. It also saves the groups beforehand, in case the uploads never finish.
func (d *drain) saveAndEnd(ctx context.Context, t *metadata.Topic) (done bool, _ error) {
	if !d.topics.Leads(t.UID) || d.topics.Paused() || !d.topics.Policy(t).Tiering {
		return false, nil
	}
	if !d.hasSavedGroups(t) {
		at := d.locateBucket(t)
		if err := d.deps.Manifests.WriteDrainingGroups(ctx, at, t); err != nil {
			return false, err
		}
		d.groupsAt.Store(&at)
	}
	// The cache is enough: a draining topic opens no segment, and forgets no object.
	if !t.IsSaved() || t.Adopts {
		return false, nil
	}
	if err := d.deps.Manifests.WriteDrained(ctx, t); err != nil {
		return false, err
	}
	return true, d.proposeEnd(ctx, t)
}

func (s *Service) locateBucket(t *metadata.Topic) root.Location {
	return s.topics.Location(s.topics.Policy(t).Bucket)
}

// hasSavedGroups is false again after a bucket move, because the copy can be older than the backup.
func (d *drain) hasSavedGroups(t *metadata.Topic) bool {
	at := d.groupsAt.Load()
	return at != nil && *at == d.locateBucket(t)
}

func (d *drain) giveUpIfDue(ctx context.Context, t *metadata.Topic) (done bool, _ error) {
	if d.observe(t).findReasonToGiveUp() == "" {
		return false, nil
	}
	if _, err := d.deps.ControlPlane.ReadState(ctx); err != nil { // a cached policy must not discard records
		return false, err
	}
	why := d.observe(t).findReasonToGiveUp()
	if why == "" {
		return false, nil
	}
	if why == outOfSpace {
		if mustEnd, err := d.freeSpace(ctx, t); !mustEnd {
			return false, err
		}
	}
	if err := d.proposeEnd(ctx, t); err != nil {
		return false, err
	}
	d.deps.Logger.WarnContext(ctx, "gave up the drain of a deleted topic; an undelete can lack records and groups",
		"topic", t.Name, "uid", t.UID.String(), "why", why)
	return true, nil
}

// freeSpace gives up the replicas that other brokers have too. It reports whether only the end of
// the drain can free more, which discards the topic's replicas on all brokers.
func (d *drain) freeSpace(ctx context.Context, t *metadata.Topic) (mustEnd bool, _ error) {
	for seg := range t.Unsaved {
		if seg.State != metadata.SegmentOpen && slices.Contains(seg.Replicas, d.topics.Self) {
			d.offered[seg.ID] = true
		}
	}
	isLeaving, err := d.deps.GiveUpReplicas(ctx, t)
	d.mu.Lock()
	defer d.mu.Unlock()
	if isLeaving {
		d.lastLeft = time.Now()
	}
	// The files that were given up for any drain may be enough to end the shortage.
	return err == nil && time.Since(d.lastLeft) >= removalTime, err
}

func (d *drain) observe(t *metadata.Topic) situation {
	policy := d.topics.Policy(t)
	seen := situation{
		leads:          d.topics.Leads(t.UID),
		watched:        time.Since(d.firstSeen),
		limit:          t.Grace.DrainLimit(),
		isPastDeadline: d.topics.Now() >= t.DrainDeadline(),
		trustsClock:    d.topics.ClockFault() == "",
		isUntiered:     policy.Resolved && !policy.Tiering, // a deleted policy can be created again
	}
	free, _ := d.deps.Disk.FreeBytes() // if it is unknown, there is nothing to free
	space := disk{free: free, toFree: d.deps.Disk.SpaceToFree()}
	if !space.isShort() {
		d.shortSince = time.Time{}
		d.setShare(backlog{})
		return seen
	}
	if d.shortSince.IsZero() {
		d.shortSince = time.Now()
	}
	seen.shortFor = time.Since(d.shortSince)
	own := d.measureShare(t)
	all := d.setShare(own)
	seen.freesSpace = own.drains > 0 && space.isWorthDiscarding(own.bytes, all)
	return seen
}

// setShare replaces this drain's part of the broker's backlog, and returns that backlog.
func (d *drain) setShare(share backlog) backlog {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.backlog.bytes = d.backlog.bytes - d.share.bytes + share.bytes
	d.backlog.drains = d.backlog.drains - d.share.drains + share.drains
	d.share = share
	return d.backlog
}

// measureShare sums up this broker's replicas of a topic that have no object.
func (d *drain) measureShare(t *metadata.Topic) (share backlog) {
	for seg := range t.Unsaved {
		if !slices.Contains(seg.Replicas, d.topics.Self) {
			continue
		}
		share.drains = 1
		if seg.State != metadata.SegmentOpen {
			share.bytes += seg.DataBytes
		} else if info, err := d.deps.Disk.Info(seg.ID); err == nil {
			share.bytes += uint64(info.Queued)
		}
	}
	return share
}

func (d *drain) proposeEnd(ctx context.Context, t *metadata.Topic) error {
	end := metadata.EndDrain{Name: t.Name, UID: t.UID, SavedGroups: d.hasSavedGroups(t)}
	return d.deps.ControlPlane.EndDrain(ctx, end)
}
