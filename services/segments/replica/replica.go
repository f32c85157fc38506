// Package replica manages the segment replicas of one broker. It executes the decisions of
// storage/replication on a storage/rangelog store.
//
//   - primary.go appends to the open segments that this broker is the primary of. ship.go
//     replicates them live, and catchup.go to followers that lag.
//   - dedup.go deduplicates producer retries, with package history.
//   - copied.go keeps the offsets of a mirror equal to those of its source.
//   - seal.go is the replica's side of the seal protocol.
//   - maintain.go checks the timeouts of the primaries that are not idle.
//   - server.go handles requests from other brokers.
//
// All methods are safe for concurrent use. Run owns the goroutines. The done callback of an append
// runs on one of them or on the journal's writer, and must not block. A primary's state is in
// memory only: after a restart it serves none of its earlier segments, and the coordinator seals
// them (INV-D5).
package replica

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/core/traffic"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/history"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/commitnotes"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/replication"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/storage/timeindex"
)

// drainExpiry is how long a drain holds if no fence follows.
const drainExpiry = 2 * time.Second

// Config of a Service.
type Config struct {
	Self storage.BrokerID
	Boot storage.Boot
	// MaxInflight bounds the bytes of one segment that are appended and not yet committed. Default
	// 64 MiB.
	MaxInflight int64
	// MaxInflightAll bounds the same over all segments. Default 256 MiB.
	MaxInflightAll int64
	// MaxLag is how many bytes a follower may be behind before it catches up from the log. Default
	// 32 MiB.
	MaxLag int64
	// MaxKept limits the bytes buffered for lagging followers over all segments. Above it, they
	// catch up from the log sooner. Default 128 MiB.
	MaxKept int64
	// MaxReceived bounds the bytes from all primaries that wait for the disk. Default 256 MiB.
	MaxReceived int64
	// MaxFollowed bounds the batches of followed segments that are cached for consumers. Default
	// 64 MiB.
	MaxFollowed int64
	// TableIntervalBytes is the number of bytes after which the producer table is rewritten. It
	// bounds the read that restores the table. Default 256 MiB.
	TableIntervalBytes int64
	// ProduceDeadline is how long an append may stay uncommitted before the primary requests a
	// seal. Default 5 s.
	ProduceDeadline time.Duration
	// DrainGrace is how long a drain waits for in-flight appends. Default 1 s.
	DrainGrace time.Duration
	// OpenGrace is how long a primary leaves the open of a late follower to the coordinator.
	// Default 10 s.
	OpenGrace time.Duration
	// ProducerExpiry is how long after a segment was sealed its producers are
	// certain to be remembered. Default 1 h.
	ProducerExpiry time.Duration
}

func (c *Config) setDefaults() {
	if c.MaxInflight == 0 {
		c.MaxInflight = 64 << 20
	}
	if c.MaxInflightAll == 0 {
		c.MaxInflightAll = 256 << 20
	}
	if c.MaxLag == 0 {
		c.MaxLag = sizes.Get[int64]("replica.lag-bytes", 32<<20)
	}
	if c.MaxKept == 0 {
		c.MaxKept = 128 << 20
	}
	if c.MaxFollowed == 0 {
		c.MaxFollowed = 64 << 20
	}
	if c.TableIntervalBytes == 0 {
		c.TableIntervalBytes = sizes.Get[int64]("replica.table-bytes", 256<<20)
	}
	if c.ProduceDeadline == 0 {
		c.ProduceDeadline = 5 * time.Second
	}
	if c.ProducerExpiry == 0 {
		c.ProducerExpiry = history.MinWindow
	}
	if c.OpenGrace == 0 {
		c.OpenGrace = 10 * time.Second
	}
	if c.DrainGrace == 0 {
		c.DrainGrace = time.Second
	}
}

