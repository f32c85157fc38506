package wire

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"connectrpc.com/connect/v2"
	"golang.org/x/sync/errgroup"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

// MaxEnds limits the segments of one Ends request.
const MaxEnds = 4096

// maxEndCalls limits the concurrent calls to a primary that does not know Ends.
const maxEndCalls = 16

// End is the committed end of an open segment, or why it is unknown.
type End struct {
	Committed storage.End
	// Controls are the offsets of the control batches. They are read-only, and can be past the end.
	Controls []storage.Offset
	// Unused counts the offsets without a record in a mirror's segment, also those past the end.
	Unused uint64
	Err    error
}

// Ends holds the ends of open segments.
type Ends map[storage.SegmentID]End

// ReadEnds returns the end of each segment. Once the primary has not responded, it is not asked
// again.
func (r *Remote) ReadEnds(ctx context.Context, ids []storage.SegmentID) []End {
	ends := make([]End, 0, len(ids))
	for chunk := range slices.Chunk(ids, MaxEnds) {
		got, err := r.callEnds(ctx, chunk)
		if connect.CodeOf(err) == connect.CodeUnimplemented { // an earlier version
			got, err = r.readEachEnd(ctx, chunk)
		} else {
			err = r.wrapError(ctx, err)
		}
		// The ends that were read before an error are kept. The other segments get the error.
		ends = append(ends, got...)
		if err != nil {
			return append(ends, slices.Repeat([]End{{Err: err}}, len(ids)-len(ends))...)
		}
	}
	return ends
}

func (r *Remote) callEnds(ctx context.Context, ids []storage.SegmentID) ([]End, error) {
	req := &intrav1.EndsRequest{Segments: make([]*intrav1.SegmentKey, len(ids))}
	for i, id := range ids {
		req.Segments[i] = rpc.SegmentKey(id)
	}
	res, err := r.client.Ends(ctx, req)
	if err != nil {
		return nil, err
	}
	return r.decodeEnds(res, len(ids))
}

// KnownEnd is what a broker has last seen of a remote open segment.
type KnownEnd struct {
	Segment   storage.SegmentID
	Committed storage.End
	Failed    bool
}

// AwaitEnds returns the ends of segments as soon as one differs from what is known, or after wait.
// It also ends the wait of the previous call for the same list. The ends have no controls.
func (r *Remote) AwaitEnds(ctx context.Context, list uint64, known []KnownEnd, wait time.Duration) ([]End, error) {
	req := &intrav1.AwaitEndsRequest{List: list, WaitMs: uint32(wait.Milliseconds())}
	for _, k := range known {
		req.Segments = append(req.Segments, &intrav1.KnownEnd{
			Segment: rpc.SegmentKey(k.Segment), Committed: uint64(k.Committed), Failed: k.Failed,
		})
	}
	res, err := r.client.AwaitEnds(ctx, req)
	if err != nil {
		return nil, r.wrapError(ctx, err)
	}
	return r.decodeEnds(res, len(known))
}

func (r *Remote) decodeEnds(res *intrav1.EndsResponse, segments int) ([]End, error) {
	if len(res.GetEnds()) != segments {
		return nil, fmt.Errorf("got %d ends for %d segments", len(res.GetEnds()), segments)
	}
	ends := make([]End, segments)
	for i, e := range res.GetEnds() {
		ends[i] = End{
			Committed: storage.End(e.GetCommitted()), Controls: toOffsets(e.GetControls()), Unused: e.GetUnused(),
			Err: rpc.FromPeer(r.broker, e.GetError()),
		}
	}
	return ends, nil
}

// readEachEnd makes a call for each segment, until the primary does not respond to one.
func (r *Remote) readEachEnd(ctx context.Context, ids []storage.SegmentID) ([]End, error) {
	ends := make([]End, len(ids))
	calls, failed := errgroup.WithContext(ctx)
	calls.SetLimit(maxEndCalls)
	for i := 0; i < len(ids) && failed.Err() == nil; i++ {
		calls.Go(func() error {
			if ends[i] = r.ReadEnd(ctx, ids[i], false); errors.Is(ends[i].Err, storage.ErrUnavailable) {
				return ends[i].Err
			}
			return nil
		})
	}
	if err := cmp.Or(calls.Wait(), ctx.Err()); err != nil {
		return nil, err
	}
	return ends, nil
}

// ReadEnd returns the end of one segment. With contact, the primary first contacts a quorum.
func (r *Remote) ReadEnd(ctx context.Context, id storage.SegmentID, contact bool) End {
	res, err := r.client.Tail(ctx, &intrav1.TailRequest{Segment: rpc.SegmentKey(id), Contact: contact})
	return End{
		Committed: storage.End(res.GetCommitted()), Controls: toOffsets(res.GetControls()), Unused: res.GetUnused(),
		Err: r.wrapError(ctx, err),
	}
}

func toOffsets(numbers []uint64) (out []storage.Offset) {
	for _, n := range numbers {
		out = append(out, storage.Offset(n))
	}
	return out
}
