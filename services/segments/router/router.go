// Package router sends appends and reads to the broker that can serve them, so that any broker can
// accept any client request.
//
// An open segment is written and read at its primary. A sealed segment is read from the nearest
// replica, or else from object storage. Appends to a remote primary are batched (forward.go), and
// consumers that wait on the segments of one primary share a stream (tails.go). InZone reads open
// segments from a follower instead, if that keeps the records in this broker's zone (zone.go).
// A fetch of many ranges asks each primary once (gather.go).
//
// Run owns all goroutines. A Router keeps no durable state and is safe for concurrent use.
package router

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/locks"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/replication"
	"github.com/malachilog/malachi/storage/timeindex"
)

// Config holds the settings of a Router.
type Config struct {
	Self storage.BrokerID
	Boot storage.Boot
	// ProduceDeadline is how long a remote primary may take to commit a batch. Default 5 s.
	ProduceDeadline time.Duration
	// ReadBytes bounds what the reads in flight ask of one broker. Default 256 MiB.
	ReadBytes int64
}

// Local serves the segments whose primary is this broker. See replica.Service for the contracts.
type Local interface {
	Append(id storage.SegmentID, b []byte, done func(wire.Appended, error)) error
	Queue(id storage.SegmentID, b []byte, done func(wire.Appended, error)) error
	Flush()
	ReadCommitted(
		id storage.SegmentID, from storage.Offset, limit storage.End, maxBytes int, alloc func(n int) []byte,
	) ([]reader.Batch, storage.End, error)
	Committed(storage.SegmentID) (storage.End, error)
	ControlOffsets(storage.SegmentID) []storage.Offset
	CountUnused(storage.SegmentID) uint64
	ConfirmQuorum(context.Context, storage.SegmentID) error
	OffsetAt(storage.SegmentID, storage.Time) (storage.Offset, error)
	ReadTimes(storage.SegmentID) (timeindex.Marks, error)
	Watch(storage.SegmentID, tasks.Waker) (cancel func())
}

// Followed has the newest batches of the segments that this broker follows. See replica.Service
// for the contracts.
type Followed interface {
	ReadFollowed(seg *metadata.Segment, from storage.Offset, committed storage.End, maxBytes int) []reader.Batch
	FindFollowedEnd(seg *metadata.Segment, from storage.Offset) (_ storage.End, ok bool)
}

// Store reads this broker's replicas. See rangelog.Store for the contracts.
type Store interface {
	DurableEnd(storage.SegmentID) storage.End
	Read(
		id storage.SegmentID, from storage.Offset, limit storage.End, maxBytes int, alloc func(n int) []byte,
	) ([]reader.Batch, error)
}

// Cold reads sealed segments from object storage. It returns storage.ErrUnavailable if there is no
// object.
type Cold interface {
	Read(
		ctx context.Context, seg *metadata.Segment, from storage.Offset, limit storage.End, maxBytes int,
		alloc func(n int) []byte,
	) ([]reader.Batch, error)
	OffsetAt(ctx context.Context, seg *metadata.Segment, at storage.Time) (storage.Offset, error)
	ReadTimes(ctx context.Context, seg *metadata.Segment) (timeindex.Marks, error)
}

// Deps are the collaborators of a Router. Only AppendIf may block.
type Deps struct {
	Local Local
	Store Store
	Peers *rpc.Peers
	// Followed is optional.
	Followed Followed
	// AppendIf is conditional.Service.Append of this broker.
	AppendIf func(context.Context, *intrav1.AppendIfRequest) (*intrav1.AppendIfResponse, error)
	// Cold is nil without tiered storage.
	Cold Cold
	// Impaired reports whether a call to a broker is likely to fail.
	Impaired func(storage.BrokerID) bool
	// Near reports whether a broker is in this broker's zone.
	Near func(storage.BrokerID) bool
	// Damaged is called when the local replica of a sealed segment is corrupt or missing.
	Damaged func(storage.SegmentID)
	// RequestSeal asks the coordinator to seal a segment.
	RequestSeal func(storage.SegmentID, replication.Reason)
	// Supervisor reports the panics of background work. It is optional.
	Supervisor *jobs.Supervisor
	// Logger is optional.
	Logger *slog.Logger
}