// Deps are a Service's collaborators.
type Deps struct {
	Store  *rangelog.Store
	Logger *slog.Logger
	// Notes receives the committed ends of the local replicas. It is optional. Close it after Run.
	Notes *commitnotes.File
	// IsSuperseded reports whether a local replica belongs to a lost segment, whose ID the cluster
	// has used again. It is optional.
	IsSuperseded func(storage.SegmentID) bool
	// Peers connects to the other brokers.
	Peers *rpc.Peers
	// StillOpen checks with a linearizable read that a segment is open. Tests may leave it nil.
	StillOpen func(ctx context.Context, topic string, id storage.SegmentID) (bool, error)
	// RequestSeal asks the coordinator to seal a segment. It is optional and must not block.
	RequestSeal func(id storage.SegmentID, why replication.Reason)
	// Restart makes the broker stop and recover its data directory. It is optional and must not
	// block.
	Restart func()
	// SegmentMaxBytes returns the size at which a topic's segments are sealed. At twice that size,
	// appends are rejected. It is called about once a second per segment and must not block. Nil or
	// 0 means no limit.
	SegmentMaxBytes func(storage.TopicUID) int64
	// Topic waits until the cached topic satisfies until; see controlplane.TopicCache.Await. If it
	// is nil, as in tests, segments have no predecessors.
	Topic func(ctx context.Context, uid storage.TopicUID, until func(*metadata.Topic) bool) (*metadata.Topic, error)
	// IsFirstOfPartition is optional and must not block; see controlplane.TopicCache.
	IsFirstOfPartition func(storage.RangeID) bool
	// ReadSealed reads a sealed segment; see router.Router.Read. It is required if Topic is set.
	ReadSealed func(
		ctx context.Context, seg *metadata.Segment, from storage.Offset, maxBytes int, alloc func(n int) []byte,
	) ([]reader.Batch, storage.End, error)
	// ReadFolded returns the segments of a folded entry. It is required if Topic is set.
	ReadFolded func(context.Context, *metadata.Segment) (metadata.Page, error)
	// Committed receives the commit latency of each batch. It is optional and must not block.
	Committed func(waited time.Duration)
	// Appended receives, a few times a second, what a primary has appended since the last call. It
	// is optional and must not block.
	Appended func(id storage.RangeID, records, bytes int)
	// Written is called soon after a segment that is served here has committed records, and at
	// other times. It is optional and must not block.
	Written func(storage.SegmentID)
	// Now reads the clock; only differences of it are used, for append times within one segment.
	// Default time.Now.
	Now func() time.Time
}

// Service manages the replicas of one broker.
type Service struct {
	cfg                 Config
	deps                Deps
	full                chan struct{}
	work                *tasks.Group
	history             *history.History
	closing             chan struct{} // closed when Run ends
	inflight            atomic.Int64  // over all segments
	maintained, metered primarySet    // due for runMaintenance and Traffic
	unnoted             primarySet    // due for noteCommits
	notesDue            chan struct{}
	followed            *followedTails
	followerBufferBytes int64 // current limit per follower and segment; owned by Run
	// Each has one slot per duplicate that is being compared with its original.
	localComparisons, sealedComparisons chan struct{}

	mu          sync.RWMutex
	primaries   map[storage.SegmentID]*primary
	fenced      map[storage.SegmentID]*primary // with appends that wait for the sealed end
	shippers    map[storage.BrokerID]*shipper
	pullers     map[storage.BrokerID]*wire.Puller
	opening     map[storage.SegmentID]bool // being created, with this broker as their primary
	rejoining   map[storage.SegmentID]bool
	expected    map[storage.SegmentID]map[tasks.Waker]struct{} // watchers of segments that are not open yet
	sampled     map[storage.RangeID]bool                       // see Traffic
	pastTraffic map[storage.RangeID]traffic.Counts             // of segments that are not served any more
}

