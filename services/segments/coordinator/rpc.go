package coordinator

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/internal/locks"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

// sealRequestTimeout bounds a background seal request to another broker.
const sealRequestTimeout = 2 * time.Second

// EnsureOpenSegment returns the open segment of a range once it is served. It runs on the topic's
// coordinator. Errors: storage.ErrTopicNotFound, ErrStaleRoute (the range was replaced), and
// ErrUnavailable with the reason that the range is blocked.
func (c *Coordinator) EnsureOpenSegment(
	ctx context.Context, uid storage.TopicUID, id storage.RangeID,
) (*metadata.Segment, error) {
	for {
		seg, err := c.ensureOpenAtCoordinator(ctx, uid, id)
		if !errors.Is(err, storage.ErrStaleRoute) || ctx.Err() != nil {
			return seg, err
		}
		// Either the coordinator has changed, or the range was replaced and the cache is behind.
		c.awaitRange(ctx, id, func(r *metadata.Range) bool { return r == nil || r.State != metadata.RangeActive })
		if _, _, rangeErr := c.findActiveRange(id); rangeErr != nil {
			return nil, rangeErr
		}
	}
}

// cacheWait is how long a request waits for a change that another broker may have applied first.
const cacheWait = 50 * time.Millisecond

// awaitRange waits up to cacheWait until the cached range, which may be nil, satisfies until.
func (c *Coordinator) awaitRange(ctx context.Context, id storage.RangeID, until func(*metadata.Range) bool) {
	ctx, cancel := context.WithTimeout(ctx, cacheWait)
	defer cancel()
	_, err := c.deps.ControlPlane.Await(ctx, id.Topic, func(t *metadata.Topic) bool { return until(t.Range(id)) })
	if err != nil && !errors.Is(err, storage.ErrTopicNotFound) {
		<-ctx.Done() // a stopped control plane fails at once, and the caller may retry
	}
}

func (c *Coordinator) ensureOpenAtCoordinator(
	ctx context.Context, uid storage.TopicUID, id storage.RangeID,
) (*metadata.Segment, error) {
	b, ok := c.deps.ControlPlane.CoordinatorOf(uid)
	switch {
	case !ok:
		if _, err := c.deps.ControlPlane.CachedActiveTopic(uid); err != nil {
			return nil, fmt.Errorf("topic %s: %w", uid, err)
		}
		_ = pause.For(ctx, 50*time.Millisecond) // an election is in progress
		if ctx.Err() != nil {
			return nil, fmt.Errorf("the topic's metadata has no leader: %w", storage.ErrUnavailable)
		}
		return nil, storage.ErrStaleRoute
	case b == c.cfg.Self:
		return c.ensureOpenLocally(ctx, id)
	}
	client, err := c.coordinatorClient(b)
	if err != nil {
		return nil, err
	}
	var res *intrav1.EnsureHeadResponse
	err = c.callCoordinator(ctx, uid, b, func(ctx context.Context) (err error) {
		res, err = client.EnsureHead(ctx, &intrav1.EnsureHeadRequest{
			Range: rpc.RangeKey(id), InReserve: c.mayUseReserve(id),
		})
		return err
	})
	if err != nil {
		return nil, err
	}
	return c.awaitSegment(ctx, storage.SegmentID{Range: id, Seq: res.GetSegment()})
}

// callCoordinator runs a call to a topic's coordinator. It aborts with storage.ErrStaleRoute if the
// coordinator changes, because a paused or partitioned one may not respond for a long time.
func (c *Coordinator) callCoordinator(
	ctx context.Context, uid storage.TopicUID, b storage.BrokerID, f func(context.Context) error,
) error {
	elsewhere := func() bool {
		now, ok := c.deps.ControlPlane.CoordinatorOf(uid)
		return ok && now != b
	}
	call, cancel := context.WithTimeout(ctx, ensureOpenTimeout)
	defer cancel()
	c.spawn(func(context.Context) {
		for pause.For(call, 100*time.Millisecond) == nil {
			if elsewhere() {
				cancel()
			}
		}
	})
	err := f(call)
	if err == nil {
		return nil
	}
	err = rpc.PeerCallError(call, b, err)
	if errors.Is(err, storage.ErrUnavailable) && ctx.Err() == nil {
		_ = pause.For(ctx, 100*time.Millisecond)
	}
	if ctx.Err() == nil && elsewhere() {
		return fmt.Errorf("%w: %w", storage.ErrStaleRoute, err)
	}
	return err
}

