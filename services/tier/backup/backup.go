// Package backup bounds and reports what the buckets lack. It chooses the interval at which
// primaries seal their segments, and writes watermarks: see package watermark.
//
// The leader of the first metadata shard writes a watermark every minute, and a flush writes one on
// any broker. Writers need no coordination, because every watermark stays true.
//
// Run owns the only lasting goroutine. No mutex is held during I/O. A new leader continues from the
// keys in the bucket.
package backup

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
	"github.com/malachilog/malachi/tiering/watermark"
)

const (
	// writeInterval is the time between watermarks, and the limit for taking one.
	writeInterval = time.Minute
	// Old watermarks are deleted in every pruneRounds-th round.
	pruneRounds = 30
	// flushTimeout is how long a flush waits for its watermark, or for a repetition to progress.
	flushTimeout = 5 * time.Second
	// A flush is repeated at most maxFlushRepeats times, for concurrentFlushes topics at a time.
	maxFlushRepeats, concurrentFlushes = 3, 8
	// The status asks the bucket at most every statusInterval, and waits for statusTimeout.
	statusInterval, statusTimeout = 30 * time.Second, time.Second
)

// Config of a Service.
type Config struct {
	// Interval is the age at which segments are sealed. Zero adapts it to the number of ranges, and
	// a negative value turns it off.
	Interval time.Duration
	// Grace is how long expired segments keep their metadata entries.
	Grace time.Duration
}

// ControlPlane provides linearizable reads.
type ControlPlane interface {
	ReadAll(context.Context) (*metadata.Catalog, error)
	ReadTopic(ctx context.Context, name string) (*metadata.Topic, error)
}

// Ends returns the committed end of an open segment, or why it is unknown. controls are the offsets
// of its control batches, which can be past the end.
type Ends func(storage.SegmentID) (end storage.End, controls []storage.Offset, err error)

// Deps are a Service's collaborators.
type Deps struct {
	Topics       *topics.View
	Buckets      *buckets.Buckets
	ControlPlane ControlPlane
	// ReadServedEnds asks the primaries. A segment that its primary lacks has the error
	// storage.ErrUnknownSegment. If it is nil, no watermarks are written.
	ReadServedEnds   func(context.Context, []*metadata.Segment) Ends
	ReadTransactions func(context.Context) (*transaction.Table, error)
	RequestSeal      func(storage.SegmentID)
	Logger           *slog.Logger
}

// Service is safe for concurrent use.
type Service struct {
	cfg     Config
	deps    Deps
	topics  *topics.View
	buckets *buckets.Buckets

	coveredRanges atomic.Int64
	// longerIntervals is a copy of rangeCounts.longer.
	longerIntervals atomic.Pointer[map[storage.TopicUID]time.Duration]
	// These are times. leadingSince is 0 unless this broker writes the periodic watermarks.
	complete, listedAt, leadingSince atomic.Int64
	warnings                         pause.Limiter
	failure                          atomic.Pointer[failure] // nil after a success
}

// failure is why the last periodic watermark was not written.
type failure struct {
	err        error
	isRepeated bool
}

// New returns the service. It does no I/O.
func New(cfg Config, deps Deps) *Service {
	return &Service{cfg: cfg, deps: deps, topics: deps.Topics, buckets: deps.Buckets}
}

// Run adapts the interval, and writes the periodic watermarks, until ctx is done.
func (s *Service) Run(ctx context.Context) {
	tick := time.NewTicker(writeInterval)
	defer tick.Stop()
	scanner := s.topics.NewScanner()
	defer scanner.Close()
	var counts rangeCounts
	var tracker watermark.Tracker
	for round := 1; ; round++ {
		s.countCoveredRanges(ctx, scanner, &counts)
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
		if !s.topics.LeadsCluster() || s.findAnyHome() == "" {
			s.leadingSince.Store(0)
			s.failure.Store(nil)
			tracker = watermark.Tracker{}
			continue
		}
		if s.leadingSince.CompareAndSwap(0, int64(s.topics.Now())) {
			s.ReadComplete(ctx)
		}
		s.warn(ctx, s.runRound(ctx, &tracker, round%pruneRounds == 0))
	}
}

