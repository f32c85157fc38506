// Package sweep looks through what a cluster has in its buckets and on this broker's disk, and removes what recorded facts condemn: objects of attempts that others have followed, of
// deleted segments and topics, uploads in parts that nobody will complete, and manifests that newer ones have followed. What no fact speaks of is never
// touched, only told: absence is no reason. A list of the store is a hint: what it hides is found by the next sweep.
//
// Every such fact makes the command that would make the object real refuse for ever, so no clock decides that race; the grace is courtesy to readers and to who has to look at a mistake.
// While this broker's clock cannot be trusted, or tiering is paused, nothing is deleted from a bucket.
//
// Run owns the goroutines. A sweep that ends early, or two at once, cost nothing but time.
package sweep

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/claim"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// Config of a Service.
type Config struct {
	// Every is how often the buckets are looked through.
	Every time.Duration
	// Grace is how long objects stay after a fact has condemned them.
	Grace time.Duration
}

// ControlPlane confirms deletions, and forgets segments whose objects are gone.
type ControlPlane interface {
	ReadAll(context.Context) (*metadata.Catalog, error)
	ReadState(context.Context) (*root.State, error)
	Tier(context.Context, metadata.TierCommand) (*metadata.Segment, error)
}

// Disk is this broker's disk with its copies.
type Disk interface {
	List() ([]storage.SegmentID, error)
	// Drop removes an own copy that a recorded fact condemns.
	Drop(context.Context, storage.SegmentID) error
}

// Deps are a Service's collaborators.
type Deps struct {
	Topics       *topics.View
	Buckets      *buckets.Buckets
	ControlPlane ControlPlane
	Disk         Disk
	Logger       *slog.Logger
}

// Service removes what is this broker's to remove.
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
	var loops sync.WaitGroup
	loops.Go(func() { s.sweepLoop(ctx) })
	loops.Go(func() { s.sweepLocalLoop(ctx) })
	loops.Wait()
}

// sweepLoop removes what facts condemn in the buckets, on one broker at a time.
func (s *Service) sweepLoop(ctx context.Context) {
	for {
		if pause.For(ctx, s.cfg.Every) != nil {
			return
		}
		if !s.topics.LeadsCluster() || len(s.buckets.Claimed()) == 0 || s.mayDelete() != nil {
			continue
		}
		swept, err := s.Buckets(ctx, false)
		if err != nil && ctx.Err() == nil {
			s.log.WarnContext(ctx, "a bucket was not swept whole", "error", err)
		}
		for _, r := range swept {
			if r.Fault != "" {
				continue
			}
			s.log.InfoContext(ctx, "bucket swept", "bucket", r.Bucket, "live", r.Live.Count, "removed", r.Removed.Count, "removed_bytes", r.Removed.Bytes,
				"waiting", r.Waiting.Count, "unknown", r.Unknown.Count, "strange", r.Strange.Count, "failed", r.Failed.Count)
		}
	}
}

// Swept is what a sweep found in one bucket.
type Swept struct {
	Bucket string
	Report
	// Fault is why it was not looked through, or not whole.
	Fault string
}

// Buckets looks through the buckets that this cluster writes to or has written to, and removes what facts condemn; a dry run only tells. One that does not answer keeps no other
// from it: what was found is returned with the error.
// Errors: storage.ErrUnavailable (a bucket does not answer, or there is none), storage.ErrConflict (another copy of this cluster has the bucket, the clock cannot be trusted, or tiering is paused).
func (s *Service) Buckets(ctx context.Context, dryRun bool) (out []Swept, err error) {
	if err := s.mayDelete(); err != nil && !dryRun {
		return nil, err
	}
	urls := s.buckets.Claimed()
	if len(urls) == 0 {
		return nil, fmt.Errorf("no bucket is configured: %w", storage.ErrUnavailable)
	}
	for _, url := range urls {
		r, serr := s.sweepOne(ctx, url, dryRun)
		one := Swept{Bucket: url, Report: r}
		if serr != nil {
			one.Fault = serr.Error()
		}
		out, err = append(out, one), errors.Join(err, serr)
	}
	return out, err
}

