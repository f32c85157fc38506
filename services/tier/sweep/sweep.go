// Package sweep garbage-collects a cluster's buckets and this broker's disk. It deletes only what
// the metadata marks as obsolete: superseded uploads and manifests, deleted segments and topics,
// and abandoned multipart uploads. Objects that the metadata does not mention are reported and
// never deleted. Listings may be incomplete; a later sweep finds the rest.
//
// Once an object is obsolete, the metadata permanently rejects any command that would refer to it,
// so safety does not depend on clocks. The grace period protects in-flight reads and gives
// operators time to notice mistakes. Nothing is deleted from a bucket while the clock is untrusted
// or tiering is paused.
//
// Run owns the goroutines. Interrupted and concurrent sweeps are safe.
package sweep

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/controlplane/workqueue"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/claim"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/page"
)

// Config of a Service.
type Config struct {
	// Every is the interval between bucket sweeps.
	Every time.Duration
	// Grace is how long objects are kept after they are marked for deletion. A deleted topic can
	// have stored another period.
	Grace time.Duration
}

// ControlPlane confirms deletions, and forgets segments whose objects are gone.
type ControlPlane interface {
	ReadAll(context.Context) (*metadata.Catalog, error)
	ReadState(context.Context) (*root.State, error)
	Tier(context.Context, metadata.TierCommand) (*metadata.Segment, error)
	AbortImport(context.Context, *metadata.Topic) error
	PurgeTopic(ctx context.Context, name string, uid storage.TopicUID) error
}

// Disk gives access to this broker's segment replicas.
type Disk interface {
	workqueue.Disk
	// Drop removes a replica that the metadata marks for deletion.
	Drop(context.Context, storage.SegmentID) error
}

// Deps are a Service's collaborators.
type Deps struct {
	Topics       *topics.View
	Buckets      *buckets.Buckets
	ControlPlane ControlPlane
	Disk         Disk
	// WriteManifest is manifests.Service.WriteBeforeDelete.
	WriteManifest func(ctx context.Context, url string, t *metadata.Topic) error
	Logger        *slog.Logger
}

// Service performs this broker's share of garbage collection.
type Service struct {
	cfg     Config
	deps    Deps
	log     *slog.Logger
	topics  *topics.View
	buckets *buckets.Buckets
}

// New returns the service. It does no I/O.
func New(cfg Config, deps Deps) *Service {
	return &Service{cfg: cfg, deps: deps, log: deps.Logger, topics: deps.Topics, buckets: deps.Buckets}
}

// Run sweeps until ctx ends.
func (s *Service) Run(ctx context.Context) {
	var loops jobs.Group
	loops.Start(ctx, "bucket-sweep", s.sweepLoop)
	loops.Start(ctx, "disk-sweep", s.sweepLocalLoop)
	loops.Wait()
}

// sweepLoop periodically sweeps the buckets while this broker leads the first metadata shard. Each
// sweep has a budget and resumes where the last one stopped.
func (s *Service) sweepLoop(ctx context.Context) {
	resume := map[string]*cursors{}
	for {
		if pause.For(ctx, s.cfg.Every) != nil {
			return
		}
		if !s.topics.LeadsCluster() || len(s.buckets.Claimed()) == 0 || s.checkDeleteAllowed() != nil {
			continue
		}
		swept, err := s.sweepAll(ctx, false, func(url string) *cursors {
			if resume[url] == nil {
				resume[url] = &cursors{cursor{limit: segmentsPerSweep}, cursor{limit: pagesPerSweep}}
			}
			return resume[url]
		})
		if err != nil && ctx.Err() == nil {
			s.log.WarnContext(ctx, "bucket sweep did not complete", "error", err)
		}
		for _, r := range swept {
			if r.Fault != "" {
				continue
			}
			s.log.InfoContext(ctx, "bucket swept",
				"bucket", r.Bucket, "live", r.Live.Count, "removed", r.Removed.Count, "removed_bytes", r.Removed.Bytes,
				"waiting", r.Waiting.Count, "unknown", r.Unknown.Count, "strange", r.Unparsable.Count,
				"failed", r.Failed.Count)
		}
	}
}

