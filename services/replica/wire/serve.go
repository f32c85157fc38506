package wire

import (
	"bufio"
	"context"
	"net"
	"sync"
	"sync/atomic"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/services/rpc/codec"
)

const (
	// maxHeldBytes bounds the requests that wait for the disk, over all streams. While it hangs,
	// primaries keep reconnecting and resending.
	maxHeldBytes = 256 << 20
	// minCharge also bounds their number.
	minCharge = 64 << 10
)

// StreamServer is the follower's end of all streams. It is safe for concurrent use.
type StreamServer struct {
	// Queue queues the batches of a request. The response is complete, and the batches are no
	// longer in use, once durable is done.
	Queue func(req *intrav1.ShipRequest, durable *sync.WaitGroup) *intrav1.ShipResponse

	held atomic.Int64
}

// accepted is a request that waits for its fsync.
type accepted struct {
	frame   []byte
	charge  int64
	res     *intrav1.ShipResponse
	durable sync.WaitGroup
}

var (
	acceptedPool = sync.Pool{New: func() any { return new(accepted) }}
	aliasing     = codec.New()
)

// Serve serves one stream until the connection fails, ctx is done, or too much waits for the disk.
func (s *StreamServer) Serve(ctx context.Context, conn net.Conn) {
	defer context.AfterFunc(ctx, func() { abort(conn) })()
	waiting := make(chan *accepted, Window) // a primary's window never fills it
	defer close(waiting)
	go s.respond(conn, waiting) // outlives the call only until the disk has completed or failed its writes
	in := bufio.NewReaderSize(conn, frameBufferBytes)
	for ctx.Err() == nil {
		a := s.accept(in)
		if a == nil {
			return
		}
		waiting <- a
	}
}

// accept reads and queues the next request. It returns nil if the stream must end.
func (s *StreamServer) accept(in *bufio.Reader) (queued *accepted) {
	size, err := peekFrameSize(in) // first, so that an idle stream holds no frame buffer
	if err != nil {
		return nil
	}
	a := acceptedPool.Get().(*accepted)
	a.charge = int64(max(size, cap(a.frame), minCharge))
	defer func() {
		if queued == nil {
			s.held.Add(-a.charge)
		}
	}()
	if s.held.Add(a.charge) > maxHeldBytes {
		return nil
	}
	var req intrav1.ShipRequest
	if a.frame, err = readFrame(in, a.frame); err != nil || aliasing.Alias(a.frame, &req) != nil {
		return nil
	}
	a.res = s.Queue(&req, &a.durable)
	return a
}

// respond answers the requests in order.
func (s *StreamServer) respond(conn net.Conn, waiting <-chan *accepted) {
	var frame []byte
	for a := range waiting {
		a.durable.Wait()
		var err error
		if frame, err = appendFrame(frame[:0], a.res); err == nil {
			_, err = conn.Write(frame)
		}
		if err != nil {
			abort(conn)
		}
		s.held.Add(-a.charge)
		a.res = nil
		acceptedPool.Put(a)
	}
}
