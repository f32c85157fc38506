// Package compactor compacts topics in their buckets, and erases keys. Package storage/compaction
// has the rules, and docs/internals/protocols.md the reasons for them.
//
// A topic's coordinator plans from the metadata alone, and runs one pass at a time. Starting a pass
// fences all earlier ones, so a crash needs no recovery beyond planning again. Package sweep
// deletes what a pass has replaced or left behind. Nothing runs while tiering is paused or the
// clock is untrusted.
//
// Run owns the goroutines. No mutex is held during I/O.
package compactor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/locks"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/controlplane/workqueue"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/fold"
	"github.com/malachilog/malachi/services/tier/manifests"
	"github.com/malachilog/malachi/services/tier/sweep"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/services/tier/upload"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/compaction"
)

// Config of a Service. Zero sizes take their defaults.
type Config struct {
	// MinAge is how long after its seal a segment is left alone, unless an operator asks for a
	// pass. It must cover the time in which retries are deduplicated.
	MinAge time.Duration
	// Grace is how long replaced objects are kept.
	Grace time.Duration
	// MaxKeys is how many keys one pass scans. Default 6 million, which takes 111 MiB.
	MaxKeys uint64
	// ScanBytes is how much one pass scans, unless much more is compacted already. Default 1 GiB.
	ScanBytes uint64
	// SegmentBytes is the size up to which segments are joined. Default 64 MiB.
	SegmentBytes uint64
}

// ControlPlane records passes and erasures.
type ControlPlane interface {
	Tier(context.Context, metadata.TierCommand) (*metadata.Segment, error)
	ReadState(context.Context) (*root.State, error)
	ReadTopic(ctx context.Context, name string) (*metadata.Topic, error)
	ReadGroups(ctx context.Context, topic, prefix, after string, limit int) ([]controlplane.NamedGroup, bool, error)
}

// Peer is the service of any broker.
type Peer = intrav1connect.CompactionServiceHandler

// Appender appends the records that only brokers may write.
type Appender interface {
	// AppendMarker appends an erase marker to a range or a successor, and returns its location.
	AppendMarker(
		ctx context.Context, t *metadata.Topic, r *metadata.Range, key []byte, headers ...batch.RecordHeader,
	) (compaction.Appended, error)
	// Checkpoint makes a range's primary write its producer table to the open segment.
	// It returns the location of a batch that consumers do not see.
	Checkpoint(context.Context, *metadata.Topic, *metadata.Range) (compaction.Appended, error)
	// FindHolders searches a topic with several partitions for a key. It returns
	// storage.ErrTooLarge if the search is incomplete.
	FindHolders(ctx context.Context, t *metadata.Topic, key []byte) (partition.Holders, error)
}

// Store is this broker's *rangelog.Store.
type Store interface {
	Live() []storage.SegmentID
	Busy() []storage.SegmentID
	ScrubJournal(context.Context) error
}

// Broker holds the collaborators that are not part of tiered storage.
type Broker struct {
	Appender
	Searcher
	Store Store
	// FinishReplicas seals the local replicas of sealed segments.
	FinishReplicas func(context.Context)
	// ScrubRaftLogs is controlplane.Tiering.ScrubRaftLogs.
	ScrubRaftLogs func(context.Context) error
	// CheckSalvage is salvage.Keeper.CheckAbsent.
	CheckSalvage func(*metadata.Topic) error
	// DrainStaging is transactions.Service.Drain.
	DrainStaging func(context.Context, storage.TopicUID) (await func(context.Context) error, _ error)
	// PurgeWindows is fetch.Service.PurgeWindows.
	PurgeWindows func(*metadata.Topic)
	// Yield pauses after a step that started at began, if clients are active.
	Yield func(ctx context.Context, began time.Time)
	Peer  func(storage.BrokerID) (Peer, error)
}