// New returns the service. It does no I/O.
func New(cfg Config, deps Deps) *Service {
	cfg.setDefaults()
	if deps.Now == nil {
		deps.Now = time.Now
	}
	if deps.Restart == nil {
		deps.Restart = func() {}
	}
	if deps.RequestSeal == nil {
		deps.RequestSeal = func(storage.SegmentID, replication.Reason) {}
	}
	if deps.Written == nil {
		deps.Written = func(storage.SegmentID) {}
	}
	if deps.SegmentMaxBytes == nil {
		deps.SegmentMaxBytes = func(storage.TopicUID) int64 { return 0 }
	}
	s := &Service{
		cfg:                 cfg,
		deps:                deps,
		full:                make(chan struct{}, 1),
		followed:            newFollowedTails(),
		notesDue:            make(chan struct{}, 1),
		localComparisons:    make(chan struct{}, maxComparisons),
		sealedComparisons:   make(chan struct{}, maxComparisons),
		work:                tasks.NewGroup(),
		closing:             make(chan struct{}),
		primaries:           map[storage.SegmentID]*primary{},
		fenced:              map[storage.SegmentID]*primary{},
		shippers:            map[storage.BrokerID]*shipper{},
		pullers:             map[storage.BrokerID]*wire.Puller{},
		rejoining:           map[storage.SegmentID]bool{},
		expected:            map[storage.SegmentID]map[tasks.Waker]struct{}{},
		followerBufferBytes: cfg.MaxLag,
		pastTraffic:         map[storage.RangeID]traffic.Counts{},
		opening:             map[storage.SegmentID]bool{},
	}
	s.maintained.isMember = func(p *primary) *atomic.Bool { return &p.maintained }
	s.metered.isMember = func(p *primary) *atomic.Bool { return &p.metered }
	s.unnoted.isMember = func(p *primary) *atomic.Bool { return &p.unnoted }
	s.history = history.New(history.Config{
		Self: cfg.Self, TableIntervalBytes: cfg.TableIntervalBytes, ProducerExpiry: cfg.ProducerExpiry,
	}, history.Deps{
		Store: deps.Store, Logger: deps.Logger, Peers: deps.Peers, Now: deps.Now,
		Topic: deps.Topic, ReadSealed: deps.ReadSealed, ReadFolded: deps.ReadFolded,
	})
	return s
}

// Run blocks until ctx is done and all goroutines have returned. Appends that are still waiting
// then have an unknown outcome.
func (s *Service) Run(ctx context.Context) error {
	s.work.Start(s.noteLoop)
	s.maintainLoop(ctx)
	close(s.closing)
	s.work.Stop()
	for _, p := range s.listPrimaries() {
		p.failWaiters(fmt.Errorf("%w: %w", storage.ErrOutcomeUnknown, storage.ErrClosed))
	}
	return nil
}

// listPrimaries returns the primaries that are serving or have waiting appends.
func (s *Service) listPrimaries() []*primary {
	s.mu.RLock()
	defer s.mu.RUnlock()
	out := make([]*primary, 0, len(s.primaries)+len(s.fenced))
	for _, p := range s.primaries {
		out = append(out, p)
	}
	for _, p := range s.fenced {
		out = append(out, p)
	}
	return out
}

// Rejoin lets a follower's replica of an earlier boot take appends again: see
// rangelog.Store.Rejoin.
func (s *Service) Rejoin(ctx context.Context, id storage.SegmentID) error {
	if err := s.checkNotSuperseded(id); err != nil {
		return err
	}
	return s.deps.Store.Rejoin(ctx, id)
}

// checkNotSuperseded keeps the records of a lost segment from counting as those of another segment
// with the same ID. Upkeep soon moves such a replica to the salvage directory.
func (s *Service) checkNotSuperseded(id storage.SegmentID) error {
	if s.deps.IsSuperseded != nil && s.deps.IsSuperseded(id) {
		return fmt.Errorf("the local replica of %s belongs to a segment that the cluster has lost: %w",
			id, storage.ErrUnavailable)
	}
	return nil
}

// startRejoin runs Rejoin in the background, unless it is already running for the segment.
func (s *Service) startRejoin(id storage.SegmentID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.rejoining[id] {
		return
	}
	s.rejoining[id] = s.work.Start(func(ctx context.Context) {
		err := s.Rejoin(ctx, id)
		s.mu.Lock()
		delete(s.rejoining, id)
		s.mu.Unlock()
		if err != nil && ctx.Err() == nil {
			s.deps.Logger.WarnContext(ctx, "failed to resume replication after a restart",
				"segment", id.String(), "error", err)
		}
	})
}

