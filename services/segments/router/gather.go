package router

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"connectrpc.com/connect/v2"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

const (
	// maxTailBytes limits the batches of one ReadTails response. More would take longer to send
	// than the round trips that they save.
	maxTailBytes = 1 << 20
	// tailSlack is about how far the sparse index of a segment can overestimate a tail.
	tailSlack = 64 << 10
)

// ReadTails returns the committed ends of remote open segments, with one concurrent call to each
// primary. For segments with little data from their offset on, it also returns those batches, up to
// maxBytes in all. A primary stops adding segments at maxRecords, unless that is 0. inZone leaves
// out the batches that a follower in this zone can serve.
func (r *Router) ReadTails(
	ctx context.Context, open []*metadata.Segment, from []storage.Offset, maxBytes, maxRecords int, inZone bool,
) ([]wire.End, [][]reader.Batch) {
	indexes := map[storage.BrokerID][]int{}
	for i, seg := range open {
		indexes[seg.Primary()] = append(indexes[seg.Primary()], i)
	}
	primaries := slices.Collect(maps.Keys(indexes))
	ends, batches := make([]wire.End, len(open)), make([][]reader.Batch, len(open))
	each.Run(len(primaries), len(primaries), func(n int) {
		primary := primaries[n]
		req := &intrav1.ReadTailsRequest{
			MaxBytes: uint32(min(maxBytes/len(primaries), maxTailBytes)), MaxRecords: uint32(maxRecords),
		}
		segments := make([]*metadata.Segment, len(indexes[primary]))
		for k, i := range indexes[primary] {
			segments[k] = open[i]
			req.Tails = append(req.Tails, r.newTailQuery(open[i], from[i], inZone))
		}
		if confirmed := r.confirmFollowedEnds(ctx, segments); confirmed != nil {
			for k, i := range indexes[primary] {
				ends[i].Committed = confirmed[k] // InZone.ReadBelow finds the batches on this broker
			}
			return
		}
		r.askForTails(ctx, segments, req, func(k int, end wire.End, got []reader.Batch) {
			i := indexes[primary][k]
			ends[i], batches[i] = end, got
		})
	})
	return ends, batches
}

// IsStreamed reports whether ReadTails is likely to need no call for a remote open segment, because
// this broker follows it and a stream has its end.
func (r *Router) IsStreamed(seg *metadata.Segment) bool {
	return r.isFollowing(seg) && r.tails.isStreamed(seg.ID)
}

// confirmFollowedEnds returns the current ends of one primary's segments through their stream. It
// returns nil unless this broker follows all of them. It gives up early, to leave time for a call.
func (r *Router) confirmFollowedEnds(ctx context.Context, segments []*metadata.Segment) []storage.End {
	if slices.ContainsFunc(segments, func(seg *metadata.Segment) bool { return !r.isFollowing(seg) }) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, r.chooseTimeout(segments[0].Primary())/5)
	defer cancel()
	return r.tails.confirmEnds(ctx, segments)
}

func (r *Router) newTailQuery(seg *metadata.Segment, from storage.Offset, inZone bool) *intrav1.TailQuery {
	query := &intrav1.TailQuery{Segment: rpc.SegmentKey(seg.ID)}
	if inZone {
		if _, ok := r.findFollower(seg); ok {
			return query
		}
	}
	query.From = new(uint64(from))
	return query
}

// askForTails calls the primary of some segments, and passes each one's result to use.
func (r *Router) askForTails(
	ctx context.Context, segments []*metadata.Segment, req *intrav1.ReadTailsRequest,
	use func(i int, end wire.End, got []reader.Batch),
) {
	primary := segments[0].Primary()
	ctx, cancel := context.WithTimeout(ctx, r.chooseTimeout(primary))
	defer cancel()
	defer r.awaitTurn(ctx, primary, int64(req.GetMaxBytes()))()
	var res *intrav1.ReadTailsResponse
	client, err := r.deps.Peers.Client(primary)
	if err == nil {
		res, err = intrav1connect.NewTailServiceClient(client).ReadTails(ctx, req)
	}
	if connect.CodeOf(err) == connect.CodeUnimplemented { // an earlier version
		for i, end := range r.readRemoteEnds(ctx, segments) {
			use(i, end, nil)
		}
		return
	}
	if err == nil && len(res.GetTails()) != len(segments) {
		err = fmt.Errorf("got %d tails for %d segments", len(res.GetTails()), len(segments))
	}
	err = rpc.PeerCallError(ctx, primary, err)
	for i, seg := range segments {
		if err != nil {
			if !errors.Is(err, context.Canceled) { // a consumer that leaves says nothing about the primary
				r.reportPrimaryFailure(seg.ID, err)
			}
			use(i, wire.End{Err: err}, nil)
			continue
		}
		tail := res.GetTails()[i]
		end := wire.End{Committed: storage.End(tail.GetCommitted()), Err: rpc.FromPeer(primary, tail.GetError())}
		use(i, r.interpretEnd(seg, end), r.receiveBatches(primary, tail.GetBatches()))
	}
}

// receiveBatches returns the batches before the first corrupt one, which the caller reads again.
func (r *Router) receiveBatches(from storage.BrokerID, raw [][]byte) (got []reader.Batch) {
	size := 0
	for _, data := range raw {
		h, err := batch.Verify(data)
		if err != nil {
			break
		}
		got = append(got, reader.Batch{Header: h, Data: data})
		size += len(data)
	}
	if size > 0 {
		r.deps.Peers.Count("read", from, 0, size)
	}
	return got
}

// TailServer implements intrav1connect.TailServiceHandler for the segments that this broker serves.
type TailServer struct {
	Local Local
	// CountBytes is rangelog.Store.CountLiveBytes.
	CountBytes func(storage.SegmentID, storage.Offset) int64
}

// ReadTails leaves out long tails without reading them, because the caller's page may be full
// before it reaches them, or a follower may be nearer.
func (s TailServer) ReadTails(_ context.Context, req *intrav1.ReadTailsRequest) (*intrav1.ReadTailsResponse, error) {
	if n := len(req.GetTails()); n > wire.MaxEnds {
		return nil, fmt.Errorf("%d segments exceed the limit of %d: %w", n, wire.MaxEnds, storage.ErrTooLarge)
	}
	out := &intrav1.ReadTailsResponse{Tails: make([]*intrav1.SegmentTail, len(req.GetTails()))}
	room, records := int(min(req.GetMaxBytes(), maxTailBytes)), uint64(0)
	for i, query := range req.GetTails() {
		id, err := rpc.ParseSegmentKey(query.GetSegment())
		if err != nil {
			return nil, err
		}
		committed, err := s.Local.Committed(id)
		tail := &intrav1.SegmentTail{Committed: uint64(committed), Error: rpc.PeerError(err)}
		out.Tails[i] = tail
		from := storage.Offset(query.GetFrom())
		hasWanted := err == nil && query.From != nil && committed.Holds(from)
		isFull := room <= 0 || (req.GetMaxRecords() > 0 && records >= uint64(req.GetMaxRecords()))
		if !hasWanted || isFull || s.CountBytes(id, from) > int64(room+tailSlack) {
			continue
		}
		got, _, err := s.Local.ReadCommitted(id, from, committed, room, nil)
		if err != nil {
			continue // the caller's own read reports it
		}
		records += uint64(committed.Next() - from)
		for _, b := range got {
			if room -= len(b.Data); room < 0 {
				break
			}
			tail.Batches = append(tail.Batches, slices.Clone(b.Data)) // its buffer can be much larger
		}
	}
	return out, nil
}
