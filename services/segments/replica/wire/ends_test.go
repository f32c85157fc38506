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

// countingPrimary serves each segment but the first. A segment ends at its sequence number.
type countingPrimary struct {
	intrav1connect.UnimplementedReplicaServiceHandler
	calls atomic.Int32
}

func (p *countingPrimary) Ends(_ context.Context, req *intrav1.EndsRequest) (*intrav1.EndsResponse, error) {
	p.calls.Add(1)
	out := &intrav1.EndsResponse{}
	for _, key := range req.GetSegments() {
		end := &intrav1.SegmentEnd{Error: rpc.PeerError(storage.ErrStaleRoute)}
		if seq := uint64(key.GetSeq()); seq > 0 {
			end = &intrav1.SegmentEnd{Committed: seq, Controls: []uint64{seq - 1}}
		}
		out.Ends = append(out.Ends, end)
	}
	return out, nil
}

func TestEndsShareCalls(t *testing.T) {
	primary, ids := &countingPrimary{}, make([]storage.SegmentID, MaxEnds+1)
	for i := range ids {
		ids[i].Seq = uint32(i)
	}
	r, _ := NewRemote(servePeer(t, primary), 1)
	ends := r.ReadEnds(t.Context(), ids)
	if len(ends) != len(ids) || primary.calls.Load() != 2 || !errors.Is(ends[0].Err, storage.ErrStaleRoute) {
		t.Fatalf("%d ends after %d calls, and the first is %+v", len(ends), primary.calls.Load(), ends[0])
	}
	for i, end := range ends[1:] {
		controls := []storage.Offset{storage.Offset(i)}
		if end.Err != nil || end.Committed != storage.End(i+1) || !slices.Equal(end.Controls, controls) {
			t.Fatalf("segment %d: %+v", i+1, end)
		}
	}
}