// Open durably creates a replica, and starts serving it if this broker is the primary. It is
// idempotent. Errors: storage.ErrStaleBoot (the segment was assigned to an earlier boot and must be
// sealed), and those of rangelog.Store.Create.
func (s *Service) Open(ctx context.Context, o wire.Open) error {
	h, _, err := segment.ParseHeader(o.Header)
	if err != nil {
		return fmt.Errorf("open replica: %w", err)
	}
	if s.findPrimary(h.ID) != nil {
		return nil
	}
	isPrimary := len(o.Set) > 0 && o.Set[0] == s.cfg.Self
	var machine *replication.Primary
	if isPrimary {
		// This fails if the segment was assigned to an earlier boot. Followers can have records
		// that this broker lost when it restarted, and it would give their offsets to other records
		// (INV-D5).
		if machine, err = replication.NewPrimary(o.Set, o.Quorum, h.Base, s.cfg.Boot, o.Boot); err != nil {
			return fmt.Errorf("open replica %s: %w", h.ID, err)
		}
	}
	if err := s.checkStillOpen(ctx, &h); err != nil {
		return fmt.Errorf("open replica %s: %w", h.ID, err)
	}
	var isCopied bool
	if isPrimary {
		isCopied, err = s.isCopied(ctx, h.ID.Range)
		if err != nil {
			return fmt.Errorf("open replica %s: %w", h.ID, err)
		}
		defer s.markOpening(h.ID)()
	}
	create := s.deps.Store.Create
	if o.InReserve {
		create = s.deps.Store.CreateInReserve
	}
	// The coordinator counts a successful open toward the quorum, so wait until it is durable.
	done := make(chan error, 1)
	if err := create(o.Header, func(err error) { done <- err }); err != nil {
		return err
	}
	select {
	case err = <-done:
	case <-ctx.Done():
		err = ctx.Err()
	}
	if err != nil {
		return fmt.Errorf("open replica %s: %w", h.ID, err)
	}
	if !isPrimary {
		return nil
	}
	info, err := s.deps.Store.Info(h.ID)
	if err != nil {
		return err
	}
	// Create also succeeds if the replica exists. A new primary assigns offsets from the segment's
	// base, so it must not serve a replica that is fenced or already has records.
	isUnused := info.State == "open" && info.End == storage.EndBefore(h.Base)
	if !isUnused {
		return fmt.Errorf("open replica %s: it is %s with end %d: %w", h.ID, info.State, info.End, storage.ErrStaleBoot)
	}
	p := s.newPrimary(&h, machine, o, isCopied)
	s.mu.Lock()
	defer s.mu.Unlock()
	// If a concurrent open has finished first, its primary stays, because it may have assigned
	// offsets.
	if s.primaries[h.ID] == nil {
		if s.sampled[h.ID.Range] {
			p.meter.StartSampling()
		}
		s.primaries[h.ID] = p
		delete(s.opening, h.ID)
		s.notifyOpened(h.ID)
	}
	return nil
}

// markOpening covers the time in which a new replica exists but is not served
// yet. Readers would otherwise conclude that its primary has restarted.
func (s *Service) markOpening(id storage.SegmentID) (unmark func()) {
	_, err := s.deps.Store.Info(id)
	s.mu.Lock()
	defer s.mu.Unlock()
	if !errors.Is(err, storage.ErrUnknownSegment) || s.opening[id] { // an existing replica may hold records
		return func() {}
	}
	s.opening[id] = true
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.opening, id)
	}
}

func (s *Service) isOpening(id storage.SegmentID) bool {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.opening[id]
}

// checkStillOpen refuses to create a replica of a segment that the metadata does not list as open.
// A dropped replica leaves no fence, so a delayed request could otherwise revive it.
func (s *Service) checkStillOpen(ctx context.Context, h *segment.Header) error {
	if _, err := s.deps.Store.Info(h.ID); err == nil || s.deps.StillOpen == nil {
		return nil
	}
	open, err := s.deps.StillOpen(ctx, h.Topic, h.ID)
	if err == nil && !open {
		err = storage.ErrSealed
	}
	return err
}

