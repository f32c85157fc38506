package router

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"time"

	"connectrpc.com/connect/v2"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/internal/locks"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
)

const (
	// forwardBytes limits one request to a primary, unless a single batch is larger.
	forwardBytes = 4 << 20
	// MaxForwardsInFlight limits the concurrent requests to one primary. A request completes when
	// its batches are committed.
	MaxForwardsInFlight = 8
	// maxQueuedBytes limits the queued and in-flight bytes per primary, and maxIsolatedBytes those
	// per isolated segment.
	maxQueuedBytes, maxIsolatedBytes = 64 << 20, 16 << 20
	// isolateAfter is how long a request may take before it loses its slot and its segments are
	// isolated, because one of them may lack a quorum.
	isolateAfter = 500 * time.Millisecond
	// An isolated segment keeps its own forwarder for at least minIsolationTime, with up to
	// maxIsolatedInFlight concurrent requests. At most maxIsolated segments are isolated.
	minIsolationTime    = 10 * time.Second
	maxIsolatedInFlight = 2
	maxIsolated         = 64
)

// forwarderKey identifies the shared forwarder of a broker, or that of one isolated segment.
type forwarderKey struct {
	to       storage.BrokerID
	isolated storage.SegmentID
}

// forwardedBatch is a batch that is queued or in flight to a remote primary.
type forwardedBatch struct {
	id   storage.SegmentID
	data []byte
	done func(wire.Appended, error)
}

// forwarder sends batches to one remote primary, in order. It combines queued batches into requests
// and pipelines them.
type forwarder struct {
	router   *Router
	to       storage.BrokerID
	isolated bool      // serves a single segment
	until    time.Time // earliest removal; guarded by the router's mu

	mu       sync.Mutex
	queue    []forwardedBatch
	bytes    int64 // queued and in flight
	inFlight int
	number   uint64
}

// findForwarder returns the forwarder for a segment of a remote primary.
func (r *Router) findForwarder(to storage.BrokerID, id storage.SegmentID) *forwarder {
	r.mu.Lock()
	defer r.mu.Unlock()
	f := r.forwarders[forwarderKey{to, id}]
	if f == nil {
		f = r.forwarders[forwarderKey{to: to}]
	}
	if f == nil {
		f = &forwarder{router: r, to: to}
		r.forwarders[forwarderKey{to: to}] = f
	}
	return f
}

// sendBatch queues a batch for the remote primary. Its done also receives the errors that the
// remote Append returns. It runs on another goroutine, unless the router has shut down.
func (f *forwarder) sendBatch(b forwardedBatch) error {
	if err := f.enqueueBatch(b); err != nil {
		return err
	}
	f.flush()
	return nil
}

// enqueueBatch is sendBatch for a batch that may wait for a flush.
func (f *forwarder) enqueueBatch(b forwardedBatch) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	bound := int64(maxQueuedBytes)
	if f.isolated {
		bound = maxIsolatedBytes
	}
	if f.bytes > 0 && f.bytes+int64(len(b.data)) > bound {
		return fmt.Errorf("%d bytes are queued for broker %s: %w", f.bytes, f.to, storage.ErrOverloaded)
	}
	f.queue = append(f.queue, b)
	f.bytes += int64(len(b.data))
	return nil
}

// flush starts a request for the queued batches, or leaves them to the next request that ends.
func (f *forwarder) flush() {
	for _, b := range f.startLoop() {
		b.done(wire.Appended{}, storage.ErrClosed)
	}
}

// startLoop starts a send loop, if there are batches and a free slot. After a shutdown, it returns
// the batches instead.
func (f *forwarder) startLoop() (unsent []forwardedBatch) {
	f.mu.Lock()
	defer f.mu.Unlock()
	slots := MaxForwardsInFlight
	if f.isolated {
		slots = maxIsolatedInFlight
	}
	switch {
	case len(f.queue) == 0 || f.inFlight >= slots:
	case f.router.work.Start(f.sendLoop):
		f.inFlight++
	default:
		unsent, f.queue = f.queue, nil
		for _, b := range unsent {
			f.bytes -= int64(len(b.data))
		}
	}
	return unsent
}

// beginRequest takes the batches of the next request. If there are none, it frees the loop's slot.
func (f *forwarder) beginRequest() (taken []forwardedBatch, size int64, number uint64, hasMore bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	taken, size = f.takeBatches()
	if len(taken) == 0 {
		f.inFlight--
	} else {
		f.number++
	}
	return taken, size, f.number, len(f.queue) > 0
}

// sendLoop sends queued batches until the queue is empty or the loop has lost its slot.
func (f *forwarder) sendLoop(ctx context.Context) {
	for {
		taken, size, number, hasMore := f.beginRequest()
		if len(taken) == 0 {
			return
		}
		if hasMore {
			f.flush()
		}
		inTime := true
		if f.isolated {
			f.sendRequest(ctx, 0, taken) // only the shared forwarder numbers its requests
		} else {
			late := time.AfterFunc(isolateAfter, func() { f.bypassSlowRequest(taken) })
			f.sendRequest(ctx, number, taken)
			inTime = late.Stop()
		}
		f.mu.Lock()
		f.bytes -= size
		if !inTime {
			if len(f.queue) == 0 || f.inFlight >= MaxForwardsInFlight {
				f.mu.Unlock()
				return
			}
			f.inFlight++
		}
		f.mu.Unlock()
	}
}

