package wire

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/codec"
	"github.com/malachilog/malachi/storage"
)

const (
	// maxHeldBytes bounds the requests that wait for the disk, over all primaries. While it hangs,
	// they keep reconnecting and resending.
	maxHeldBytes = 256 << 20
	// minCharge also bounds their number.
	minCharge = 64 << 10
)

// Receiver is the follower's end of all links. It is safe for concurrent use.
type Receiver struct {
	// Queue queues the batches of a request. It must not keep the request. The response is
	// complete, and the batches are no longer in use, once durable is done.
	Queue func(req *intrav1.ShipRequest, durable *sync.WaitGroup) *intrav1.ShipResponse
	// MaxBytes bounds the requests that wait for the disk. Default 256 MiB.
	MaxBytes int64

	held  atomic.Int64
	calls Sequencer
}

func (s *Receiver) limit() int64 { return cmp.Or(s.MaxBytes, maxHeldBytes) }

// accepted is a request that waits for its fsync.
type accepted struct {
	frame   []byte
	charge  int64
	res     *intrav1.ShipResponse
	durable sync.WaitGroup
}

var acceptedPool = sync.Pool{New: func() any { return new(accepted) }}

// Ship serves a unary call. It returns storage.ErrOverloaded if too much waits for the disk.
func (s *Receiver) Ship(ctx context.Context, req *intrav1.ShipRequest) (*intrav1.ShipResponse, error) {
	var charge int64 // a contact probe has no batches, and does not wait for the disk
	if slices.ContainsFunc(req.GetAppends(), func(a *intrav1.SegmentAppend) bool { return len(a.GetBatches()) > 0 }) {
		charge = int64(max(proto.Size(req), minCharge))
	}
	leave := s.calls.Enter(ctx, storage.BrokerID(req.GetFrom()), storage.Boot(req.GetBoot()), req.GetNumber())
	if s.held.Add(charge) > s.limit() && charge > 0 {
		s.held.Add(-charge)
		leave()
		return nil, fmt.Errorf("too many requests wait for the disk: %w", storage.ErrOverloaded)
	}
	var durable sync.WaitGroup
	done := make(chan struct{})
	release := func() { // outlives the call only until the disk has completed or failed its writes
		durable.Wait()
		s.held.Add(-charge)
		close(done)
	}
	res := func() *intrav1.ShipResponse {
		defer func() { leave(); go release() }() // also after a panic
		return s.Queue(req, &durable)
	}()
	select {
	case <-done:
		codec.Recycle(ctx)
		return res, nil
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
}

// Serve serves one stream until the connection fails or falls silent, ctx is done, or too much
// waits for the disk.
func (s *Receiver) Serve(ctx context.Context, conn net.Conn) {
	defer context.AfterFunc(ctx, func() { abort(conn) })()
	waiting := make(chan *accepted, Window) // a primary's window never fills it
	defer close(waiting)
	go s.respond(conn, waiting) // outlives the call only until the disk has completed or failed its writes
	in, requests := bufio.NewReaderSize(conn, frameBufferBytes), new(decoder)
	for renewed := (time.Time{}); ctx.Err() == nil; {
		// A running primary closes an idle stream well before the deadline.
		if time.Since(renewed) > streamIdleTimeout {
			renewed = time.Now()
			_ = conn.SetReadDeadline(renewed.Add(3 * streamIdleTimeout)) // the read reports a closed connection
		}
		a := s.accept(in, requests)
		if a == nil {
			return
		}
		waiting <- a
	}
}

// accept reads and queues the next request. It returns nil if the stream must end.
func (s *Receiver) accept(in *bufio.Reader, requests *decoder) (queued *accepted) {
	size, err := peekFrameSize(in) // first, so that an idle stream holds no frame buffer
	if err != nil {
		return nil
	}
	a := acceptedPool.Get().(*accepted)
	if s.held.Load() > s.limit()/2 {
		a.frame = nil // so that large buffers for small frames do not use up the rest
	}
	a.charge = int64(max(size, cap(a.frame), minCharge))
	defer func() {
		if queued == nil {
			s.held.Add(-a.charge)
		}
	}()
	if s.held.Add(a.charge) > s.limit() {
		return nil
	}
	if a.frame, err = readFrame(in, a.frame); err != nil {
		return nil
	}
	defer requests.release()
	req, err := requests.decode(a.frame)
	if err != nil {
		return nil
	}
	a.res = s.Queue(req, &a.durable)
	return a
}

// respond answers the requests in order.
func (s *Receiver) respond(conn net.Conn, waiting <-chan *accepted) {
	var frame []byte
	for a := range waiting {
		a.durable.Wait()
		frame = appendResponse(frame[:0], a.res)
		if _, err := conn.Write(frame); err != nil {
			abort(conn)
		}
		s.held.Add(-a.charge)
		a.res = nil
		acceptedPool.Put(a)
	}
}