func (s *Service) findPrimary(id storage.SegmentID) *primary {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.primaries[id]
}

func (s *Service) requirePrimary(id storage.SegmentID) (*primary, error) {
	if p := s.findPrimary(id); p != nil {
		return p, nil
	}
	return nil, fmt.Errorf("segment %s is not served here: %w", id, storage.ErrStaleRoute)
}

// Committed returns the committed end of a segment that is served here. Errors:
// storage.ErrUnknownSegment if this broker has no replica of it (recorded, but not opened here
// yet), else storage.ErrStaleRoute.
func (s *Service) Committed(id storage.SegmentID) (storage.End, error) {
	p, err := s.requirePrimary(id)
	if err != nil {
		if _, known := s.deps.Store.Info(id); errors.Is(known, storage.ErrUnknownSegment) {
			return 0, known
		}
		if s.isOpening(id) {
			return 0, fmt.Errorf("segment %s is being opened: %w", id, storage.ErrUnknownSegment)
		}
		if p = s.findPrimary(id); p == nil { // it may have been opened between the two checks
			return 0, err
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.machine.Committed(), nil
}

// Load is the size and age of a served segment.
type Load struct {
	Segment storage.SegmentID
	Bytes   int64
	Created storage.Time
	Opened  time.Time
	Empty   bool
	// Blocked says why appends are held back, or is empty.
	Blocked string
}

// Full returns a channel that is signaled when a segment reaches its maximum size.
func (s *Service) Full() <-chan struct{} { return s.full }

// Serving lists the segments that are served here.
func (s *Service) Serving() []Load {
	s.mu.RLock()
	defer s.mu.RUnlock()
	out := make([]Load, 0, len(s.primaries))
	for _, p := range s.primaries {
		withLock(&p.mu, func() {
			out = append(out, Load{p.id, p.bytes, p.clock, p.opened, p.machine.Next() == p.base, p.dedup.explainHold()})
		})
	}
	return out
}

// Lags returns the unconfirmed bytes per follower, over all segments served here. For a lagging
// follower it may be up to 1 MiB per segment too high.
func (s *Service) Lags() map[storage.BrokerID]int64 {
	out := map[storage.BrokerID]int64{}
	s.mu.RLock()
	defer s.mu.RUnlock()
	for _, p := range s.primaries {
		withLock(&p.mu, func() {
			for _, f := range p.feeds {
				out[f.to.link.To] += f.Lag()
			}
		})
	}
	return out
}

// OffsetAt returns the first offset appended at or after a time: see rangelog.Store.OffsetAt.
func (s *Service) OffsetAt(id storage.SegmentID, at storage.Time) (storage.Offset, error) {
	o, err := s.deps.Store.OffsetAt(id, at)
	if s.findPrimary(id) != nil {
		err = s.handleReadError(id, err)
	}
	return o, err
}

// ReadTimes returns a segment's timestamp index: see rangelog.Store.ReadTimes.
func (s *Service) ReadTimes(id storage.SegmentID) (timeindex.Marks, error) {
	marks, err := s.deps.Store.ReadTimes(id)
	if s.findPrimary(id) != nil {
		err = s.handleReadError(id, err)
	}
	return marks, err
}

// ClearFailed restarts the broker to recover from a storage failure. It returns storage.ErrConflict
// if the storage has not failed.
func (s *Service) ClearFailed(context.Context) error {
	if s.deps.Store.Failed() == nil {
		return fmt.Errorf("the storage of broker %s has not failed: %w", s.cfg.Self, storage.ErrConflict)
	}
	s.deps.Restart()
	return nil
}

// withLock releases mu even after a panic, from which a calling job or request recovers.
func withLock(mu sync.Locker, do func()) {
	mu.Lock()
	defer mu.Unlock()
	do()
}
