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
	// forwardBound bounds the bytes that wait for one primary or are on their way there, apartBound those of one segment that has a line of its own.
	forwardBound, apartBound = 64 << 20, 16 << 20
	// forwardPatience is how long a request may take before others go in its place, and what comes for its segments goes apart: one of them may have no quorum.
	forwardPatience = 500 * time.Millisecond
	// apartFor is how long a segment has a line of its own at least, with apartFlight requests at once. There are maxApart of these lines.
	apartFor    = 10 * time.Second
	apartFlight = 2
	maxApart    = 64
)

// line names a forwarder: the one to a broker, or that of a single segment there.
type line struct {
	to    storage.BrokerID
	apart storage.SegmentID
}

// forwarded is a batch on its way to the primary of its segment.
type forwarded struct {
	id   storage.SegmentID
	data []byte
	done func(wire.Appended, error)
}

// forwarder sends a frontend's batches to one primary: what waits goes out together, in order, a few requests at a time.
type forwarder struct {
	router *Router
	to     storage.BrokerID
	apart  bool      // of one segment
	until  time.Time // it is kept; guarded by the service's mu

	mu      sync.Mutex
	queue   []forwarded
	bytes   int64 // queued and on their way
	flights int
	number  uint64
}

// forward hands a batch to the primary on another broker. The rules of Append hold; done is called on another goroutine, also when the batch
// was refused there: then the error is of those that Append returns.
func (r *Router) forward(to storage.BrokerID, id storage.SegmentID, b []byte, done func(wire.Appended, error)) error {
	r.mu.Lock()
	f := r.forwarders[line{to, id}]
	if f == nil {
		f = r.forwarders[line{to: to}]
	}
	if f == nil {
		f = &forwarder{router: r, to: to}
		r.forwarders[line{to: to}] = f
	}
	r.mu.Unlock()
	return f.add(forwarded{id, b, done})
}

func (f *forwarder) add(b forwarded) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	bound, flights := int64(forwardBound), MaxForwardsInFlight
	if f.apart {
		bound, flights = apartBound, apartFlight
	}
	if f.bytes > 0 && f.bytes+int64(len(b.data)) > bound {
		return fmt.Errorf("%d bytes wait for broker %s: %w", f.bytes, f.to, storage.ErrOverloaded)
	}
	if f.flights < flights {
		if !f.router.work.Start(f.fly) {
			return storage.ErrClosed
		}
		f.flights++
	}
	f.queue = append(f.queue, b)
	f.bytes += int64(len(b.data))
	return nil
}

// fly sends what waits until nothing does, or another has its place.
func (f *forwarder) fly(ctx context.Context) {
	for {
		f.mu.Lock()
		taken, size := f.take()
		if len(taken) == 0 {
			f.flights--
			f.mu.Unlock()
			return
		}
		f.number++
		number := f.number
		f.mu.Unlock()
		inTime := true
		if f.apart {
			f.send(ctx, 0, taken) // numbers are of the line that all share
		} else {
			late := time.AfterFunc(forwardPatience, func() { f.goOn(taken) })
			f.send(ctx, number, taken)
			inTime = late.Stop()
		}
		f.mu.Lock()
		f.bytes -= size
		if !inTime {
			if len(f.queue) == 0 || f.flights >= MaxForwardsInFlight {
				f.mu.Unlock()
				return
			}
			f.flights++
		}
		f.mu.Unlock()
	}
}

// goOn gives the place of a request that has no answer yet to another one. What waits for its segments, and what comes, goes in lines of their own from now on.
func (f *forwarder) goOn(late []forwarded) {
	apart := f.router.setApart(f.to, late)
	f.mu.Lock()
	f.flights--
	var moved []forwarded
	f.queue = slices.DeleteFunc(f.queue, func(b forwarded) bool {
		if apart[b.id] == nil {
			return false
		}
		moved = append(moved, b)
		f.bytes -= int64(len(b.data))
		return true
	})
	if len(f.queue) > 0 && f.flights < MaxForwardsInFlight && f.router.work.Start(f.fly) {
		f.flights++
	}
	f.mu.Unlock()
	for _, b := range moved {
		if err := apart[b.id].add(b); err != nil {
			b.done(wire.Appended{}, err)
		}
	}
}

// setApart gives the segments of a late request lines of their own, as long as there are some.
func (r *Router) setApart(to storage.BrokerID, late []forwarded) map[storage.SegmentID]*forwarder {
	r.mu.Lock()
	defer r.mu.Unlock()
	out, lines := map[storage.SegmentID]*forwarder{}, 0
	for _, f := range r.forwarders {
		if f.apart {
			lines++
		}
	}
	for _, b := range late {
		f := r.forwarders[line{to, b.id}]
		if f == nil {
			if lines++; lines > maxApart {
				break
			}
			f = &forwarder{router: r, to: to, apart: true}
			r.forwarders[line{to, b.id}] = f
		}
		f.until = time.Now().Add(apartFor)
		out[b.id] = f
	}
	return out
}

// joinLines ends the lines of single segments that have had their time and nothing to do.
func (r *Router) joinLines(now time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for l, f := range r.forwarders {
		if f.apart && now.After(f.until) {
			f.mu.Lock()
			if f.bytes == 0 {
				delete(r.forwarders, l)
			}
			f.mu.Unlock()
		}
	}
}

func (f *forwarder) take() (taken []forwarded, size int64) {
	n := 0
	for n < len(f.queue) && (n == 0 || size+int64(len(f.queue[n].data)) <= forwardBytes) {
		size += int64(len(f.queue[n].data))
		n++
	}
	taken, f.queue = f.queue[:n:n], f.queue[n:]
	return taken, size
}

func (f *forwarder) send(ctx context.Context, number uint64, batches []forwarded) {
	req := &intrav1.ForwardRequest{From: uint64(f.router.cfg.Self), Boot: uint64(f.router.cfg.Boot), Number: number}
	for _, b := range batches {
		req.Batches = append(req.Batches, &intrav1.ForwardedBatch{Segment: rpc.SegmentKey(b.id), Batch: b.data})
	}
	ctx, cancel := context.WithTimeout(ctx, f.router.cfg.ProduceDeadline+wire.TurnWait)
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
		told := f.fate(ctx, err)
		for _, b := range batches {
			f.router.suspect(b.id, storage.ErrUnavailable)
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

// fate says what a failed request means for what it carried: never sent, nothing was appended; else nobody knows.
func (f *forwarder) fate(ctx context.Context, err error) error {
	var dial *net.OpError
	var ce *connect.Error
	starting := errors.As(err, &ce) && ce.Code() == connect.CodeUnimplemented // it is not registered yet, and serves nothing
	if starting || errors.Is(err, storage.ErrUnavailable) || errors.As(err, &dial) && dial.Op == "dial" {
		return fmt.Errorf("broker %s, the primary, cannot be reached: %w", f.to, storage.ErrStaleRoute)
	}
	return fmt.Errorf("%w: %w", storage.ErrOutcomeUnknown, rpc.PeerCallError(ctx, f.to, err))
}