// Router locates the replicas of a segment from its metadata and calls them.
type Router struct {
	cfg   Config
	deps  Deps
	work  *tasks.Group
	tails *tails

	lagging, hung penalties // of followers in this zone
	turns         sync.Map  // by broker; see awaitTurn

	mu         sync.Mutex
	forwarders map[forwarderKey]*forwarder
	unflushed  []*forwarder
}

// New returns a router. It does no I/O.
func New(cfg Config, deps Deps) *Router {
	cfg.ProduceDeadline = cmp.Or(cfg.ProduceDeadline, 5*time.Second)
	cfg.ReadBytes = cmp.Or(cfg.ReadBytes, 256<<20)
	r := &Router{cfg: cfg, deps: deps, work: tasks.NewGroup(), forwarders: map[forwarderKey]*forwarder{}}
	r.tails = &tails{
		connect: r.connectToPrimary, reportFailure: r.reportPrimaryFailure, start: r.work.Start,
		supervisor: deps.Supervisor, log: cmp.Or(deps.Logger, slog.New(slog.DiscardHandler)),
		bySegment: map[storage.SegmentID]*tail{}, streams: map[storage.BrokerID]*endStream{},
	}
	return r
}

// pruneInterval is how often idle per-segment forwarders are removed.
const pruneInterval = minIsolationTime / 4

// Run blocks until ctx is done and all goroutines have returned. Forwarded appends that are still
// in flight then have an unknown outcome.
func (r *Router) Run(ctx context.Context) {
	defer r.work.Stop()
	jobs.Run(ctx, "forwarder-cleanup", func(ctx context.Context) {
		for pause.For(ctx, pruneInterval) == nil {
			r.pruneForwarders(time.Now())
			r.flushForwarders() // a caller may have panicked before its flush
		}
	})
}

// Append calls replica.Service.Append on the segment's primary. Rejections by a remote primary are
// passed to done.
func (r *Router) Append(seg *metadata.Segment, b []byte, done func(wire.Appended, error)) error {
	if seg.Primary() == r.cfg.Self {
		return r.deps.Local.Append(seg.ID, b, done)
	}
	return r.findForwarder(seg.Primary(), seg.ID).sendBatch(forwardedBatch{seg.ID, b, done})
}

// Queue is Append for one of many batches, which share a request to each primary and an fsync
// there. The caller must call Flush after the last, and before it waits.
func (r *Router) Queue(seg *metadata.Segment, b []byte, done func(wire.Appended, error)) error {
	if seg.Primary() == r.cfg.Self {
		return r.deps.Local.Queue(seg.ID, b, done)
	}
	f := r.findForwarder(seg.Primary(), seg.ID)
	if err := f.enqueueBatch(forwardedBatch{seg.ID, b, done}); err != nil {
		return err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if !slices.Contains(r.unflushed, f) {
		r.unflushed = append(r.unflushed, f)
	}
	return nil
}

// Flush starts to send and write the queued batches. It does not block.
func (r *Router) Flush() {
	r.flushForwarders()
	r.deps.Local.Flush()
}

func (r *Router) flushForwarders() {
	lock := locks.Acquire(&r.mu)
	defer lock.Release()
	unflushed := r.unflushed
	r.unflushed = nil
	lock.Release()
	for _, f := range unflushed {
		f.flush()
	}
}

// reportPrimaryFailure requests a seal if err shows that the primary is unreachable or no longer
// serves the segment, as after a restart. The seal protocol verifies that.
func (r *Router) reportPrimaryFailure(id storage.SegmentID, err error) {
	if errors.Is(err, storage.ErrUnavailable) || errors.Is(err, storage.ErrStaleRoute) {
		r.deps.RequestSeal(id, replication.ReasonPrimaryGone)
	}
}