// Swept is what a sweep found in one bucket.
type Swept struct {
	Bucket string
	Report
	// Fault is the error that ended the sweep early, if any.
	Fault string
}

// SweepBuckets deletes obsolete objects from all of the cluster's buckets; a dry run only reports
// them. A failing bucket does not stop the others, and results are returned along with the error.
// Errors: storage.ErrUnavailable (a bucket is unreachable, none is configured, or the clock is
// untrusted), storage.ErrConflict (a clone owns the bucket, or tiering is paused).
func (s *Service) SweepBuckets(ctx context.Context, dryRun bool) ([]Swept, error) {
	return s.sweepAll(ctx, dryRun, func(string) *cursors { return &cursors{} })
}

func (s *Service) sweepAll(
	ctx context.Context,
	dryRun bool,
	resume func(url string) *cursors,
) (out []Swept, err error) {
	if err := s.checkDeleteAllowed(); err != nil && !dryRun {
		return nil, err
	}
	urls := s.buckets.Claimed()
	if len(urls) == 0 {
		return nil, fmt.Errorf("no bucket is configured: %w", storage.ErrUnavailable)
	}
	if !dryRun {
		err = s.discardAbandonedImports(ctx)
	}
	for _, url := range urls {
		r, serr := s.sweepOne(ctx, url, dryRun, resume(url))
		one := Swept{Bucket: url, Report: r}
		if serr != nil {
			one.Fault = serr.Error()
		}
		out, err = append(out, one), errors.Join(err, serr)
	}
	return out, err
}

func (s *Service) sweepOne(ctx context.Context, url string, dryRun bool, resume *cursors) (Report, error) {
	b, o, err := s.prepareSweep(ctx, url, dryRun)
	if err != nil {
		return Report{}, err
	}
	o.Resume = resume
	return sweepBucket(ctx, b, confinePanics(ctx, o))
}

func (s *Service) prepareSweep(
	ctx context.Context, url string, dryRun bool,
) (_ *buckets.Bucket, none options, _ error) {
	b, err := s.buckets.Get(ctx, url)
	if err != nil {
		return nil, none, err
	}
	if !dryRun {
		if err := b.Wait(ctx); errors.Is(err, claim.ErrTaken) {
			return nil, none, claim.TakenError(url)
		} else if err != nil {
			return nil, none, fmt.Errorf("sweep bucket %s: %w", url, err)
		}
	}
	periods, err := s.readGracePeriods(ctx)
	if err != nil {
		return nil, none, err
	}
	lent, err := s.readBorrowed(ctx, periods)
	if err == nil && !dryRun {
		err = s.checkDeleteAllowed()
	}
	if err != nil {
		return nil, none, err
	}
	withGrace := func(uid storage.TopicUID, v verdict) verdict {
		topic, keptUntil := s.classifyTopic(uid), lent.deleted.Find(uid).End
		if topic.DeleteReason == "" && v.DeleteReason != "" && keptUntil > s.topics.Now() {
			return verdict{Live: true, Lent: true} // the source is active, and has no grace period to prolong
		}
		return periods.apply(uid, v, topic, keptUntil)
	}
	folded := &foldedObjects{read: s.buckets.Page}
	judge := func(n tiering.Name) verdict {
		v := s.classifyObject(ctx, n, folded)
		if lent.hasObject(n) {
			return verdict{Live: true, Lent: !v.Live}
		}
		return withGrace(n.Segment.Range.Topic, v)
	}
	judgePage := func(r storage.RangeID, ref page.Ref) verdict {
		if lent.hasPage(r, ref) {
			return verdict{Live: true}
		}
		return withGrace(r.Topic, s.classifyPage(r, ref))
	}
	return b, options{
		Cluster:       s.buckets.Cluster,
		Classify:      judge,
		ClassifyPage:  judgePage,
		ClassifyRun:   func(n tiering.RunName) verdict { return periods.applyToRun(n, s.classifyRun(n)) },
		ClassifyTopic: func(uid storage.TopicUID) verdict { return withGrace(uid, s.classifyTopic(uid)) },
		Grace:         s.cfg.Grace,
		Now:           time.Now(),
		DryRun:        dryRun,
		WriteManifest: func(t *metadata.Topic) error { return s.deps.WriteManifest(ctx, url, t) },
	}, nil
}

