package replica

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
)

// maxTailWait is the longest time that a primary holds a Tail or AwaitEnds request.
const maxTailWait = 20 * time.Second

// knownEnd is what the caller of a long poll has last seen of a segment.
type knownEnd struct {
	segment   storage.SegmentID
	committed storage.End
	failed    bool
}

// Tail long-polls for the committed end of a segment.
func (v *Server) Tail(ctx context.Context, req *intrav1.TailRequest) (*intrav1.TailResponse, error) {
	id, err := rpc.ParseSegmentKey(req.GetSegment())
	if err != nil {
		return nil, err
	}
	if req.GetContact() {
		if err := v.s.ConfirmQuorum(ctx, id); err != nil {
			return nil, err
		}
	}
	known := []knownEnd{{segment: id, committed: storage.End(req.GetBeyond())}}
	if err := v.awaitChange(ctx, known, req.GetWaitMs(), nil); err != nil {
		return nil, err
	}
	end, err := v.s.Committed(id)
	if err != nil {
		return nil, err
	}
	out := &intrav1.TailResponse{Committed: uint64(end)}
	if req.GetWaitMs() == 0 {
		out.Controls, out.Unused = v.listControls(id), v.s.CountUnused(id)
	}
	return out, nil
}

// AwaitEnds long-polls for the committed ends of several segments. Only a broker of 0.8.0 calls it,
// for a minute after a starting primary has refused its stream of ends.
func (v *Server) AwaitEnds(ctx context.Context, req *intrav1.AwaitEndsRequest) (*intrav1.EndsResponse, error) {
	if err := checkEndCount(len(req.GetSegments())); err != nil {
		return nil, err
	}
	known := make([]knownEnd, len(req.GetSegments()))
	for i, k := range req.GetSegments() {
		id, err := rpc.ParseSegmentKey(k.GetSegment())
		if err != nil {
			return nil, err
		}
		known[i] = knownEnd{segment: id, committed: storage.End(k.GetCommitted()), failed: k.GetFailed()}
	}
	replaced, leave := v.waits.enter(req.GetList())
	defer leave()
	if err := v.awaitChange(ctx, known, req.GetWaitMs(), replaced); err != nil {
		return nil, err
	}
	out := &intrav1.EndsResponse{Ends: make([]*intrav1.SegmentEnd, len(known))}
	for i, k := range known {
		end, err := v.s.Committed(k.segment)
		out.Ends[i] = &intrav1.SegmentEnd{Committed: uint64(end), Error: rpc.PeerError(err)}
	}
	return out, nil
}

// awaitChange returns nil when a segment differs from what is known, the wait is over, or replaced
// is closed.
func (v *Server) awaitChange(
	ctx context.Context, known []knownEnd, waitMS uint32, replaced <-chan struct{},
) error {
	if waitMS == 0 {
		return nil
	}
	// The watches come first, so that a commit after a check ends the wait.
	wake := make(chan struct{}, 1)
	for _, k := range known {
		defer v.s.Watch(k.segment, tasks.Signal(wake))()
	}
	wait := time.NewTimer(min(time.Duration(waitMS)*time.Millisecond, maxTailWait))
	defer wait.Stop()
	for !slices.ContainsFunc(known, v.hasChanged) {
		select {
		case <-wake:
		case <-wait.C:
			return nil
		case <-replaced:
			return nil
		case <-v.s.closing:
			return fmt.Errorf("the broker is shutting down: %w", storage.ErrClosed)
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

func (v *Server) hasChanged(known knownEnd) bool {
	end, err := v.s.Committed(known.segment)
	if err != nil {
		return !known.failed
	}
	return known.failed || end > known.committed
}

// waits holds the current AwaitEnds call of each list. A caller that has extended its list could
// cancel its previous call instead, but that would close the connection.
type waits struct {
	mu     sync.Mutex
	byList map[uint64]chan struct{}
}

// enter ends the wait of the list's previous call. The next call closes the returned channel.
func (w *waits) enter(list uint64) (replaced <-chan struct{}, leave func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if previous, ok := w.byList[list]; ok {
		close(previous)
	}
	if w.byList == nil {
		w.byList = map[uint64]chan struct{}{}
	}
	own := make(chan struct{})
	w.byList[list] = own
	return own, func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		if w.byList[list] == own {
			delete(w.byList, list)
		}
	}
}

func checkEndCount(segments int) error {
	if segments > wire.MaxEnds {
		return fmt.Errorf("%d segments exceed the limit of %d: %w", segments, wire.MaxEnds, storage.ErrTooLarge)
	}
	return nil
}

// Ends returns the committed ends of segments.
func (v *Server) Ends(_ context.Context, req *intrav1.EndsRequest) (*intrav1.EndsResponse, error) {
	if err := checkEndCount(len(req.GetSegments())); err != nil {
		return nil, err
	}
	out := &intrav1.EndsResponse{}
	for _, key := range req.GetSegments() {
		id, err := rpc.ParseSegmentKey(key)
		if err != nil {
			return nil, err
		}
		end, err := v.s.Committed(id)
		out.Ends = append(out.Ends, &intrav1.SegmentEnd{
			Committed: uint64(end),
			Controls:  v.listControls(id),
			Unused:    v.s.CountUnused(id),
			Error:     rpc.PeerError(err),
		})
	}
	return out, nil
}

func (v *Server) listControls(id storage.SegmentID) (out []uint64) {
	for _, o := range v.s.ControlOffsets(id) {
		out = append(out, uint64(o))
	}
	return out
}
