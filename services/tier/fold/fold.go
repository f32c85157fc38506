// Package fold moves the metadata entries of old tiered segments into pages in the bucket, so that
// a topic's history costs one entry for every 2,048 segments. It also unfolds entries for the jobs
// that must change them. buckets.Buckets.Page reads pages.
//
// A topic's coordinator stores a page, reads it back, and then proposes a command that applies only
// if the entries are unchanged. An interruption leaves at most an unused page, which is deleted
// when its segments expire. Nothing is folded while tiering is paused, or while the clock is
// untrusted.
//
// Run owns the goroutine. No state needs to survive a crash.
package fold

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/workqueue"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/page"
)

// Config of a Service. Zero values take the defaults.
type Config struct {
	// Segments is the number of entries that are folded together. It is also the number of a
	// range's newest small segments that keep their replicas by default. Default 64.
	Segments int
	// PageEntries is the size of a full page. Default and maximum page.MaxEntries.
	PageEntries int
	// After is the minimum time from a segment's seal to its fold. Default 1 h.
	After time.Duration
}

// WithDefaults returns c with its zero values replaced.
func (c Config) WithDefaults() Config {
	c.Segments = cmp.Or(c.Segments, 64)
	c.PageEntries = cmp.Or(c.PageEntries, sizes.Get("fold.page-entries", page.MaxEntries))
	c.After = cmp.Or(c.After, time.Hour)
	return c
}

// ControlPlane records folds.
type ControlPlane interface {
	Tier(context.Context, metadata.TierCommand) (*metadata.Segment, error)
	ReadState(context.Context) (*root.State, error)
	controlplane.TopicReader
}

// Deps are a Service's collaborators.
type Deps struct {
	Topics       *topics.View
	Buckets      *buckets.Buckets
	ControlPlane ControlPlane
	Logger       *slog.Logger
}

// Service folds the topics that this broker coordinates.
type Service struct {
	cfg     Config
	deps    Deps
	topics  *topics.View
	buckets *buckets.Buckets
}

// New returns the service. It does no I/O.
func New(cfg Config, deps Deps) *Service {
	return &Service{cfg: cfg.WithDefaults(), deps: deps, topics: deps.Topics, buckets: deps.Buckets}
}

// Run folds entries until ctx is done.
func (s *Service) Run(ctx context.Context) {
	var warnings pause.Limiter
	s.topics.ScanLoop(ctx, func(ctx context.Context, t *metadata.Topic) storage.Time {
		if !s.topics.Leads(t.UID) {
			return storage.Never
		}
		if next := s.newPlanner(t).findNextDue(t); next != workqueue.Again {
			return next
		}
		if err := s.FoldTopic(ctx, t); err != nil && ctx.Err() == nil && warnings.Allow("fold") {
			s.deps.Logger.Log(ctx, s.buckets.LogLevel(), "failed to fold segment entries; will retry",
				"topic", t.Name, "error", err)
		}
		return workqueue.Again
	}, nil, nil)
}

func (s *Service) newPlanner(t *metadata.Topic) planner {
	return planner{cfg: s.cfg, now: s.topics.Now(), crowded: t.Segments() >= crowdedEntries}
}

// FoldTopic folds the entries of t that are due. It skips those that have changed since t was read.
// A failure affects only the entries concerned; the first is returned.
func (s *Service) FoldTopic(ctx context.Context, t *metadata.Topic) (first error) {
	if s.topics.ClockFault() != "" {
		return nil
	}
	p := s.newPlanner(t)
	for _, r := range t.Ranges() {
		for runs := p.planRuns(r.Sealed); len(runs) > 0 && ctx.Err() == nil && !s.topics.Paused(); {
			run := runs[0]
			runs = runs[1:]
			entries, read, err := s.readEntries(ctx, run)
			if _, bad := errors.AsType[*page.Error](err); bad { // BadPages reports it; fold around it
				runs = slices.Concat(p.groupRuns(run[:read]), p.groupRuns(run[read+1:]), runs)
				continue
			}
			if err == nil {
				err = s.foldRun(ctx, t, run, entries)
			}
			if !errors.Is(err, storage.ErrConflict) && !errors.Is(err, errBackingOff) {
				first = cmp.Or(first, err)
			}
		}
	}
	return first
}

var errBackingOff = fmt.Errorf("the bucket was recently unreachable: %w", storage.ErrUnavailable)