// Deps are a Service's collaborators.
type Deps struct {
	Topics       *topics.View
	Buckets      *buckets.Buckets
	Fold         *fold.Service
	Sweep        *sweep.Service
	Upload       *upload.Service
	ControlPlane ControlPlane
	Broker       Broker
	// Roll seals a topic's non-empty open segments, and Seal seals the given ones.
	Roll func(ctx context.Context, topic string) (int, error)
	Seal func(context.Context, *metadata.Topic, []storage.SegmentID) error
	// WriteManifest is manifests.Service.WriteTrim, and SeeObject asks another broker for an
	// object.
	WriteManifest func(ctx context.Context, topic string, uid storage.TopicUID) error
	SeeObject     func(
		ctx context.Context, b storage.BrokerID, id storage.SegmentID, attempt uint32, replace bool,
	) (bool, error)
	Logger *slog.Logger
}

// Counters are totals since the start of the process.
type Counters struct {
	Passes, Failures, ReadBytes, WrittenBytes, RemovedRecords, FailedErasures atomic.Int64
}

// Service performs this broker's share of compaction and erasure.
type Service struct {
	Counters Counters

	cfg    Config
	deps   Deps
	topics *topics.View

	scrubSlot    chan struct{}    // full during ScrubRaftLogs; guards raftScrubbed
	raftScrubbed map[purgeID]bool // what the last ScrubRaftLogs has covered

	scrubbed sync.Map // by topic UID, the last purgeID for which the journal was scrubbed
	drains   sync.Map // by topic UID, the drain that its erasures wait for
	running  atomic.Pointer[pass]
	mu       sync.Mutex
	failures map[task]*pause.Breaker
	outages  map[task][]outage // those that may have caused each failure
}

// task is a kind of work on a topic. Each backs off separately.
type task struct {
	topic storage.TopicUID
	kind  string
}

const (
	taskRoll   = "seal the open segments"
	taskSearch = "search for encodings of erased keys"
	taskPass   = "rewrite the segments"
	taskPurge  = "delete the copies of erased records"

	firstRetry, lastRetry = time.Second, 5 * time.Minute
)

// New returns the service. It does no I/O.
func New(cfg Config, deps Deps) *Service {
	cfg.MaxKeys = cmp.Or(cfg.MaxKeys, sizes.Get[uint64]("compaction.keys", 6_000_000))
	cfg.SegmentBytes = cmp.Or(cfg.SegmentBytes, sizes.Get[uint64]("compaction.segment-bytes", 64<<20))
	cfg.ScanBytes = cmp.Or(cfg.ScanBytes, sizes.Get[uint64]("compaction.scan-bytes", 1<<30))
	return &Service{
		cfg: cfg, deps: deps, topics: deps.Topics, scrubSlot: make(chan struct{}, 1),
		failures: map[task]*pause.Breaker{}, outages: map[task][]outage{},
	}
}

// Run works on the topics that this broker coordinates until ctx is done.
func (s *Service) Run(ctx context.Context) {
	var loops jobs.Group
	loops.Start(ctx, "compaction", func(ctx context.Context) {
		s.topics.ScanLoop(ctx, func(ctx context.Context, t *metadata.Topic) storage.Time {
			next := s.findNextDue(t)
			if next == workqueue.Again {
				s.attempt(ctx, t, taskSearch, s.runSearches)
				s.attempt(ctx, t, taskPass, s.runPass)
			}
			return next
		}, nil, nil)
	})
	// These tasks do not wait for a long pass.
	loops.Start(ctx, "erasure", func(ctx context.Context) {
		s.topics.ScanLoop(ctx, func(ctx context.Context, t *metadata.Topic) storage.Time {
			next := s.findNextDue(t)
			if next == workqueue.Again {
				s.attempt(ctx, t, taskRoll, s.rollRanges)
				s.attempt(ctx, t, taskPurge, s.completeErasures)
			}
			return next
		}, func(ctx context.Context, _ watch.Changes) { s.reviewFailures(ctx) }, nil)
	})
	loops.Wait()
}

// worksOn reports whether this broker coordinates a topic that is or was compacted.
func (s *Service) worksOn(t *metadata.Topic) bool {
	return (t.Compaction.Attempt > 0 || s.topics.Policy(t).Compaction) && s.topics.Leads(t.UID)
}

