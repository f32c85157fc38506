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
	"github.com/malachilog/malachi/services/replica/wire"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/storage"
)

const (
	// forwardBytes is how much one request to a primary carries, unless a single batch is larger.
	forwardBytes = 4 << 20
	// MaxForwardsInFlight is how many requests to one primary are on their way at once. They end when a quorum has what they brought.
	MaxForwardsInFlight = 8
	// maxQueuedBytes bounds the bytes that wait for one primary or are on their way there, maxIsolatedBytes those of one segment that has a line of its own.
	maxQueuedBytes, maxIsolatedBytes = 64 << 20, 16 << 20
	// isolateAfter is how long a request may take before others go in its place, and what comes for its segments goes apart: one of them may have no quorum.
	isolateAfter = 500 * time.Millisecond
	// minIsolationTime is how long a segment has a line of its own at least, with maxIsolatedInFlight requests at once. There are maxIsolated of these lines.
	minIsolationTime    = 10 * time.Second
	maxIsolatedInFlight = 2
	maxIsolated         = 64
)

// forwarderKey names a forwarder: the one to a broker, or that of a single segment there.
type forwarderKey struct {
	to       storage.BrokerID
	isolated storage.SegmentID
}

// forwardedBatch is a batch on its way to the primary of its segment.
type forwardedBatch struct {
	id   storage.SegmentID
	data []byte
	done func(wire.Appended, error)
}

// forwarder sends a frontend's batches to one primary: what waits goes out together, in order, a few requests at a time.
type forwarder struct {
	router   *Router
	to       storage.BrokerID
	isolated bool      // of one segment
	until    time.Time // it is kept; guarded by the service's mu

	mu       sync.Mutex
	queue    []forwardedBatch
	bytes    int64 // queued and on their way
	inFlight int
	number   uint64
}

// forwardBatch hands a batch to the primary on another broker. The rules of Append hold; done is called on another goroutine, also when the batch
// was refused there: then the error is of those that Append returns.
func (r *Router) forwardBatch(to storage.BrokerID, id storage.SegmentID, b []byte, done func(wire.Appended, error)) error {
	r.mu.Lock()
	f := r.forwarders[forwarderKey{to, id}]
	if f == nil {
		f = r.forwarders[forwarderKey{to: to}]
	}
	if f == nil {
		f = &forwarder{router: r, to: to}
		r.forwarders[forwarderKey{to: to}] = f
	}
	r.mu.Unlock()
	return f.enqueueBatch(forwardedBatch{id, b, done})
}

func (f *forwarder) enqueueBatch(b forwardedBatch) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	bound, flights := int64(maxQueuedBytes), MaxForwardsInFlight
	if f.isolated {
		bound, flights = maxIsolatedBytes, maxIsolatedInFlight
	}
	if f.bytes > 0 && f.bytes+int64(len(b.data)) > bound {
		return fmt.Errorf("%d bytes wait for broker %s: %w", f.bytes, f.to, storage.ErrOverloaded)
	}
	if f.inFlight < flights {
		if !f.router.work.Start(f.sendLoop) {
			return storage.ErrClosed
		}
		f.inFlight++
	}
	f.queue = append(f.queue, b)
	f.bytes += int64(len(b.data))
	return nil
}

// sendLoop sends what waits until nothing does, or another has its place.
func (f *forwarder) sendLoop(ctx context.Context) {
	for {
		f.mu.Lock()
		taken, size := f.takeBatches()
		if len(taken) == 0 {
			f.inFlight--
			f.mu.Unlock()
			return
		}
		f.number++
		number := f.number
		f.mu.Unlock()
		inTime := true
		if f.isolated {
			f.sendRequest(ctx, 0, taken) // numbers are of the line that all share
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

// bypassSlowRequest gives the place of a request that has no answer yet to another one. What waits for its segments, and what comes, goes in lines of their own from now on.
func (f *forwarder) bypassSlowRequest(late []forwardedBatch) {
	apart := f.router.isolateSegments(f.to, late)
	f.mu.Lock()
	f.inFlight--
	var moved []forwardedBatch
	f.queue = slices.DeleteFunc(f.queue, func(b forwardedBatch) bool {
		if apart[b.id] == nil {
			return false
		}
		moved = append(moved, b)
		f.bytes -= int64(len(b.data))
		return true
	})
	if len(f.queue) > 0 && f.inFlight < MaxForwardsInFlight && f.router.work.Start(f.sendLoop) {
		f.inFlight++
	}
	f.mu.Unlock()
	for _, b := range moved {
		if err := apart[b.id].enqueueBatch(b); err != nil {
			b.done(wire.Appended{}, err)
		}
	}
}

// isolateSegments gives the segments of a late request lines of their own, as long as there are some.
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

// pruneForwarders ends the lines of single segments that have had their time and nothing to do.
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
	for _, b := range batches {
		req.Batches = append(req.Batches, &intrav1.ForwardedBatch{Segment: rpc.SegmentKey(b.id), Batch: b.data})
	}
	ctx, cancel := context.WithTimeout(ctx, f.router.cfg.ProduceDeadline+wire.ReorderWait)
	defer cancel()
	client, err := f.router.deps.Peers.Client(f.to)
	var res *intrav1.ForwardResponse
	if err == nil {
		res, err = intrav1connect.NewReplicaServiceClient(client).Forward(ctx, req)
	}
	if err == nil && len(res.GetAnswers()) != len(batches) {
		err = fmt.Errorf("%d answers to %d batches", len(res.GetAnswers()), len(batches))
	}
	if err != nil {
		told := f.classifySendError(ctx, err)
		for _, b := range batches {
			f.router.reportPrimaryFailure(b.id, storage.ErrUnavailable)
			b.done(wire.Appended{}, told)
		}
		return
	}
	for i, b := range batches {
		a := res.GetAnswers()[i]
		b.done(wire.Appended{Base: storage.Offset(a.GetBase()), End: storage.End(a.GetEnd()), AppendTime: storage.Time(a.GetAppendTime()), Duplicate: a.GetDuplicate()},
			rpc.FromPeer(f.to, a.GetError()))
	}
}

// classifySendError says what a failed request means for what it carried: never sent, nothing was appended; else nobody knows.
func (f *forwarder) classifySendError(ctx context.Context, err error) error {
	var dial *net.OpError
	var ce *connect.Error
	starting := errors.As(err, &ce) && ce.Code() == connect.CodeUnimplemented // it is not registered yet, and serves nothing
	if starting || errors.Is(err, storage.ErrUnavailable) || errors.As(err, &dial) && dial.Op == "dial" {
		return fmt.Errorf("broker %s, the primary, cannot be reached: %w", f.to, storage.ErrStaleRoute)
	}
	return fmt.Errorf("%w: %w", storage.ErrOutcomeUnknown, rpc.PeerCallError(ctx, f.to, err))
}
