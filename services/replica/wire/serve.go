package wire

import (
	"bufio"
	"context"
	"net"
	"sync"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/services/rpc/codec"
)

// Appender queues the batches of a request. The response is complete, and the batches are no longer
// in use, once durable is done.
type Appender func(req *intrav1.ShipRequest, durable *sync.WaitGroup) *intrav1.ShipResponse

// accepted is a request that waits for its fsync.
type accepted struct {
	frame   []byte
	res     *intrav1.ShipResponse
	durable sync.WaitGroup
}

var (
	acceptedPool = sync.Pool{New: func() any { return new(accepted) }}
	aliasing     = codec.New()
)

// ServeStream is the follower's end of a stream. It returns when the connection fails or ctx is
// done. It stops reading while Window requests wait for the disk.
func ServeStream(ctx context.Context, conn net.Conn, queue Appender) {
	defer context.AfterFunc(ctx, func() { abort(conn) })()
	waiting := make(chan *accepted, Window)
	defer close(waiting)
	go respond(conn, waiting) // outlives the call only until the disk has completed or failed its writes
	in := bufio.NewReaderSize(conn, frameBufferBytes)
	for {
		if _, err := in.Peek(1); err != nil { // so that an idle stream holds no frame buffer
			return
		}
		a := acceptedPool.Get().(*accepted)
		var req intrav1.ShipRequest
		var err error
		if a.frame, err = readFrame(in, a.frame); err != nil || aliasing.Alias(a.frame, &req) != nil {
			return
		}
		a.res = queue(&req, &a.durable)
		select {
		case waiting <- a:
		case <-ctx.Done():
			return
		}
	}
}

// respond answers the requests in order.
func respond(conn net.Conn, waiting <-chan *accepted) {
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
		a.res = nil
		acceptedPool.Put(a)
	}
}
