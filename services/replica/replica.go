// Package replica keeps the replicas of one broker. It carries out what storage/replication decides, on the disk that storage/rangelog keeps:
//
//   - primary.go takes the records of the open segments that this broker is the primary of; ship.go sends them to the followers;
//   - producers.go keeps what is sent again from being stored again;
//   - pass.go does what a pass asks of a replica, until its segment is sealed;
//   - server.go answers other brokers.
//
// Every method is safe for concurrent use. Run owns the goroutines. The done function of an append runs on one of them, or on the journal's writer, and must return at
// once. What a primary knows is in memory only: after a restart it serves no segment of before, and a pass closes each (INV-D5).
package replica

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/replica/wire"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/replication"
	"github.com/malachilog/malachi/storage/segment"
)

// drainExpiry is how long a drain holds if no fence follows.
const drainExpiry = 2 * time.Second

// Config of a Service.
type Config struct {
	Self storage.BrokerID
	Boot storage.Boot
	// MaxInflight bounds the bytes of one segment that are appended and not yet committed. Default 64 MiB.
	MaxInflight int64
	// MaxInflightAll bounds the same over all segments. Default 256 MiB.
	MaxInflightAll int64
	// MaxLag is how many bytes a follower may be behind before it catches up from the log. Default 32 MiB.
	MaxLag int64
	// MaxKept bounds what is kept in memory for followers that are behind, over all segments: beyond it they catch up from the log sooner. Default 128 MiB.
	MaxKept int64
	// TableEvery is how many bytes of a segment come before the table of its producers is written again, so that nobody has to read much more than that to know
	// them. Default 256 MiB.
	TableEvery int64
	// ProduceDeadline is how old the oldest append that is not committed may be before the primary asks for a pass. Default 5 s.
	ProduceDeadline time.Duration
	// DrainGrace is how long a drain may settle what is in flight. Default 1 s.
	DrainGrace time.Duration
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
		c.MaxLag = 32 << 20
	}
	if c.MaxKept == 0 {
		c.MaxKept = 128 << 20
	}
	if c.TableEvery == 0 {
		c.TableEvery = 256 << 20
	}
	if c.ProduceDeadline == 0 {
		c.ProduceDeadline = 5 * time.Second
	}
	if c.ProducerExpiry == 0 {
		c.ProducerExpiry = minDedupWindow
	}
	if c.DrainGrace == 0 {
		c.DrainGrace = time.Second
	}
}

// Deps are a Service's collaborators.
type Deps struct {
	Store  *rangelog.Store
	Logger *slog.Logger
	// Peers is the way to the other brokers.
	Peers *rpc.Peers
	// StillOpen asks the topic's metadata, by a linearizable read, whether the record says that a segment is open. Nil: it is (tests).
	StillOpen func(ctx context.Context, topic string, id storage.SegmentID) (bool, error)
	// RequestSeal asks the coordinator of a segment for a pass. It must not block. Nil: nobody is asked.
	RequestSeal func(id storage.SegmentID, why replication.Reason)
	// Restart has the broker end and recover its folder anew. It must not block. Nil: nobody can ask for it.
	Restart func()
	// SegmentMaxBytes is when a segment of a topic asks to be closed; at twice that it takes no more. Asked about once a second per segment, without
	// waiting for anything. Nil or 0: never.
	SegmentMaxBytes func(storage.TopicUID) int64
	// Topic returns a topic as soon as until is true of it in the local view: see controlplane.Await. Nil: no segment follows another one (tests).
	Topic func(ctx context.Context, uid storage.TopicUID, until func(*metadata.Topic) bool) (*metadata.Topic, error)
	// ReadClosed reads a closed segment from any copy, or its object: see Router.Read. Needed with Topic.
	ReadClosed func(ctx context.Context, seg *metadata.Segment, from storage.Offset, maxBytes int, alloc func(n int) []byte) ([]reader.Batch, storage.End, error)
	// Committed, if not nil, is told how long each batch waited for its quorum. It must return at once.
	Committed func(waited time.Duration)
	// Now reads the clock; only differences of it are used, for append times within one segment. Default time.Now.
	Now func() time.Time
}