func (s *Service) sweepOne(ctx context.Context, url string, dryRun bool) (none Report, err error) {
	b, err := s.buckets.Get(ctx, url)
	if err != nil {
		return none, err
	}
	if !dryRun {
		if err := b.Wait(ctx); errors.Is(err, claim.ErrTaken) {
			return none, claim.Taken(url)
		} else if err != nil {
			return none, fmt.Errorf("sweep bucket %s: %w", url, err)
		}
	}
	borrowed, err := s.readBorrowed(ctx)
	if err == nil && !dryRun {
		err = s.mayDelete()
	}
	if err != nil {
		return none, err
	}
	judge := func(n tiering.Name) verdict {
		if borrowed[n] {
			return verdict{Live: true}
		}
		return s.judge(n)
	}
	return sweepBucket(ctx, b, options{Cluster: s.buckets.Cluster, Judge: judge, JudgeTopic: s.judgeTopic, Grace: s.cfg.Grace, Now: time.Now(), DryRun: dryRun})
}

// judge says what the metadata as applied here has on the name of an object. What it condemns is condemned for ever, however old this view is.
func (s *Service) judge(n tiering.Name) verdict {
	if v := s.condemned(metadata.Name{Segment: n.Segment, Attempt: n.Attempt}); v.Condemned != "" {
		v.Held = s.expired(n)
		return v
	}
	t, ok := s.topics.CachedTopicByUID(n.Segment.Range.Topic)
	if !ok {
		return verdict{}
	}
	seg := t.Segment(n.Segment)
	return verdict{Live: seg != nil && seg.Base == n.Base && seg.Attempt >= n.Attempt}
}

// expired reports whether a name is of the object of a segment that retention has condemned: it goes behind the manifest that says so, see RemoveDeleted.
func (s *Service) expired(n tiering.Name) bool {
	t := s.topics.Active(n.Segment.Range.Topic)
	if t == nil {
		return false
	}
	seg := t.Segment(n.Segment)
	return seg != nil && seg.Object != nil && seg.Object.Origin == nil && buckets.Name(seg) == n
}

// judgeTopic is judge for a topic as a whole.
func (s *Service) judgeTopic(uid storage.TopicUID) verdict {
	return s.condemned(metadata.Name{Segment: storage.SegmentID{Range: storage.RangeID{Topic: uid}}, OfTopic: true})
}

func (s *Service) condemned(n metadata.Name) (v verdict) {
	why, since := s.topics.Condemned(n)
	if why == "" {
		return v
	}
	_, here := s.topics.CachedTopicByUID(n.Segment.Range.Topic)
	v.Condemned, v.Forgotten = why, !here
	if since > 0 {
		v.Since = time.Unix(0, int64(since))
	}
	return v
}

// mayDelete is storage.ErrConflict with the reason while nothing may be deleted from buckets: this broker's clock is wrong, or somebody may be copying what is there.
func (s *Service) mayDelete() error {
	if s.topics.Paused() {
		return fmt.Errorf("tiering is paused, and nothing is deleted from buckets: malachi tiering resume: %w", storage.ErrConflict)
	}
	if why := s.topics.Clock(); why != "" {
		return fmt.Errorf("clock_skew: %s: nothing is expired or deleted: %w", why, storage.ErrConflict)
	}
	return nil
}

// localEvery is how often this broker looks through its own copies for what facts condemn.
const (
	localEvery  = 30 * time.Second
	localLatest = 10 * time.Minute // with very many copies
)

// sweepLocalLoop removes what facts condemn on this broker's disk. It waits for no bucket.
func (s *Service) sweepLocalLoop(ctx context.Context) {
	for wait := localEvery; pause.For(ctx, wait) == nil; {
		began := time.Now()
		s.sweepLocal(ctx)
		wait = pause.ScanInterval(time.Since(began), localEvery, localLatest)
	}
}

// sweepLocal removes own copies of segments that facts condemn. A name of which nothing is recorded stays (INV-R8).
func (s *Service) sweepLocal(ctx context.Context) {
	here, err := s.deps.Disk.List()
	if err != nil {
		s.log.WarnContext(ctx, "own copies cannot be listed", "error", err)
		return
	}
	for _, id := range here {
		why, _ := s.topics.Condemned(metadata.Name{Segment: id})
		if why == "" || s.deleting(id) {
			continue
		}
		if err := s.deps.Disk.Drop(ctx, id); err != nil {
			if ctx.Err() == nil {
				s.log.WarnContext(ctx, "a condemned copy was not removed", "segment", id.String(), "why", why, "error", err)
			}
			continue
		}
		s.log.DebugContext(ctx, "copy removed", "segment", id.String(), "why", why)
	}
}

// deleting reports whether a segment's topic is being removed: its coordinator does that, in its order.
func (s *Service) deleting(id storage.SegmentID) bool {
	t, ok := s.topics.CachedTopicByUID(id.Range.Topic)
	return ok && t.State == metadata.TopicDeleting
}