// awaitSegment waits until a segment appears in the cached metadata.
func (c *Coordinator) awaitSegment(ctx context.Context, id storage.SegmentID) (*metadata.Segment, error) {
	t, err := c.deps.ControlPlane.Await(ctx, id.Range.Topic, func(t *metadata.Topic) bool {
		return t.Segment(id) != nil
	})
	if err != nil {
		return nil, fmt.Errorf("segment %s is not known here yet: %w: %w", id, storage.ErrUnavailable, err)
	}
	return t.Segment(id), nil
}

func (c *Coordinator) coordinatorClient(b storage.BrokerID) (intrav1connect.CoordinatorServiceClient, error) {
	conn, err := c.deps.Peers.Client(b)
	if err != nil {
		return nil, err
	}
	return intrav1connect.NewCoordinatorServiceClient(conn), nil
}

// requestableReasons are the seal reasons that a request may give.
var requestableReasons = []replication.Reason{
	replication.ReasonSize, replication.ReasonAge, replication.ReasonPrimaryGone, replication.ReasonFenced,
	replication.ReasonFailed, replication.ReasonUnderReplicated,
	replication.ReasonNoQuorum, replication.ReasonDrain, replication.ReasonFlush,
}

// sealRequestInterval is the minimum time between seal requests for one segment.
const sealRequestInterval = 500 * time.Millisecond

// sealRequest identifies repeated requests. One that the coordinator can decline is repeated for
// long, so it must not suppress an urgent one.
type sealRequest struct {
	segment storage.SegmentID
	canWait bool
}

// RequestSeal asks the coordinator of a segment to seal it. It does not block, and drops repeated
// requests.
func (c *Coordinator) RequestSeal(id storage.SegmentID, why replication.Reason) {
	lock := locks.Acquire(&c.mu)
	defer lock.Release()
	canWait := why == replication.ReasonAge || why == replication.ReasonUnderReplicated
	now, request := c.deps.Now(), sealRequest{segment: id, canWait: canWait}
	if now.Sub(c.sealRequestedAt[request]) < sealRequestInterval {
		lock.Release()
		return
	}
	if now.Sub(c.requestsPrunedAt) >= sealRequestInterval {
		c.requestsPrunedAt = now
		maps.DeleteFunc(
			c.sealRequestedAt,
			func(_ sealRequest, at time.Time) bool { return now.Sub(at) >= sealRequestInterval },
		)
	}
	c.sealRequestedAt[request] = now
	lock.Release()
	c.spawn(func(ctx context.Context) {
		if err := c.sendSealRequest(ctx, id, why); err != nil && ctx.Err() == nil {
			c.log.DebugContext(ctx, "seal request failed", "segment", id.String(), "reason", string(why), "error", err)
		}
	})
}

func (c *Coordinator) sendSealRequest(ctx context.Context, id storage.SegmentID, why replication.Reason) error {
	b, ok := c.deps.ControlPlane.CoordinatorOf(id.Range.Topic)
	if !ok {
		return storage.ErrUnavailable
	}
	if b == c.cfg.Self {
		return c.handleSealRequest(id, why, c.cfg.Self)
	}
	client, err := c.coordinatorClient(b)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, sealRequestTimeout)
	defer cancel()
	_, err = client.RequestPass(ctx, &intrav1.RequestPassRequest{
		Segment: rpc.SegmentKey(id), Reason: string(why), From: uint64(c.cfg.Self),
	})
	return rpc.PeerCallError(ctx, b, err)
}