// Service is one broker's replicas.
type Service struct {
	cfg                 Config
	deps                Deps
	full                chan struct{}
	work                *tasks.Group
	history             *producerHistory
	closing             chan struct{} // closed when Run ends
	inflight            atomic.Int64  // over all segments
	followerBufferBytes int64         // bytes that are kept for each follower of each segment, at most; of Run

	mu          sync.RWMutex
	primaries   map[storage.SegmentID]*primary
	fenced      map[storage.SegmentID]*primary // with appends that wait for the recorded end
	shippers    map[storage.BrokerID]*shipper
	opening     map[storage.SegmentID]bool // being created, with this broker as their primary
	rejoining   map[storage.SegmentID]bool
	expected    map[storage.SegmentID]map[chan<- struct{}]struct{} // who waits for a segment to be opened here
	busy        map[storage.RangeID]bool                           // see Traffic
	pastTraffic map[storage.RangeID]Traffic                        // of segments that are not served any more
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
	if deps.SegmentMaxBytes == nil {
		deps.SegmentMaxBytes = func(storage.TopicUID) int64 { return 0 }
	}
	s := &Service{
		cfg: cfg, deps: deps, full: make(chan struct{}, 1), work: tasks.NewGroup(), closing: make(chan struct{}),
		primaries: map[storage.SegmentID]*primary{}, fenced: map[storage.SegmentID]*primary{}, shippers: map[storage.BrokerID]*shipper{},
		rejoining: map[storage.SegmentID]bool{}, expected: map[storage.SegmentID]map[chan<- struct{}]struct{}{}, followerBufferBytes: cfg.MaxLag,
		pastTraffic: map[storage.RangeID]Traffic{}, opening: map[storage.SegmentID]bool{},
	}
	s.history = &producerHistory{cfg: &s.cfg, deps: &s.deps, tables: map[storage.RangeID]*cachedTable{}}
	return s
}

// maintenanceInterval is how often a service looks for appends that nobody commits.
const maintenanceInterval = 250 * time.Millisecond

// Run owns the service's goroutines. It returns when ctx has ended and they have left; appends that wait then are of unknown outcome.
func (s *Service) Run(ctx context.Context) error {
	tick := time.NewTicker(maintenanceInterval)
	defer tick.Stop()
	for ctx.Err() == nil {
		select {
		case <-ctx.Done():
		case <-tick.C:
			s.runMaintenance()
		}
	}
	close(s.closing)
	s.work.Stop()
	for _, p := range s.listPrimaries() {
		p.failWaiters(fmt.Errorf("%w: %w", storage.ErrOutcomeUnknown, storage.ErrClosed))
	}
	return nil
}

// listPrimaries are the primaries that serve or have appends waiting.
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

// runMaintenance asks for passes where appends wait too long for a quorum or the disk is of no use, gives up those that nobody can still be waiting for, and bounds what
// is kept for followers.
func (s *Service) runMaintenance() {
	now, failed := s.deps.Now(), s.deps.Store.Failed()
	s.history.evictTables(now)
	all, kept, keeping := s.listPrimaries(), int64(0), int64(0)
	for _, p := range all {
		p.checkTimeouts(now, failed)
		if n := p.compactRecent(); n > 0 {
			kept, keeping = kept+n, keeping+1
		}
	}
	switch {
	case kept > s.cfg.MaxKept:
		s.followerBufferBytes = min(s.cfg.MaxLag, s.cfg.MaxKept/keeping)
	case s.followerBufferBytes < s.cfg.MaxLag && kept < s.cfg.MaxKept/2:
		s.followerBufferBytes = s.cfg.MaxLag
	default:
		return
	}
	for _, p := range all {
		p.limitFollowerBuffers(s.followerBufferBytes)
	}
}

// Rejoin lets a follower's replica of an earlier boot take appends again: see rangelog.Store.Rejoin.
func (s *Service) Rejoin(ctx context.Context, id storage.SegmentID) error {
	return s.deps.Store.Rejoin(ctx, id)
}

