package router

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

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

// ReadTails returns the committed ends of remote open segments, with one concurrent round trip to
// each primary. For segments with little data from their offset on, it also returns those batches,
// up to maxBytes in all, unless InZone.ReadBelow finds them on this broker. A primary stops adding
// segments at maxRecords, unless that is 0. inZone leaves out the batches that a follower in this
// zone can serve.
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
		asked := r.takeStreamedEnds(ctx, indexes[primaries[n]], open, from, ends)
		if len(asked) == 0 {
			return
		}
		req := &intrav1.ReadTailsRequest{
			MaxBytes: uint32(min(maxBytes/len(primaries), maxTailBytes)), MaxRecords: uint32(maxRecords),
		}
		for _, i := range asked {
			req.Tails = append(req.Tails, r.newTailQuery(open[i], from[i], inZone))
		}
		r.askForTails(ctx, selectSegments(open, asked), req, func(k int, end wire.End, got []reader.Batch) {
			ends[asked[k]], batches[asked[k]] = end, got
		})
	})
	return ends, batches
}

func selectSegments(all []*metadata.Segment, indexes []int) []*metadata.Segment {
	selected := make([]*metadata.Segment, len(indexes))
	for k, i := range indexes {
		selected[k] = all[i]
	}
	return selected
}

// IsStreamed reports whether ReadTails is likely to need no call for a remote open segment, because
// this broker follows it and a stream has its end.
func (r *Router) IsStreamed(seg *metadata.Segment) bool {
	_, isStreamed := r.tails.findStreamedEnd(seg.ID)
	return isStreamed && r.isFollowing(seg)
}

// takeStreamedEnds sets the ends with some indexes, which belong to one primary, through its
// stream. It returns the indexes that still need a call. Those include the segments whose new
// batches this broker lacks, because reading them would otherwise take a call for each.
func (r *Router) takeStreamedEnds(
	ctx context.Context, indexes []int, open []*metadata.Segment, from []storage.Offset, ends []wire.End,
) (rest []int) {
	needsCall := func(i int, end storage.End) bool {
		if !end.Holds(from[i]) {
			return false
		}
		_, isLocal := r.findLocalPart(open[i], from[i], end)
		return !isLocal
	}
	// If a call is needed anyway, a marker would only add a round trip.
	if slices.ContainsFunc(indexes, func(i int) bool {
		end, isStreamed := r.tails.findStreamedEnd(open[i].ID)
		return !isStreamed || !r.isFollowing(open[i]) || needsCall(i, end)
	}) {
		return indexes
	}
	// Give up early, to leave time for the call.
	ctx, cancel := context.WithTimeout(ctx, r.chooseTimeout(open[indexes[0]].Primary())/5)
	defer cancel()
	confirmed := r.tails.confirmEnds(ctx, selectSegments(open, indexes))
	if confirmed == nil {
		return indexes
	}
	for k, i := range indexes {
		ends[i].Committed = confirmed[k]
		if needsCall(i, confirmed[k]) {
			rest = append(rest, i)
		}
	}
	return rest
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