// handleSealRequest validates a seal request and starts the seal.
func (c *Coordinator) handleSealRequest(id storage.SegmentID, why replication.Reason, from storage.BrokerID) error {
	if !slices.Contains(requestableReasons, why) {
		return fmt.Errorf("reason %.40q: %w", why, storage.ErrInvalid)
	}
	if !c.isCoordinatorOf(id.Range.Topic) {
		return fmt.Errorf("topic %s is coordinated elsewhere: %w", id.Range.Topic, storage.ErrStaleRoute)
	}
	if !c.stillOpen(id) {
		return nil
	}
	if why == replication.ReasonAge && c.holdForTurn(id) {
		return nil
	}
	if why == replication.ReasonUnderReplicated && !c.canRestoreReplicas(id.Range) {
		return nil // the primary asks again
	}
	if why == replication.ReasonDrain { // the sender is stopping or full, which affects every range
		c.avoidStopping(from)
	}
	if why == replication.ReasonNoQuorum { // the sender may be partitioned, so prefer another primary
		c.avoidBrokers(id.Range, from)
	}
	if why == replication.ReasonPrimaryGone { // a client is waiting
		c.prioritize(id.Range)
	}
	c.startSeal(id, why)
	return nil
}

// canRestoreReplicas reports whether the next segment of a range would have as many working
// replicas as its open one lists. A roll onto fewer replicas gains little, and could block a range
// that still commits.
func (c *Coordinator) canRestoreReplicas(id storage.RangeID) bool {
	_, r, err := c.findActiveRange(id)
	if err != nil || r.Open == nil {
		return false
	}
	policy, next, err := c.chooseNextReplicas(r)
	_, writable := placement.CountAvailable(next, c.brokersByID())
	return err == nil && writable >= min(len(r.Open.Replicas), policy.ReplicationFactor)
}

// Server handles requests from other brokers. With repair.ResolveHandler, it implements
// intrav1connect.CoordinatorServiceHandler.
type Server struct{ c *Coordinator }

// NewServer returns the server of a coordinator.
func NewServer(c *Coordinator) *Server { return &Server{c} }

// EnsureHead returns the open segment of a range, opening one if necessary.
func (s *Server) EnsureHead(ctx context.Context, req *intrav1.EnsureHeadRequest) (*intrav1.EnsureHeadResponse, error) {
	id, err := rpc.ParseRangeKey(req.GetRange())
	if err != nil {
		return nil, err
	}
	if !s.c.isCoordinatorOf(id.Topic) {
		return nil, fmt.Errorf("topic %s is coordinated elsewhere: %w", id.Topic, storage.ErrStaleRoute)
	}
	if req.GetInReserve() {
		defer s.c.allowReserve(id)()
	}
	seg, err := s.c.ensureOpenLocally(ctx, id)
	if err != nil {
		return nil, err
	}
	return &intrav1.EnsureHeadResponse{Segment: seg.ID.Seq}, nil
}

// RequestPass starts sealing a segment.
func (s *Server) RequestPass(_ context.Context, req *intrav1.RequestPassRequest) (*intrav1.RequestPassResponse, error) {
	id, err := rpc.ParseSegmentKey(req.GetSegment())
	if err == nil {
		err = s.c.handleSealRequest(id, replication.Reason(req.GetReason()), storage.BrokerID(req.GetFrom()))
	}
	if err != nil {
		return nil, err
	}
	return &intrav1.RequestPassResponse{}, nil
}

// Blocked returns the result of Coordinator.AllBlocked.
func (s *Server) Blocked(context.Context, *intrav1.BlockedRequest) (*intrav1.BlockedResponse, error) {
	out := &intrav1.BlockedResponse{}
	for id, by := range s.c.AllBlocked() {
		out.Ranges = append(out.Ranges, &intrav1.BlockedRange{Range: rpc.RangeKey(id), By: by})
	}
	return out, nil
}