// startRejoin has a follower's replica of an earlier boot verified, so that it takes appends again.
func (s *Service) startRejoin(id storage.SegmentID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.rejoining[id] {
		return
	}
	s.rejoining[id] = s.work.Start(func(ctx context.Context) {
		err := s.deps.Store.Rejoin(ctx, id)
		s.mu.Lock()
		delete(s.rejoining, id)
		s.mu.Unlock()
		if err != nil && ctx.Err() == nil {
			s.deps.Logger.WarnContext(ctx, "replica does not follow again", "segment", id.String(), "error", err)
		}
	})
}

// Open opens a replica and, if this broker is its primary, begins to serve it. It returns when the open is durable. Opening again is
// answered the same. Errors: storage.ErrStaleBoot (recorded under another boot of this broker: a pass is due), those of rangelog.Create.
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
		if machine, err = replication.NewPrimary(o.Set, o.Quorum, h.Base, s.cfg.Boot, o.Boot); err != nil {
			return fmt.Errorf("open replica %s: %w", h.ID, err)
		}
	}
	if err := s.checkStillOpen(ctx, &h); err != nil {
		return fmt.Errorf("open replica %s: %w", h.ID, err)
	}
	if isPrimary {
		defer s.markOpening(h.ID)()
	}
	done := make(chan error, 1)
	if err := s.deps.Store.Create(o.Header, func(err error) { done <- err }); err != nil {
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
	if info.State != "open" || info.End != storage.EndBefore(h.Base) {
		return fmt.Errorf("open replica %s: it is %s with end %d: %w", h.ID, info.State, info.End, storage.ErrStaleBoot)
	}
	p := s.newPrimary(&h, machine, o)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.primaries[h.ID] == nil {
		p.meter.wanted = s.busy[h.ID.Range]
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

// checkStillOpen refuses to make a replica of a segment that the record does not call open (any more). A segment that was closed and dropped has no
// fence left here; an order to open it that comes late must not bring it back to life.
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

// Committed returns the committed end of a segment that is served here. Errors: storage.ErrUnknownSegment if this broker has no replica of it
// (recorded, but not opened here yet), else storage.ErrStaleRoute.
func (s *Service) Committed(id storage.SegmentID) (storage.End, error) {
	p, err := s.requirePrimary(id)
	if err != nil {
		if _, known := s.deps.Store.Info(id); errors.Is(known, storage.ErrUnknownSegment) {
			return 0, known
		}
		if s.isOpening(id) {
			return 0, fmt.Errorf("segment %s is being opened: %w", id, storage.ErrUnknownSegment)
		}
		if p = s.findPrimary(id); p == nil { // it may have been opened between the two looks
			return 0, err
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.machine.Committed(), nil
}

// Load is what a served segment holds, for size and age.
type Load struct {
	Segment storage.SegmentID
	Bytes   int64
	Created storage.Time
	Opened  time.Time
	Empty   bool
	// Blocked says why appends are held back, or is empty.
	Blocked string
}

// Full has a token when some segment has reached its size since the last look.
func (s *Service) Full() <-chan struct{} { return s.full }

// Serving lists the segments that are served here.
func (s *Service) Serving() []Load {
	s.mu.RLock()
	defer s.mu.RUnlock()
	out := make([]Load, 0, len(s.primaries))
	for _, p := range s.primaries {
		p.mu.Lock()
		out = append(out, Load{p.id, p.bytes, p.clock, p.opened, p.machine.Next() == p.base, p.dedup.explainHold()})
		p.mu.Unlock()
	}
	return out
}

// Lags is how many bytes of the segments served here each follower has not confirmed: of those that are behind, rounded up by 1 MiB a segment at most.
func (s *Service) Lags() map[storage.BrokerID]int64 {
	out := map[storage.BrokerID]int64{}
	s.mu.RLock()
	defer s.mu.RUnlock()
	for _, p := range s.primaries {
		p.mu.Lock()
		for _, f := range p.feeds {
			out[f.to.to] += f.Lag()
		}
		p.mu.Unlock()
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

// ClearFailed has this broker recover its folder anew, if its storage has failed. storage.ErrConflict: it has not.
func (s *Service) ClearFailed(context.Context) error {
	if s.deps.Store.Failed() == nil {
		return fmt.Errorf("the storage of broker %s has not failed: %w", s.cfg.Self, storage.ErrConflict)
	}
	s.deps.Restart()
	return nil
}
