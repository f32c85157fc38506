// Package keys maintains the key index of the topics whose policy sets key_index, and tells readers
// of one key which offsets they can skip. The index has two parts:
//
//   - A segment with replicas is indexed by the first live one, in memory and in files (local.go).
//   - Uploaded segments are indexed by a few large runs in the bucket, which the metadata lists
//     (plan.go, merged.go). They serve the segments that have been evicted.
//
// Both are built from committed records, off the write path. Those records never change, so an
// index can be incomplete but not stale. Readers scan whatever it does not cover, and a missing or
// corrupt run is built again. Nothing is fsynced, because every block has a checksum.
//
// Run owns the goroutines. No mutex is held during I/O.
package keys

import (
	"cmp"
	"context"
	"log/slog"
	"sync"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/controlplane/workqueue"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/keyindex"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/vfs"
)

// ControlPlane records the runs in the bucket.
type ControlPlane interface {
	Tier(context.Context, metadata.TierCommand) (*metadata.Segment, error)
	ReadState(context.Context) (*root.State, error)
	ReadTopic(ctx context.Context, name string) (*metadata.Topic, error)
}

// Peer is the Service of another broker.
type Peer interface {
	SkipOtherKeys(context.Context, *intrav1.SkipOtherKeysRequest) (*intrav1.SkipOtherKeysResponse, error)
}

// Deps are a Service's collaborators.
type Deps struct {
	Topics       *topics.View
	Buckets      *buckets.Buckets
	ControlPlane ControlPlane
	// Read returns committed batches of a segment, from any source, and its readable end.
	Read func(
		ctx context.Context, seg *metadata.Segment, from storage.Offset, maxBytes int, alloc func(n int) []byte,
	) ([]reader.Batch, storage.End, error)
	// Committed returns the committed end of an open segment whose primary is this broker.
	Committed func(storage.SegmentID) (storage.End, error)
	Peer      func(storage.BrokerID) (Peer, error)
	FS        vfs.FS // the data directory
	DiskFull  func() bool
	// Yield gives way to producers after a step of background work.
	Yield  func(ctx context.Context, began time.Time)
	Logger *slog.Logger
	// CacheBytes bounds the cache, and MaxEntries the tables. Defaults 128 MiB and 8 million.
	CacheBytes, MaxEntries int64
}

// Service is one broker's share of the key index. It is safe for concurrent use.
type Service struct {
	deps    Deps
	topics  *topics.View
	local   *localIndex
	blocks  blockCache
	buffers sync.Pool // of *scanBuffers

	failed     failures       // brokers, runs, segments and ranges
	unreadable failures       // segments and former buckets, which builds and merges work around
	brokenRuns chan brokenRun // found by lookups
	warnings   pause.Limiter
}

// New returns the service. It does no I/O.
func New(deps Deps) *Service {
	deps.MaxEntries = cmp.Or(deps.MaxEntries, maxEntries)
	s := &Service{deps: deps, topics: deps.Topics, brokenRuns: make(chan brokenRun, 64)}
	s.failed.retryAfter, s.unreadable.retryAfter = 10*time.Second, 10*time.Minute
	s.blocks.limit = int(cmp.Or(deps.CacheBytes, maxCachedBytes))
	s.local = newLocalIndex(s)
	return s
}

// Run maintains the index until ctx is done.
func (s *Service) Run(ctx context.Context) {
	jobs.Guard(jobs.WithName(ctx, "key-indexing"), func() { s.local.loadFiles(ctx) })
	ranges := newWorkSet[storage.RangeID]()
	var loops jobs.Group
	loops.Start(ctx, "key-indexing", s.local.run)
	loops.Start(ctx, "key-index-merge", func(ctx context.Context) { s.maintainRuns(ctx, ranges) })
	loops.Start(ctx, "key-index-planning", func(ctx context.Context) { s.planLoop(ctx, ranges) })
	loops.Wait()
}