// bypassSlowRequest frees the slot of an overdue request, and moves the queued batches of its
// segments to isolated forwarders.
func (f *forwarder) bypassSlowRequest(late []forwardedBatch) {
	isolated := f.router.isolateSegments(f.to, late)
	lock := locks.Acquire(&f.mu)
	defer lock.Release()
	f.inFlight--
	var moved []forwardedBatch
	f.queue = slices.DeleteFunc(f.queue, func(b forwardedBatch) bool {
		if isolated[b.id] == nil {
			return false
		}
		moved = append(moved, b)
		f.bytes -= int64(len(b.data))
		return true
	})
	lock.Release()
	f.flush()
	for _, b := range moved {
		if err := isolated[b.id].sendBatch(b); err != nil {
			b.done(wire.Appended{}, err)
		}
	}
}

// isolateSegments gives each segment of an overdue request its own forwarder, up to maxIsolated.
func (r *Router) isolateSegments(to storage.BrokerID, late []forwardedBatch) map[storage.SegmentID]*forwarder {
	r.mu.Lock()
	defer r.mu.Unlock()
	out, lines := map[storage.SegmentID]*forwarder{}, 0
	for _, f := range r.forwarders {
		if f.isolated {
			lines++
		}
	}
	for _, b := range late {
		f := r.forwarders[forwarderKey{to, b.id}]
		if f == nil {
			if lines++; lines > maxIsolated {
				break
			}
			f = &forwarder{router: r, to: to, isolated: true}
			r.forwarders[forwarderKey{to, b.id}] = f
		}
		f.until = time.Now().Add(minIsolationTime)
		out[b.id] = f
	}
	return out
}

// pruneForwarders removes isolated forwarders that are idle and have expired.
func (r *Router) pruneForwarders(now time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for l, f := range r.forwarders {
		if f.isolated && now.After(f.until) {
			f.mu.Lock()
			if f.bytes == 0 {
				delete(r.forwarders, l)
			}
			f.mu.Unlock()
		}
	}
}

func (f *forwarder) takeBatches() (taken []forwardedBatch, size int64) {
	n := 0
	for n < len(f.queue) && (n == 0 || size+int64(len(f.queue[n].data)) <= forwardBytes) {
		size += int64(len(f.queue[n].data))
		n++
	}
	taken, f.queue = f.queue[:n:n], f.queue[n:]
	return taken, size
}

func (f *forwarder) sendRequest(ctx context.Context, number uint64, batches []forwardedBatch) {
	req := &intrav1.ForwardRequest{From: uint64(f.router.cfg.Self), Boot: uint64(f.router.cfg.Boot), Number: number}
	size := 0
	for _, b := range batches {
		size += len(b.data)
		req.Batches = append(req.Batches, &intrav1.ForwardedBatch{Segment: rpc.SegmentKey(b.id), Batch: b.data})
	}
	ctx, cancel := context.WithTimeout(ctx, f.router.cfg.ProduceDeadline+wire.ReorderWait)
	defer cancel()
	client, err := f.router.deps.Peers.Client(f.to)
	if err == nil {
		err = f.probeIfImpaired(ctx, client)
	}
	var res *intrav1.ForwardResponse
	if err == nil {
		res, err = intrav1connect.NewReplicaServiceClient(client).Forward(ctx, req)
	}
	if err == nil && len(res.GetAnswers()) != len(batches) {
		err = fmt.Errorf("got %d results for %d batches", len(res.GetAnswers()), len(batches))
	}
	if err != nil {
		sendErr := f.classifySendError(ctx, err)
		for _, b := range batches {
			f.router.reportPrimaryFailure(b.id, storage.ErrUnavailable)
			b.done(wire.Appended{}, sendErr)
		}
		return
	}
	f.router.deps.Peers.Count("forward", f.to, size, 0)
	for i, b := range batches {
		a := res.GetAnswers()[i]
		appended := wire.Appended{
			Base:       storage.Offset(a.GetBase()),
			End:        storage.End(a.GetEnd()),
			AppendTime: storage.Time(a.GetAppendTime()),
			Duplicate:  a.GetDuplicate(),
		}
		if appended.Duplicate {
			appended.OriginalRange, _ = rpc.ParseRangeKey(a.GetOriginalRange()) // zero if the primary names none
		}
		b.done(appended, rpc.FromPeer(f.to, a.GetError()))
	}
}

// probeIfImpaired returns storage.ErrUnavailable if an impaired primary does not respond to an
// empty request. Batches sent to a paused broker would wait out the deadline and have an unknown
// outcome. Unsent, they can go to the next segment.
func (f *forwarder) probeIfImpaired(ctx context.Context, client *connect.Client) error {
	if !f.router.deps.Impaired(f.to) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, f.router.chooseTimeout(f.to))
	defer cancel()
	if _, err := intrav1connect.NewReplicaServiceClient(client).Forward(ctx, &intrav1.ForwardRequest{}); err != nil {
		return fmt.Errorf("%w: %w", storage.ErrUnavailable, err)
	}
	return nil
}

// classifySendError returns storage.ErrStaleRoute if a failed request never reached the primary,
// and storage.ErrOutcomeUnknown otherwise.
func (f *forwarder) classifySendError(ctx context.Context, err error) error {
	var dial *net.OpError
	var ce *connect.Error
	// It is not registered yet, and serves nothing.
	starting := errors.As(err, &ce) && ce.Code() == connect.CodeUnimplemented
	if starting || errors.Is(err, storage.ErrUnavailable) || (errors.As(err, &dial) && dial.Op == "dial") {
		return fmt.Errorf("broker %s, the primary, cannot be reached: %w", f.to, storage.ErrStaleRoute)
	}
	return fmt.Errorf("%w: %w", storage.ErrOutcomeUnknown, rpc.PeerCallError(ctx, f.to, err))
}
