package wire

import (
	"context"
	"fmt"
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

// MaxEnds limits the segments of one Ends request.
const MaxEnds = 4096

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
		if err != nil { // the ends that were read before are kept
			return append(ends, slices.Repeat([]End{{Err: r.wrapError(ctx, err)}}, len(ids)-len(ends))...)
		}
		ends = append(ends, got...)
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
	if len(res.GetEnds()) != len(ids) {
		return nil, fmt.Errorf("got %d ends for %d segments", len(res.GetEnds()), len(ids))
	}
	ends := make([]End, len(ids))
	for i, e := range res.GetEnds() {
		ends[i] = End{
			Committed: storage.End(e.GetCommitted()), Controls: toOffsets(e.GetControls()), Unused: e.GetUnused(),
			Err: rpc.FromPeer(r.broker, e.GetError()),
		}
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