// planLoop finds the segments that need indexing, and the ranges whose runs need a change.
func (s *Service) planLoop(ctx context.Context, ranges *workSet[storage.RangeID]) {
	scanner := s.topics.NewScanner()
	defer scanner.Close()
	scanner.Run(ctx, func(ctx context.Context, t *metadata.Topic) storage.Time {
		done := s.local.reconcile(ctx, t)
		for _, r := range t.Ranges() {
			if s.plan(t, r, assumeReadable).action != actionNone && s.maintains(r.ID) {
				ranges.add(r.ID)
				done = false
			}
		}
		if done {
			return storage.Never
		}
		return workqueue.Again
	}, func(ctx context.Context, scanned watch.Changes) {
		for _, uid := range s.local.removeDeletedTopics(ctx, scanned) {
			scanner.Schedule(uid, workqueue.Again)
		}
	}, nil)
}

// NotifyWritten schedules the indexing of an open segment's new records. It does not block.
func (s *Service) NotifyWritten(id storage.SegmentID) {
	if s.local.find(id) != nil {
		s.local.pending.add(id)
	}
}

// assumeReadable keeps a range due while its changes wait for something that is unreadable.
func assumeReadable(any) bool { return false }

// readSetting returns a topic's cached key_index. It is neither on nor off while the policy is
// unknown.
func (s *Service) readSetting(t *metadata.Topic) (on, off bool) {
	p, resolved := s.topics.CachedState().PolicyOf(t)
	return resolved && p.KeyIndex, resolved && !p.KeyIndex
}

// findRange returns a range from the cached metadata, or nil.
func (s *Service) findRange(id storage.RangeID) (*metadata.Topic, *metadata.Range) {
	if t := s.topics.Active(id.Topic); t != nil {
		return t, t.Range(id)
	}
	return nil, nil
}

// indexerOf returns the broker that indexes a segment locally, or 0. A degraded broker keeps the
// job: it needs no metadata change, and another broker would have to index the segment again.
func (s *Service) indexerOf(seg *metadata.Segment) storage.BrokerID {
	if seg.State == metadata.SegmentOpen {
		return seg.Primary()
	}
	return s.topics.FirstLiveReplica(seg)
}

// spanOf returns the offsets of an entry, without a lost tail. Those of an open segment have no
// end.
func spanOf(seg *metadata.Segment) keyindex.Span {
	if seg.State == metadata.SegmentOpen {
		return keyindex.Span{From: seg.Base, To: storage.MaxOffset}
	}
	end, _, _ := seg.Remaining()
	return keyindex.Span{From: seg.Base, To: end.Next()}
}

// CountEvictedBacklog returns the number of a topic's evicted offsets that no run covers, and false
// if the topic has no key index.
func (s *Service) CountEvictedBacklog(t *metadata.Topic) (n uint64, on bool) {
	if on, _ = s.readSetting(t); !on {
		return 0, false
	}
	for _, r := range t.Ranges() {
		for _, seg := range r.Sealed {
			if seg.DeleteTime() != 0 || s.indexerOf(seg) != 0 {
				continue
			}
			n += spanOf(seg).Len()
			for _, run := range r.Keys.Runs {
				n -= run.Within(spanOf(seg)).Len()
			}
		}
	}
	return n, true
}

// CountLocalBacklog returns the number of a topic's offsets that this broker has yet to index.
func (s *Service) CountLocalBacklog(uid storage.TopicUID) (n uint64) {
	if t := s.topics.Active(uid); t != nil {
		for seg := range s.local.assignedSegments(t) {
			n += s.local.findBacklog(seg).Len()
		}
	}
	return n
}

// warn logs a failure, unless another one was logged recently.
func (s *Service) warn(ctx context.Context, subject string, err error) {
	if ctx.Err() == nil && s.warnings.Allow("unavailable") {
		s.deps.Logger.WarnContext(ctx,
			"a part of the key index is unavailable; reads by key scan it until a retry succeeds",
			"part", subject, "error", err)
	}
}