// foldTimeout limits one fold, because the topics in other buckets wait for it.
const foldTimeout = 30 * time.Second

// readEntries returns the content of a run's page, and how many of its elements were read.
func (s *Service) readEntries(ctx context.Context, run []*metadata.Segment) (out []page.Entry, read int, err error) {
	for i, seg := range run {
		if seg.State != metadata.SegmentFolded {
			out = append(out, seg.PageEntry())
			continue
		}
		p, err := s.ReadPage(ctx, seg)
		if err != nil {
			return nil, i, err
		}
		for k := range p.Len() {
			out = append(out, p.At(k).PageEntry())
		}
	}
	return out, len(run), nil
}

// backgroundReadTimeout limits how long a loop over all topics waits for one page.
const backgroundReadTimeout = 10 * time.Second

// ReadPage is buckets.Buckets.Page for loops over all topics. It backs off from an unreachable
// bucket, so that an outage does not cost one timeout per topic.
func (s *Service) ReadPage(ctx context.Context, folded *metadata.Segment) (metadata.Page, error) {
	if p, ok := s.buckets.CachedPage(folded); ok {
		return p, nil
	}
	b, err := s.buckets.Get(ctx, folded.Folded().Bucket)
	if err != nil {
		return metadata.Page{}, err
	}
	if b.PageReads.IsOpen(time.Now()) {
		return metadata.Page{}, errBackingOff
	}
	ctx, cancel := context.WithTimeout(ctx, backgroundReadTimeout)
	defer cancel()
	p, err := s.buckets.Page(ctx, folded)
	if errors.Is(err, storage.ErrUnavailable) {
		b.PageReads.Trip(time.Now(), err)
	} else {
		b.PageReads.Reset()
	}
	return p, err
}

func (s *Service) foldRun(ctx context.Context, t *metadata.Topic, run []*metadata.Segment, entries []page.Entry) error {
	ctx, cancel := context.WithTimeout(ctx, foldTimeout)
	defer cancel()
	at, rng := placeOf(run), run[0].ID.Range
	b, err := s.buckets.Get(ctx, at.Bucket)
	if err != nil {
		return err
	}
	if b.Folds.IsOpen(time.Now()) || b.CheckWritable() != nil {
		return errBackingOff
	}
	if err := s.checkSameBucket(ctx, b, run); err != nil {
		return err
	}
	ref, err := s.buckets.WritePage(ctx, b, &page.Page{Range: rng, Entries: entries})
	b.Folds.Observe(time.Now(), err) // the breaker tracks both failures and successes
	if err != nil {
		return err
	}
	// A bucket move may have missed the new page.
	st, err := s.deps.ControlPlane.ReadState(ctx)
	if err != nil {
		return err
	}
	if now, err := s.buckets.Get(ctx, at.Bucket); err != nil || now != b || st.TieringPaused {
		return err
	}
	// The page is durable before the metadata depends on it.
	_, err = s.deps.ControlPlane.Tier(ctx, &metadata.Fold{
		TopicName: t.Name, Topic: t.UID, Range: rng, Expect: metadata.HashEntries(run...),
		Entry: metadata.NewFolded(rng, ref, 0, at, entries),
	})
	return err
}

// bucketProbes is how many of a run's objects checkSameBucket looks for.
const bucketProbes = 4

// checkSameBucket returns nil if this broker sees one of the run's objects or pages. Otherwise the
// URL may resolve differently here, as with an unshared directory, and no other broker could read
// the new page.
func (s *Service) checkSameBucket(ctx context.Context, b *buckets.Bucket, run []*metadata.Segment) (err error) {
	probes := 0
	for _, seg := range slices.Backward(run) {
		switch {
		case seg.Object != nil:
			_, err = b.Head(ctx, s.buckets.Key(seg))
		case seg.Folded() != nil:
			_, err = b.Head(ctx, s.buckets.PageKey(seg))
		default:
			continue
		}
		if probes++; !errors.Is(err, objectstore.ErrNotFound) || probes == bucketProbes {
			break
		}
	}
	if err == nil {
		return nil
	}
	if !errors.Is(err, objectstore.ErrNotFound) {
		b.Folds.Trip(time.Now(), err)
	}
	return fmt.Errorf("look for the objects to fold in bucket %s: %w", b.URL, err)
}