func (s *Service) runRound(ctx context.Context, tracker *watermark.Tracker, prunes bool) error {
	ctx, cancel := context.WithTimeout(ctx, writeInterval)
	defer cancel()
	tracker.Advance(s.isUploaded)
	s.raiseComplete(tracker.Complete)
	w, err := s.writeWatermark(ctx, &cluster{Service: s}, prunes)
	if err != nil {
		s.failure.Store(&failure{err: err, isRepeated: s.failure.Load() != nil})
		return err
	}
	tracker.Add(w)
	return nil
}

// ListFailing says why this broker keeps failing to write watermarks, if it does.
func (s *Service) ListFailing() []string {
	if f := s.failure.Load(); f != nil && f.isRepeated {
		return []string{"the watermark: " + storage.Text(f.err)}
	}
	return nil
}

func (s *Service) warn(ctx context.Context, err error) {
	const message = "failed to update the watermarks in the bucket; will retry"
	if err != nil && ctx.Err() == nil && s.warnings.Allow(message) {
		s.deps.Logger.Log(ctx, s.buckets.LogLevel(), message, "error", err)
	}
}

func (s *Service) isEnabled() bool { return s.deps.ReadServedEnds != nil }

// findHome returns the URL of the bucket that gets a topic's watermarks, or "".
func (s *Service) findHome(t *metadata.Topic) string {
	if !s.isEnabled() {
		return ""
	}
	p := s.topics.Policy(t)
	if !p.Tiering {
		return ""
	}
	return s.topics.Location(p.Bucket).URL
}

func (s *Service) findAnyHome() string {
	if !s.isEnabled() || (s.topics.Bucket == "" && len(s.topics.CachedState().Buckets) == 0) {
		return "" // without a visit to every topic
	}
	for t := range s.topics.All() {
		if url := s.findHome(t); url != "" {
			return url
		}
	}
	return ""
}

// isUploaded is safe on a stale cache, which shows fewer uploads.
func (s *Service) isUploaded(wanted watermark.Range) bool {
	t, err := s.topics.CachedActiveTopic(wanted.ID.Topic)
	if err != nil {
		return errors.Is(err, storage.ErrTopicNotFound)
	}
	r := t.Range(wanted.ID)
	return r != nil && findUploadedEnd(r) >= wanted.End
}

func (s *Service) raiseComplete(to storage.Time) {
	for {
		if old := s.complete.Load(); old >= int64(to) || s.complete.CompareAndSwap(old, int64(to)) {
			return
		}
	}
}

// checkClock keeps a clock that is ahead from claiming records that are not written yet.
func (s *Service) checkClock() error {
	if why := s.topics.ClockFault(); why != "" {
		return fmt.Errorf("this broker's clock is not trusted: %s: %w", why, storage.ErrUnavailable)
	}
	return nil
}

// writeWatermark takes a watermark, and writes it to each bucket that has topics.
func (s *Service) writeWatermark(ctx context.Context, c *cluster, prunes bool) (*watermark.Watermark, error) {
	if err := s.checkClock(); err != nil {
		return nil, err
	}
	w, err := watermark.Take(ctx, c)
	if err != nil {
		return nil, err
	}
	ref := manifest.WatermarkRef{Cluster: s.buckets.Cluster, Time: w.Time, Complete: w.Time}
	if slices.ContainsFunc(w.Topics, func(t watermark.Topic) bool { return t.Pending && c.homes[t.UID] != "" }) {
		ref.Complete = storage.Time(s.complete.Load())
	}
	var writes each.ErrGroup
	for _, url := range slices.Compact(slices.Sorted(maps.Values(c.homes))) {
		writes.Go(func() error {
			b, err := s.buckets.Get(ctx, url)
			if err == nil {
				err = manifest.WriteWatermark(ctx, b, ref.Cluster, ref.Key(), c.selectFor(url, w))
			}
			if err == nil && prunes && !s.topics.Paused() {
				s.warn(ctx, s.pruneBucket(ctx, b, ref))
			}
			if err != nil {
				return fmt.Errorf("bucket %s: %w", url, err)
			}
			return nil
		})
	}
	if err := writes.Wait(); err != nil {
		return nil, err
	}
	s.raiseComplete(ref.Complete)
	s.failure.Store(nil)
	return w, nil
}