// confinePanics lets a sweep continue with the other topics after a panic. A purge must not use it,
// because its success means that no obsolete object remains (INV-K4).
func confinePanics(ctx context.Context, o options) options {
	confined := o
	confined.Classify = func(n tiering.Name) verdict {
		return tryClassify(ctx, n.Segment.Range.Topic, func() verdict { return o.Classify(n) })
	}
	confined.ClassifyPage = func(r storage.RangeID, ref page.Ref) verdict {
		return tryClassify(ctx, r.Topic, func() verdict { return o.ClassifyPage(r, ref) })
	}
	confined.ClassifyRun = func(n tiering.RunName) verdict {
		return tryClassify(ctx, n.Range.Topic, func() verdict { return o.ClassifyRun(n) })
	}
	return confined
}

// tryClassify keeps the objects of a topic that causes a panic.
func tryClassify(ctx context.Context, uid storage.TopicUID, classify func() verdict) verdict {
	v := verdict{Live: true}
	jobs.Try(ctx, jobs.Topic(uid), func() { v = classify() })
	return v
}

// classifyObject classifies an object from cached metadata. Staleness is safe because deletion
// marks are permanent.
func (s *Service) classifyObject(ctx context.Context, n tiering.Name, folded *foldedObjects) verdict {
	if v := s.deletionVerdict(metadata.Name{Segment: n.Segment, Attempt: n.Attempt}); v.DeleteReason != "" {
		v.Held = v.Held || s.isExpiredObject(n)
		return v
	}
	t, ok := s.topics.CachedTopicByUID(n.Segment.Range.Topic)
	if !ok {
		return verdict{}
	}
	if n.Attempt >= compaction.FirstAttempt { // it is recorded, or its pass may still run
		return verdict{Live: t.Range(n.Segment.Range) != nil && n.Attempt <= t.Compaction.Attempt}
	}
	if entry := t.FoldedAt(n.Segment); entry != nil && entry.DeleteTime() != 0 {
		return verdict{Live: true} // it has just expired; the next sweep applies the grace period
	} else if entry != nil {
		return folded.classify(ctx, t.Range(n.Segment.Range), entry, n)
	}
	return verdict{Live: isRecorded(t.Segment(n.Segment), n)}
}

// isRecorded reports whether n is a key that the metadata has assigned to seg, which may be nil.
func isRecorded(seg *metadata.Segment, n tiering.Name) bool {
	return seg != nil && seg.Base == n.Base && seg.Attempt >= n.Attempt
}

// isExpiredObject reports whether the obsolete key n is still a segment's current object.
// RemoveDeleted deletes those, after the manifest is updated.
func (s *Service) isExpiredObject(n tiering.Name) bool {
	t := s.topics.Active(n.Segment.Range.Topic)
	if t == nil {
		return false
	}
	if entry := t.FoldedAt(n.Segment); entry != nil && n.Attempt < compaction.FirstAttempt {
		return entry.Location().Origin == nil
	}
	seg := t.SegmentOrCompacted(n.Segment)
	return seg != nil && seg.Object != nil && seg.Object.Origin == nil && buckets.Name(seg) == n
}

// classifyTopic is classifyObject for a whole topic.
func (s *Service) classifyTopic(uid storage.TopicUID) verdict {
	return s.deletionVerdict(metadata.Name{
		Segment: storage.SegmentID{Range: storage.RangeID{Topic: uid}}, OfTopic: true,
	})
}

