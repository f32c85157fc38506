package wire

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"testing"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

// oldPrimary knows only Tail. A segment ends at its sequence number, and the first is not served.
type oldPrimary struct {
	intrav1connect.UnimplementedReplicaServiceHandler
	calls atomic.Int32
}

func (p *oldPrimary) Tail(_ context.Context, req *intrav1.TailRequest) (*intrav1.TailResponse, error) {
	p.calls.Add(1)
	if seq := uint64(req.GetSegment().GetSeq()); seq > 0 {
		return &intrav1.TailResponse{Committed: seq, Controls: []uint64{seq - 1}}, nil
	}
	return nil, storage.ErrStaleRoute
}

type newPrimary struct{ *oldPrimary }

func (p newPrimary) Ends(ctx context.Context, req *intrav1.EndsRequest) (*intrav1.EndsResponse, error) {
	p.calls.Add(1)
	out := &intrav1.EndsResponse{}
	for _, key := range req.GetSegments() {
		res, err := new(oldPrimary).Tail(ctx, &intrav1.TailRequest{Segment: key})
		out.Ends = append(out.Ends,
			&intrav1.SegmentEnd{Committed: res.GetCommitted(), Controls: res.GetControls(), Error: rpc.PeerError(err)})
	}
	return out, nil
}

func TestEndsShareCallsIfThePrimaryKnowsHow(t *testing.T) {
	old, current := &oldPrimary{}, &oldPrimary{}
	for _, c := range []struct {
		handler         intrav1connect.ReplicaServiceHandler
		segments, calls int
		counted         *atomic.Int32
	}{{old, 3, 3, &old.calls}, {newPrimary{current}, MaxEnds + 1, 2, &current.calls}} {
		ids := make([]storage.SegmentID, c.segments)
		for i := range ids {
			ids[i].Seq = uint32(i)
		}
		r, _ := NewRemote(servePeer(t, c.handler), 1)
		ends := r.ReadEnds(t.Context(), ids)
		if len(ends) != len(ids) || int(c.counted.Load()) != c.calls || !errors.Is(ends[0].Err, storage.ErrStaleRoute) {
			t.Fatalf("%d ends after %d calls, and the first is %+v", len(ends), c.counted.Load(), ends[0])
		}
		for i, end := range ends[1:] {
			controls := []storage.Offset{storage.Offset(i)}
			if end.Err != nil || end.Committed != storage.End(i+1) || !slices.Equal(end.Controls, controls) {
				t.Fatalf("segment %d: %+v", i+1, end)
			}
		}
	}
}