// findNextDue returns workqueue.Again if a task has work now, or a failure to clear, and otherwise
// the time at which one first may. It does no I/O.
func (s *Service) findNextDue(t *metadata.Topic) storage.Time {
	if !s.worksOn(t) {
		return storage.Never
	}
	p := makePlan(s.inputOf(t))
	if p.isDue() || len(p.roll) > 0 || len(t.Compaction.Incomplete()) > 0 ||
		slices.ContainsFunc([]string{taskRoll, taskSearch, taskPass, taskPurge}, func(kind string) bool {
			return s.findFailure(task{t.UID, kind}) != nil
		}) {
		return workqueue.Again
	}
	return p.next
}

// attempt runs a task unless it is blocked or backing off, and remembers its failure.
func (s *Service) attempt(
	ctx context.Context, t *metadata.Topic, kind string, do func(context.Context, *metadata.Topic) error,
) {
	id := task{t.UID, kind}
	if !s.worksOn(t) || s.findObstacle(t) != "" || s.findFailure(id).IsOpen(time.Now()) {
		return
	}
	began, outages := time.Now(), s.listOutages()
	err := do(ctx, t)
	failed := err != nil && !errors.Is(err, errStopped) && !errors.Is(err, context.Canceled) &&
		!errors.Is(err, storage.ErrTopicNotFound)
	if failed && !isWait(err) {
		err = fmt.Errorf("failed to %s: %w", kind, err)
		s.Counters.Failures.Add(1)
		s.deps.Logger.WarnContext(ctx, "compaction or erasure failed; will retry", "topic", t.Name, "error", err)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if !failed {
		delete(s.failures, id)
		delete(s.outages, id)
		return
	}
	s.outages[id] = outages
	s.failures[id] = cmp.Or(s.failures[id], &pause.Breaker{First: firstRetry, Last: lastRetry})
	s.failures[id].Trip(time.Now().Add(time.Since(began)), err) // a retry repeats the work that failed
}

func (s *Service) findFailure(id task) *pause.Breaker {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.failures[id]
}

// isWait reports whether a task only waits. It backs off as after a failure, but reports none.
func isWait(err error) bool { return errors.As(err, new(*sweep.WaitError)) }

// describeDelays returns the first failure among a topic's tasks, and what they wait for, or "".
func (s *Service) describeDelays(uid storage.TopicUID) (failure, wait string) {
	for _, kind := range []string{taskSearch, taskPass, taskRoll, taskPurge} {
		delay := s.findFailure(task{uid, kind})
		if delay == nil {
			continue
		}
		if err := delay.LastError(); isWait(err) {
			wait = err.Error()
		} else {
			failure = cmp.Or(failure, storage.Text(err))
		}
	}
	return failure, wait
}

// reviewFailures forgets the failures of topics that need no work here, and those that an outage
// may have caused, once it has ended. It then retries the purges that are due.
func (s *Service) reviewFailures(ctx context.Context) {
	var purges []*metadata.Topic
	outages := s.listOutages()
	lock := locks.Acquire(&s.mu)
	defer lock.Release()
	for id := range s.failures {
		t := s.topics.Active(id.topic)
		if t == nil || !s.worksOn(t) ||
			slices.ContainsFunc(s.outages[id], func(o outage) bool { return !slices.Contains(outages, o) }) {
			delete(s.failures, id)
			delete(s.outages, id)
		} else {
			s.outages[id] = outages // an outage can be noticed after the failure
		}
		if t != nil && id.kind == taskPurge {
			purges = append(purges, t)
		}
	}
	lock.Release()
	for _, t := range purges {
		s.attempt(ctx, t, taskPurge, s.completeErasures)
	}
}

// outage is an offline broker or a failing bucket.
type outage struct {
	broker storage.BrokerID
	bucket string
}

func (s *Service) listOutages() (all []outage) {
	for _, b := range s.topics.CachedState().Brokers {
		if b.ID != s.topics.Self && s.topics.IsDown(b.ID) {
			all = append(all, outage{broker: b.ID})
		}
	}
	for _, b := range s.deps.Buckets.Status() {
		if b.Failing != "" || b.Fault != "" {
			all = append(all, outage{bucket: b.URL})
		}
	}
	return all
}

// findObstacle returns why nothing can run on a topic, or "".
func (s *Service) findObstacle(t *metadata.Topic) string {
	if why := s.findObstacleInSettings(t); why != "" {
		return why
	}
	return s.topics.ClockFault()
}

// findObstacleInSettings returns an obstacle that all brokers have, or "".
func (s *Service) findObstacleInSettings(t *metadata.Topic) string {
	switch p := s.topics.Policy(t); {
	case !p.Resolved:
		return "the topic's policy does not exist: run `malachi policy create " + policyOf(t) + "`"
	case p.Bucket == "":
		return "the topic has no bucket: run `malachi policy update " + policyOf(t) + " --tiering-bucket URL`"
	case !p.Tiering:
		return "tiering is off: run `malachi policy update " + policyOf(t) + " --tiering on`"
	case s.topics.Paused():
		return "tiering is paused: run `malachi tiering resume`"
	}
	return ""
}

func policyOf(t *metadata.Topic) string { return cmp.Or(t.Policy, root.DefaultPolicy) }

func (s *Service) inputOf(t *metadata.Topic) planInput {
	return planInput{
		topic: t, policy: s.topics.Policy(t), now: s.topics.Now(), minAge: s.cfg.MinAge, scanBytes: s.cfg.ScanBytes,
	}
}

// readInput is inputOf with the positions of the consumer groups.
func (s *Service) readInput(ctx context.Context, t *metadata.Topic) (planInput, error) {
	in := s.inputOf(t)
	groups, _, err := s.deps.ControlPlane.ReadGroups(ctx, t.Name, "", "", math.MaxInt)
	for _, g := range groups {
		in.topic = g.Topic // it has all ranges that the positions name
		in.groups = append(in.groups, manifests.PositionOf(t.UID, g.Name, g.Group))
	}
	return in, err
}

// runPass runs a pass if one is due according to linearizable reads (INV-C15).
func (s *Service) runPass(ctx context.Context, cached *metadata.Topic) error {
	if !makePlan(s.inputOf(cached)).isDue() {
		return nil
	}
	t, err := s.readTopic(ctx, cached.Name, cached.UID)
	if err != nil {
		return err
	}
	in, err := s.readInput(ctx, t)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	p := &pass{
		Service:   s,
		plan:      makePlan(in),
		number:    t.Compaction.NextAttempt(),
		cancel:    cancel,
		lastYield: time.Now(),
	}
	if in.topic.UID != t.UID || !p.plan.isDue() || p.checkCurrent(in.topic) != nil {
		return nil
	}
	b, err := s.deps.Buckets.Get(ctx, in.policy.Bucket)
	if err == nil {
		err = b.CheckResponsive(time.Now())
	}
	if err == nil {
		err = b.Wait(ctx) // so that nothing is read for a bucket that refuses the result
	}
	if err != nil {
		return err
	}
	s.running.Store(p)
	defer s.running.Store(nil)
	if err := p.run(ctx); errors.Is(err, storage.ErrCorrupt) {
		return fmt.Errorf("%w: see `malachi segment resolve --help`", err)
	} else if err != nil {
		return err
	}
	s.Counters.Passes.Add(1)
	s.deps.Logger.InfoContext(ctx, "compaction pass finished", "topic", t.Name, "erasures", len(p.plan.erasures))
	return nil
}

// readTopic reads a topic and the policies linearizably. A zero UID matches any.
func (s *Service) readTopic(ctx context.Context, name string, uid storage.TopicUID) (*metadata.Topic, error) {
	t, err := s.deps.ControlPlane.ReadTopic(ctx, name)
	if err != nil {
		return nil, err
	}
	if !uid.IsZero() && t.UID != uid {
		return nil, fmt.Errorf("topic %s with UID %s was deleted: %w", name, uid, storage.ErrTopicNotFound)
	}
	_, err = s.deps.ControlPlane.ReadState(ctx)
	return t, err
}

func (s *Service) propose(ctx context.Context, t *metadata.Topic, step metadata.CompactStep) error {
	_, err := s.deps.ControlPlane.Tier(ctx, &metadata.Compact{
		TopicName: t.Name, Topic: t.UID, Time: s.topics.Now(), Step: step,
	})
	return err
}