// pruneBucket deletes the watermarks that are no longer needed, and those of deleted topics.
func (s *Service) pruneBucket(ctx context.Context, b objectstore.Bucket, newest manifest.WatermarkRef) error {
	refs, err := manifest.ListWatermarks(ctx, b, newest.Cluster, objectstore.MaxList)
	if err != nil {
		return err
	}
	var times []storage.Time
	for _, ref := range slices.Backward(refs) {
		times = append(times, ref.Time)
	}
	kept := watermark.Thin(times, newest.Complete, newest.Time)
	var keys []string
	for _, ref := range refs {
		if !kept[ref.Time] {
			keys = append(keys, ref.Key())
		}
	}
	flushed, err := manifest.ListFlushed(ctx, b, newest.Cluster)
	for _, uid := range flushed {
		if _, err := s.topics.CachedActiveTopic(uid); errors.Is(err, storage.ErrTopicNotFound) {
			keys = append(keys, manifest.FlushKey(newest.Cluster, uid))
		}
	}
	for chunk := range slices.Chunk(keys, objectstore.MaxDelete) {
		err = errors.Join(append(b.Delete(ctx, chunk), err)...)
	}
	return err
}

// FlushTopic flushes a topic, and calls onProgress whenever less of that work remains.
type FlushTopic func(ctx context.Context, name string, onProgress func()) error

// RecordFlush writes a watermark after a flush of all topics. A failure is only logged, so that a
// stuck transaction cannot fail a flush. A restore then reports more risks. The only error is
// storage.ErrUnavailable, if ctx ends first.
//
// Compaction and retention append control batches even if no client is writing. A restore cannot
// tell those from lost records, so a topic that has got some since its flush is flushed again,
// if the caller may flush it.
func (s *Service) RecordFlush(ctx context.Context, mayFlush func(topic string) bool, flushTopic FlushTopic) error {
	if s.findAnyHome() == "" {
		return nil
	}
	for repeatsLeft := maxFlushRepeats; ; {
		behind, err := s.writeFlushWatermark(ctx)
		behind = slices.DeleteFunc(behind, func(name string) bool { return !mayFlush(name) })
		if err != nil || len(behind) == 0 || repeatsLeft == 0 || s.topics.Paused() {
			return s.reportFlushFailure(ctx, err)
		}
		repeatsLeft--
		if err := flushAgain(ctx, behind, flushTopic); err != nil {
			s.warnOfFlush(ctx, err)
			repeatsLeft = 0 // the other topics still need one more watermark
		}
	}
}

// flushAgain flushes topics until none has made progress for flushTimeout. It need not wait longer,
// because the bucket already has their records.
func flushAgain(ctx context.Context, names []string, flushTopic FlushTopic) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stalled := time.AfterFunc(flushTimeout, cancel)
	defer stalled.Stop()
	onProgress := func() { stalled.Reset(flushTimeout) }
	var flushes each.ErrGroup
	flushes.SetLimit(concurrentFlushes)
	for _, name := range names {
		flushes.Go(func() error {
			err := flushTopic(ctx, name, onProgress)
			if err == nil {
				onProgress()
			}
			return err
		})
	}
	return flushes.Wait()
}

// writeFlushWatermark returns the topics that lack only control batches to reach the new watermark.
func (s *Service) writeFlushWatermark(ctx context.Context) (behind []string, _ error) {
	ctx, cancel := context.WithTimeout(ctx, flushTimeout)
	defer cancel()
	s.ReadComplete(ctx) // the newest key must not show an earlier time than the one before it
	c := &cluster{Service: s}
	_, err := s.writeWatermark(ctx, c, false)
	return c.behind, err
}

