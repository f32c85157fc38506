// Package upload copies sealed segments to object storage. A broker with a replica acts on its own:
// it reserves the next attempt number in the metadata, uploads under that key, and records the
// object. The last step fails if a later attempt exists, which fences a superseded uploader.
//
// After a successful Send, the object is complete, durable and matches the metadata. An unrecorded
// upload is superseded by the next attempt and garbage-collected, so a crash needs no recovery.
//
// Run owns the goroutines. No mutex is held during I/O.
package upload

import (
	"cmp"
	"context"
	"errors"
	"io"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// ControlPlane records attempts and objects.
type ControlPlane interface {
	Tier(context.Context, metadata.TierCommand) (*metadata.Segment, error)
	// ReadState is a linearizable read of the cluster state.
	ReadState(context.Context) (*root.State, error)
}

// Disk gives access to this broker's segment replicas.
type Disk interface {
	// OpenSealed opens a sealed local replica, including its footer, until done is called.
	OpenSealed(storage.SegmentID) (file io.ReaderAt, size int64, done func(), err error)
	// Check verifies a sealed local replica against the metadata.
	Check(*metadata.Segment) error
	// Damaged reports a corrupt local replica. It does not block.
	Damaged(storage.SegmentID)
	// Appended returns the bytes appended since startup, and SpaceToFree the disk space to free.
	Appended() uint64
	SpaceToFree() uint64
}

// Deps are a Service's collaborators.
type Deps struct {
	Topics       *topics.View
	Buckets      *buckets.Buckets
	ControlPlane ControlPlane
	Disk         Disk
	// EnsureManifest makes sure that the bucket has a manifest for the segment. It must succeed
	// before the upload.
	EnsureManifest func(context.Context, *buckets.Bucket, *metadata.Topic, *metadata.Segment) error
	Logger         *slog.Logger
	// MaxVerifying limits the uploads that verify their file at a time. Default 4.
	MaxVerifying int64
	// SpareRate, if not nil, returns the bytes per second up to which a backlog speeds up uploads.
	SpareRate func() float64
}

// Service uploads the segments that this broker is responsible for.
type Service struct {
	deps      Deps
	log       *slog.Logger
	topics    *topics.View
	buckets   *buckets.Buckets
	queue     queue
	throttle  throttle
	warnings  pause.Limiter
	attempts  sync.Map      // the keys are the running *attempt
	verifying chan struct{} // see maxVerifying
	trend     trend
	flushes   flushes
}

// New returns the service. It does no I/O.
func New(deps Deps) *Service {
	return &Service{
		deps:    deps,
		log:     deps.Logger,
		topics:  deps.Topics,
		buckets: deps.Buckets,
		throttle: throttle{
			appended: deps.Disk.Appended, room: deps.Disk.SpaceToFree, spare: deps.SpareRate, now: time.Now,
		},
		verifying: make(chan struct{}, cmp.Or(deps.MaxVerifying, maxVerifying)),
		queue: queue{
			windows: map[*buckets.Bucket]int{},
			wanted:  map[storage.TopicUID][]job{},
			since:   map[storage.SegmentID]time.Time{},
			busy:    map[storage.SegmentID]slots{},
			refused: map[storage.TopicUID]time.Time{},
			corrupt: map[storage.SegmentID]*pause.Breaker{},
			freed:   make(chan struct{}, 1),
		},
	}
}

const (
	// takeoverDelay, plus one second per MiB, is how long each replica waits for the previous one
	// to upload.
	takeoverDelay = 15 * time.Minute
	// Timeout limits one upload attempt.
	Timeout = 6 * time.Hour
	// recordPause is the delay between attempts to record an object.
	recordPause = time.Second
	// refusedPause is the delay for a topic whose objects the store rejects.
	refusedPause = time.Minute
	// probePause is the delay after a failed upload while a flush waits. Each attempt costs a
	// metadata command and a read of its segment.
	probePause = 5 * time.Second
	// Backoff bounds for retrying a corrupt replica. Its repair usually takes seconds.
	corruptRetryMin, corruptRetryMax = 5 * time.Second, time.Hour
)

// job is a segment that this broker may have to upload.
type job struct {
	topic *metadata.Topic
	seg   *metadata.Segment
}

// Run uploads segments until ctx is done.
func (s *Service) Run(ctx context.Context) {
	var running jobs.Group
	defer running.Wait()
	s.topics.ScanLoop(ctx, func(_ context.Context, t *metadata.Topic) storage.Time { return s.refreshQueue(t) },
		func(ctx context.Context, due watch.Changes) {
			s.refreshUnscanned(ctx, due)
			s.throttle.reserve(0) // or the first upload after a pause would take old writes for recent ones
			s.trend.sample(time.Now(), s.queue.countOverdue)
			s.startUploads(ctx, &running)
		}, s.queue.freed)
}

// refreshUnscanned refreshes the topics that the scan does not visit: the draining ones, and those
// whose delay a flush has just overridden.
func (s *Service) refreshUnscanned(ctx context.Context, due watch.Changes) {
	all := s.topics.ListDraining(due)
	for _, uid := range s.flushes.takeBegun(time.Now()) {
		if t := s.topics.Active(uid); t != nil && s.topics.Policy(t).Delay > 0 {
			all = append(all, t)
		}
	}
	for _, t := range all {
		jobs.Try(ctx, jobs.Topic(t.UID), func() { s.refreshQueue(t) })
	}
}

// planUploads returns a plan of which only the uploads apply.
func (s *Service) planUploads(t *metadata.Topic) tiering.Plan {
	p := s.topics.Policy(t)
	if t.IsDraining() {
		// No delay or limit applies. Retention has stopped, so a segment that is left out because
		// it is due to expire would hold up the drain.
		p = tiering.Policy{Resolved: p.Resolved, Tiering: p.Tiering, Bucket: p.Bucket}
	}
	if s.flushes.has(t.UID, time.Now()) {
		p.Delay = 0
	}
	in := s.topics.Input(t, p)
	in.OmitReasons = true
	return tiering.NewPlan(in)
}

// refreshQueue recomputes which of a topic's local segments need uploading, and returns when time
// alone can change that.
func (s *Service) refreshQueue(t *metadata.Topic) storage.Time {
	u, next := &s.queue, storage.Never
	before := u.wanted[t.UID]
	delete(u.wanted, t.UID)
	var jobs []job
	wanted := map[storage.SegmentID]bool{}
	if !s.topics.Paused() && slices.ContainsFunc(t.Ranges(), func(r *metadata.Range) bool {
		return len(r.Sealed) > 0
	}) {
		plan := s.planUploads(t)
		next = plan.Next
		for _, a := range plan.Actions {
			if a.Kind != tiering.Upload {
				continue
			}
			if seg := t.Segment(a.Segment); slices.Contains(seg.Replicas, s.topics.Self) {
				jobs = append(jobs, job{t, seg})
				wanted[seg.ID] = true
				if u.since[seg.ID].IsZero() {
					u.since[seg.ID] = time.Now()
					// A flush or a drain waits for the upload, and full segments are a sign of
					// load.
					isAwaited := seg.SealReason == metadata.SealFlush || t.IsDraining()
					if !isAwaited && seg.SealReason != metadata.SealSize {
						u.burst.countSeal(time.Now())
					}
				}
			}
		}
	}
	if len(jobs) > 0 {
		u.wanted[t.UID] = jobs
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	for _, old := range before {
		if !wanted[old.seg.ID] {
			u.forgetSegment(old.seg.ID)
		}
	}
	return next
}

// startUploads begins as many uploads as may run: prioritized topics first, and then by seal time.
func (s *Service) startUploads(ctx context.Context, running *jobs.Group) {
	u, now := &s.queue, time.Now()
	if s.topics.Paused() { // the queue may predate the pause
		return
	}
	if u.burst.delaysUploads(now) && s.deps.Disk.SpaceToFree() == 0 && !s.throttle.prioritized.hasAny(now) {
		return
	}
	for _, j := range s.throttle.prioritized.moveToFront(s.dueUploads(now), now) {
		p := s.topics.Policy(j.topic)
		b, err := s.buckets.Get(ctx, p.Bucket)
		if err != nil {
			if s.warnings.Allow("bucket") {
				s.log.WarnContext(ctx, "bucket cannot be used: segments stay local until it can",
					"bucket", p.Bucket, "error", err)
			}
			continue
		}
		if b.CheckWritable() != nil || b.Writes.IsOpen(now) || !u.acquireSlot(j.seg, b, now) {
			continue
		}
		running.Go(ctx, func() {
			uploaded := false
			upload := func() { uploaded = s.uploadOne(ctx, b, j.topic, j.seg, p) }
			if !jobs.Try(ctx, jobs.Topic(j.topic.UID), upload) {
				// Its segments soon are the oldest, and would otherwise take all slots.
				u.deferTopic(j.topic.UID, time.Now().Add(topics.RoundInterval))
			}
			u.releaseSlot(j.seg.ID, uploaded, time.Since(now))
		})
	}
}

// Probe overrides a topic's tiering_delay and shortens the current backoff of its bucket, because a
// flush waits for its uploads.
func (s *Service) Probe(ctx context.Context, uid storage.TopicUID) {
	t := s.topics.Active(uid)
	if t == nil {
		return
	}
	s.flushes.renew(uid, time.Now())
	if b, err := s.buckets.Get(ctx, s.topics.Policy(t).Bucket); err == nil { // startUploads logs the error
		b.Writes.Shorten(probePause)
	}
}

// dueUploads returns the uploads that can start, oldest first, with at most maxConcurrent per
// topic.
func (s *Service) dueUploads(now time.Time) (due []job) {
	u := &s.queue
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.countRunning(now, nil) >= maxConcurrent {
		return nil
	}
	for uid, jobs := range u.wanted {
		if now.Before(u.refused[uid]) {
			continue
		}
		delete(u.refused, uid)
		taken := 0
		current := s.topics.Active(uid)
		if current == nil {
			current = s.topics.Draining(uid)
		}
		if current == nil { // a discarded topic is no longer scanned, so its jobs are removed here
			for _, j := range jobs {
				u.forgetSegment(j.seg.ID)
			}
			delete(u.wanted, uid)
			continue
		}
		for _, j := range jobs {
			if taken == maxConcurrent {
				break
			}
			// Since it was queued, the segment may have expired, or another broker may have
			// uploaded it. If the cache misses that too, RaiseAttempt refuses the upload.
			j.seg = current.Segment(j.seg.ID)
			if j.seg == nil || (j.seg.Object != nil && !j.seg.Outdated()) || j.seg.DeleteTime() != 0 {
				continue
			}
			if u.busy[j.seg.ID].count == 0 && !u.corrupt[j.seg.ID].IsOpen(now) && s.isUploader(j.seg, now) {
				due = append(due, j)
				taken++
			}
		}
	}
	slices.SortFunc(due, func(a, b job) int { return cmp.Compare(a.seg.SealTime, b.seg.SealTime) })
	return due
}

// isUploader reports whether this broker should upload a segment: its replica ranks first, or
// the earlier ones have timed out. Concurrent uploaders are safe, because the later attempt wins.
func (s *Service) isUploader(seg *metadata.Segment, now time.Time) bool {
	before := 0
	for b := range s.topics.RankWorkers(seg.Replicas) {
		if b == s.topics.Self {
			break
		}
		before++
	}
	delay := takeoverDelay + time.Duration(seg.DataBytes>>20)*time.Second
	return before == 0 || now.Sub(s.queue.since[seg.ID]) > time.Duration(before)*delay
}

// uploadOne uploads a segment, records its object, and reports whether it succeeded.
func (s *Service) uploadOne(
	ctx context.Context, b *buckets.Bucket, t *metadata.Topic, seg *metadata.Segment, p tiering.Policy,
) bool {
	ctx, cancel := context.WithTimeout(ctx, Timeout)
	defer cancel()
	file, size, done, err := s.deps.Disk.OpenSealed(seg.ID)
	if errors.Is(err, storage.ErrUnavailable) { // not yet sealed locally; the next scan retries
		s.log.DebugContext(ctx, "local replica is not sealed yet", "segment", seg.ID.String())
		return false
	}
	if err == nil {
		defer done()
		file = timedReplica{file, &s.throttle, time.Unix(0, int64(seg.SealTime)).Add(overdueAfter)}
		err = s.uploadAndRecord(ctx, b, t, seg, p, source{file: file, size: size})
	} else {
		err = buckets.ClusterError{Err: err}
	}
	switch {
	case err == nil:
		b.Writes.Reset()
	case ctx.Err() != nil, errors.Is(err, context.Canceled):
	case errors.Is(err, storage.ErrConflict), errors.Is(err, storage.ErrUnknownSegment),
		errors.Is(err, storage.ErrTopicNotFound):
		s.log.DebugContext(ctx, "upload was superseded", "segment", seg.ID.String(), "error", err)
	case errors.Is(err, storage.ErrCorrupt) && !errors.Is(err, objectstore.ErrUnavailable) &&
		s.deps.Disk.Check(seg) != nil:
		// Otherwise the store corrupted it.
		s.log.WarnContext(ctx, "local replica is corrupt; it will be repaired before upload",
			"segment", seg.ID.String(), "error", err)
		s.deps.Disk.Damaged(seg.ID)
		s.queue.backOffCorrupt(seg.ID, time.Now(), err)
	case errors.Is(err, objectstore.ErrInvalid): // such as an unknown storage class; other topics continue
		s.queue.deferTopic(t.UID, time.Now().Add(refusedPause))
		s.queue.recordFailure(b, seg.ID)
		b.Writes.SetError(err)
		s.log.WarnContext(ctx, "the store rejected an upload; check the topic's policy",
			"topic", t.Name, "segment", seg.ID.String(), "bucket", b.URL, "error", err)
	default:
		s.queue.recordFailure(b, seg.ID)
		b.Writes.Trip(time.Now(), err)
		s.log.WarnContext(ctx, "segment upload failed",
			"topic", t.Name, "segment", seg.ID.String(), "bucket", b.URL, "error", err)
	}
	return err == nil
}

// queue tracks pending and running uploads. The Run loop owns the fields above mu.
type queue struct {
	wanted map[storage.TopicUID][]job // by topic, oldest seal first
	since  map[storage.SegmentID]time.Time
	burst  burst

	mu      sync.Mutex
	busy    map[storage.SegmentID]slots
	windows map[*buckets.Bucket]int               // in slots; see firstWindow
	refused map[storage.TopicUID]time.Time        // retry times of topics that the store rejected
	corrupt map[storage.SegmentID]*pause.Breaker  // replicas that failed verification
	failed  map[*buckets.Bucket]storage.SegmentID // the last upload that failed in each
	freed   chan struct{}                         // an upload has ended
}

func (u *queue) deferTopic(uid storage.TopicUID, until time.Time) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.refused[uid] = until
}

func (u *queue) recordFailure(b *buckets.Bucket, id storage.SegmentID) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.failed == nil {
		u.failed = map[*buckets.Bucket]storage.SegmentID{}
	}
	u.failed[b] = id
}

// backOffCorrupt delays the next attempt for a corrupt replica.
func (u *queue) backOffCorrupt(id storage.SegmentID, now time.Time, err error) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.corrupt[id] == nil {
		u.corrupt[id] = &pause.Breaker{First: corruptRetryMin, Last: corruptRetryMax}
	}
	u.corrupt[id].Trip(now, err)
}

// forgetSegment drops the state of a segment that no longer needs uploading. Called with mu held.
func (u *queue) forgetSegment(id storage.SegmentID) {
	delete(u.since, id)
	delete(u.corrupt, id)
	for b, failed := range u.failed {
		if failed == id { // another replica may have uploaded it, and no retry would clear the error
			b.Writes.Reset()
			delete(u.failed, b)
		}
	}
}