func (s *Service) deletionVerdict(n metadata.Name) (v verdict) {
	why, since := s.topics.ObsoleteReason(n)
	if why == "" {
		return v
	}
	t, known := s.topics.CachedTopicByUID(n.Segment.Range.Topic)
	v.DeleteReason, v.TopicRemoved = why, !known
	v.Held = known && t.IsDraining() // its newest manifest may still name the object
	if known && t.State == metadata.TopicActive && t.Compaction.Attempt > 0 {
		v.Compacted = t
	}
	if since > 0 {
		v.Since = time.Unix(0, int64(since))
	}
	return v
}

// checkDeleteAllowed returns storage.ErrConflict if tiering is paused, when an operator may be
// copying the bucket, and storage.ErrUnavailable if this broker's clock is untrusted.
func (s *Service) checkDeleteAllowed() error {
	if s.topics.Paused() {
		return fmt.Errorf("cannot delete from buckets while tiering is paused: run `malachi tiering resume`: %w",
			storage.ErrConflict)
	}
	if why := s.topics.ClockFault(); why != "" {
		return fmt.Errorf("clock_skew: %s: nothing is expired or deleted: %w", why, storage.ErrUnavailable)
	}
	return nil
}

// Bounds for the interval between local sweeps.
const (
	minLocalInterval = 30 * time.Second
	maxLocalInterval = 10 * time.Minute // after a sweep of very many replicas
)

// sweepLocalLoop periodically sweeps this broker's disk, independently of the buckets. Only a
// change of the metadata makes a replica obsolete, so it lists the ranges that have changed.
func (s *Service) sweepLocalLoop(ctx context.Context) {
	queue := workqueue.NewQueue(s.topics.Watch().IgnoreLeaders(), 0)
	defer queue.Close()
	var again watch.Changes // one more sweep finds the replicas that were being created during the last
	for wait := minLocalInterval; pause.For(ctx, wait) == nil; {
		began, changes := time.Now(), queue.Take(nil)
		topics := workqueue.Join(changes, again)
		replicas, succeeded := s.sweepTopics(ctx, topics)
		again = changes
		if !succeeded {
			again = topics
		} else if topics.All {
			queue.FullScanInterval = workqueue.WalkInterval(replicas, workqueue.FullScanInterval)
		}
		wait = pause.ScanInterval(time.Since(began), minLocalInterval, maxLocalInterval)
	}
}

// SweepLocal deletes local replicas that are marked for deletion. Unknown files are kept (INV-R8).
// It returns false after a failure.
func (s *Service) SweepLocal(ctx context.Context) bool {
	_, succeeded := s.sweepTopics(ctx, watch.Changes{All: true})
	return succeeded
}

// sweepTopics is SweepLocal for some topics. It also returns the number of replicas that it listed.
func (s *Service) sweepTopics(ctx context.Context, topics watch.Changes) (replicas int, succeeded bool) {
	local, err := workqueue.ListReplicas(topics, s.deps.Disk)
	if err != nil {
		s.log.WarnContext(ctx, "failed to list local replicas", "error", err)
		return 0, false
	}
	succeeded = true
	for _, id := range local {
		why := ""
		findReason := func() { why, _ = s.topics.ObsoleteReason(metadata.Name{Segment: id}) }
		if !jobs.Try(ctx, jobs.Topic(id.Range.Topic), findReason) {
			succeeded = false
		}
		if why == "" || s.isTopicDiscarded(id) {
			continue
		}
		if err := s.deps.Disk.Drop(ctx, id); err != nil {
			if ctx.Err() == nil {
				s.log.WarnContext(ctx, "failed to remove an obsolete replica",
					"segment", id.String(), "why", why, "error", err)
			}
			succeeded = false
			continue
		}
		s.log.DebugContext(ctx, "replica removed", "segment", id.String(), "why", why)
	}
	return len(local), succeeded
}

// isTopicDiscarded reports whether a segment's topic is discarded, in which case its coordinator
// removes the replicas.
func (s *Service) isTopicDiscarded(id storage.SegmentID) bool {
	t, ok := s.topics.CachedTopicByUID(id.Range.Topic)
	return ok && t.IsDiscarded()
}