// RecordTopicFlush records where a topic ends after its flush. A failure is only logged: consumers
// of a restore then get a gap. The only error is storage.ErrUnavailable, if ctx ends first.
func (s *Service) RecordTopicFlush(ctx context.Context, t *metadata.Topic) error {
	url := s.findHome(t)
	if url == "" {
		return nil
	}
	return s.reportFlushFailure(ctx, s.writeTopicWatermark(ctx, url, t.Name))
}

// reportFlushFailure logs why a flush has no watermark. If the caller's time has run out, it
// returns an error instead: nothing may be wrong, and a repeated flush can write the watermark.
func (s *Service) reportFlushFailure(ctx context.Context, err error) error {
	if err != nil && ctx.Err() != nil {
		return fmt.Errorf("the watermark is not written yet: %w: %w", storage.ErrUnavailable, ctx.Err())
	}
	s.warnOfFlush(ctx, err)
	return nil
}

func (s *Service) warnOfFlush(ctx context.Context, err error) {
	const message = "a flush has uploaded its records, but a restore cannot prove that; repeat `malachi tiering flush`"
	if err != nil && ctx.Err() == nil && s.warnings.Allow(message) {
		s.deps.Logger.Log(ctx, s.buckets.LogLevel(), message, "error", err)
	}
}

func (s *Service) writeTopicWatermark(ctx context.Context, url, name string) error {
	ctx, cancel := context.WithTimeout(ctx, flushTimeout)
	defer cancel()
	if err := s.checkClock(); err != nil {
		return err
	}
	w := &watermark.Watermark{Time: s.topics.Now()}
	t, err := s.deps.ControlPlane.ReadTopic(ctx, name)
	if err != nil {
		return err
	}
	if t.Transactions.Has(topicconfig.Output) {
		// If the flush has cut a transaction, the ends must include its other records.
		writesHere := func(r *transaction.Record) bool {
			return slices.ContainsFunc(r.Targets, func(to transaction.Target) bool { return to.Topic == t.UID })
		}
		if err := s.awaitPublished(ctx, writesHere); err != nil {
			return err
		}
		if t, err = s.deps.ControlPlane.ReadTopic(ctx, name); err != nil {
			return err
		}
	}
	if w.Topics, _, err = s.describeTopics(ctx, []*metadata.Topic{t}); err != nil {
		return err
	}
	b, err := s.buckets.Get(ctx, url)
	if err != nil {
		return err
	}
	return manifest.WriteWatermark(ctx, b, s.buckets.Cluster, manifest.FlushKey(s.buckets.Cluster, t.UID), w)
}

// ReadComplete returns the time before which all acknowledged records of tiered topics are
// uploaded, or 0. If the bucket does not respond, it returns the last time that this broker knew.
func (s *Service) ReadComplete(ctx context.Context) storage.Time {
	url := s.findAnyHome()
	if url == "" {
		return 0
	}
	now, last := int64(s.topics.Now()), s.listedAt.Load()
	if time.Duration(now-last).Abs() >= statusInterval && s.listedAt.CompareAndSwap(last, now) {
		ctx, cancel := context.WithTimeout(ctx, statusTimeout)
		defer cancel()
		if b, err := s.buckets.Get(ctx, url); err == nil {
			refs, _ := manifest.ListWatermarks(ctx, b, s.buckets.Cluster, 1) // the bucket's status has the error
			for _, ref := range refs {
				s.raiseComplete(ref.Complete)
			}
		}
	}
	return storage.Time(s.complete.Load())
}

// Age returns the age of the complete time if this broker writes the periodic watermarks, and
// otherwise 0. Without a complete time, it counts from the first attempt. It does no I/O.
func (s *Service) Age() time.Duration {
	since := s.leadingSince.Load()
	if since == 0 {
		return 0
	}
	if complete := s.complete.Load(); complete != 0 {
		since = complete
	}
	return max(0, time.Duration(int64(s.topics.Now())-since))
}
