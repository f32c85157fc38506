package admin

import (
	"context"
	"fmt"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// Resolution describes the replicas of a segment and any data loss.
type Resolution struct {
	Replicas    []*v1.SegmentCopy
	CanLoseFrom *storage.Offset
	Advice      string
}

// ClearFailed makes a broker recover from a storage failure.
func (s *Service) ClearFailed(ctx context.Context, req *v1.ClearFailedRequest) (*v1.ClearFailedResponse, error) {
	id, err := s.parseMemberID(ctx, req.GetBroker())
	if err == nil {
		err = s.deps.Peers.ClearFailed(ctx, id)
	}
	if err != nil {
		return nil, err
	}
	return &v1.ClearFailedResponse{}, nil
}

// parseMemberID parses the id of a broker of this cluster.
func (s *Service) parseMemberID(ctx context.Context, text string) (storage.BrokerID, error) {
	id, err := storage.ParseBrokerID(text)
	if err != nil {
		return 0, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "broker %.40q: want 16 hex digits: see malachi broker list",
			text)
	}
	brokers, err := s.deps.ControlPlane.ReadBrokers(ctx)
	if err != nil {
		return 0, fmt.Errorf("broker %s: %w", id, err)
	}
	if !slices.ContainsFunc(brokers, func(b root.Broker) bool { return b.ID == id }) {
		return 0, rpc.Fail(v1.Reason_BROKER_NOT_FOUND, nil,
			"broker %s is not part of this cluster: see malachi broker list", id)
	}
	return id, nil
}

// ResolveSegment inspects a segment, or accepts the loss of data that no replica holds.
func (s *Service) ResolveSegment(
	ctx context.Context, req *v1.ResolveSegmentRequest,
) (*v1.ResolveSegmentResponse, error) {
	if req.LostFrom != nil && req.GetGiveUp() {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
			"set either lost_from (for a sealed segment) or give_up (for an open one), not both")
	}
	t, err := s.readTopic(ctx, req.GetTopic())
	if err != nil {
		return nil, err
	}
	id, err := storage.ParseSegmentID(req.GetSegment())
	if err != nil {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "segment %.120q: want an id as ListSegments shows it",
			req.GetSegment())
	}
	if id.Range.Topic != t.UID || (t.SegmentOrCompacted(id) == nil && t.FoldedAt(id) == nil) {
		return nil, fmt.Errorf("resolve segment %s: topic %s has no such segment: %w",
			id, t.Name, storage.ErrUnknownSegment)
	}
	var from *storage.Offset
	if req.LostFrom != nil {
		o := storage.Offset(req.GetLostFrom())
		from = &o
	}
	res, err := s.deps.Peers.Resolve(ctx, id, from, req.GetGiveUp())
	if err != nil {
		return nil, err
	}
	if t, err = s.readTopic(ctx, req.GetTopic()); err != nil {
		return nil, err
	}
	out := &v1.ResolveSegmentResponse{Copies: res.Replicas, Advice: res.Advice}
	seg := t.SegmentOrCompacted(id)
	if folded := t.FoldedAt(id); folded != nil {
		p, err := s.deps.ReadFolded(ctx, folded)
		if err != nil {
			return nil, err
		}
		seg = p.Segment(id.Seq)
	}
	if seg != nil {
		out.Segment = s.segmentOf(t, seg, nil) // the committed end of an open segment is not needed
	}
	if res.CanLoseFrom != nil {
		n := uint64(*res.CanLoseFrom)
		out.CanLoseFrom = &n
	}
	return out, nil
}
