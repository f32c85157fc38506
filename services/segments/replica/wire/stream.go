package wire

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/storage"
)

// stream is the primary's end of one connection. Any error closes it and fails all its requests.
type stream struct {
	address string
	conn    net.Conn
	w       frameWriter

	responded bool // a response has arrived; owned by run

	mu      sync.Mutex
	pending []request // oldest first
	used    time.Time
	cause   error // why it was closed; nil while it is open
}

type request struct {
	appends int
	sent    time.Time
	done    Shipped
}

var (
	errStreamClosed = fmt.Errorf("the replication stream was closed: %w", storage.ErrUnavailable)
	errNoResponse   = fmt.Errorf("no response within %v", ShipTimeout)
	errNotNeeded    = errors.New("it is idle, the address has changed, or the broker is stopping")
)

func (s *stream) send(appends []*intrav1.SegmentAppend, done Shipped) {
	s.mu.Lock()
	if s.cause != nil {
		s.mu.Unlock()
		done(nil, errStreamClosed)
		return
	}
	s.used = time.Now()
	s.pending = append(s.pending, request{len(appends), s.used, done})
	s.mu.Unlock()
	if err := s.w.writeAppends(appends); err != nil {
		s.close(err)
	}
}

func (s *stream) isClosed() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.cause != nil
}

// close interrupts the reader, which fails the pending requests, and a blocked writer. The first
// cause is kept.
func (s *stream) close(cause error) {
	s.mu.Lock()
	s.cause = cmp.Or(s.cause, cause)
	s.mu.Unlock()
	abort(s.conn)
}

// abort closes a connection without waiting for the peer, as TLS would to send its last alert.
func abort(conn net.Conn) {
	if secure, ok := conn.(interface{ NetConn() net.Conn }); ok {
		conn = secure.NetConn()
	}
	_ = conn.Close() // its users get errors either way
}

// run delivers responses until the stream ends, and returns the cause.
func (s *stream) run(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	var watcher sync.WaitGroup
	watcher.Go(func() { s.closeWhenStalled(ctx) })
	s.close(s.readResponses())
	cancel()
	watcher.Wait()
	s.mu.Lock()
	cause := s.cause
	s.mu.Unlock()
	for r, ok := s.takeOldest(); ok; r, ok = s.takeOldest() {
		r.done(nil, fmt.Errorf("%w: %w", errStreamClosed, cause))
	}
	return cause
}

func (s *stream) readResponses() (err error) {
	in := bufio.NewReader(s.conn)
	var d decoder
	for frame := []byte(nil); ; {
		if frame, err = readFrame(in, frame); err != nil {
			return err
		}
		res, err := d.decodeResponse(frame)
		if err != nil {
			return err
		}
		r, ok := s.takeOldest()
		if !ok {
			return fmt.Errorf("response without a request: %w", storage.ErrCorrupt)
		}
		responses, err := checkResponses(res, r.appends)
		r.done(responses, err) // the request has left the queue, so nothing else would complete it
		if err != nil {
			return err
		}
		s.responded = true
	}
}

func (s *stream) takeOldest() (r request, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.pending) == 0 {
		return r, false
	}
	r, s.pending[0] = s.pending[0], request{}
	s.pending = s.pending[1:]
	return r, true
}

// closeWhenStalled closes the stream when a response is overdue, the stream is idle, or ctx is
// done. One timer serves all requests, because a deadline for each measurably slows small ones.
func (s *stream) closeWhenStalled(ctx context.Context) {
	defer s.close(errNotNeeded)
	for wait := ShipTimeout; wait > 0; {
		if pause.For(ctx, wait) != nil {
			return
		}
		s.mu.Lock()
		cause := errNotNeeded
		wait = min(ShipTimeout, streamIdleTimeout-time.Since(s.used))
		if len(s.pending) > 0 {
			cause, wait = errNoResponse, ShipTimeout-time.Since(s.pending[0].sent)
		}
		if wait <= 0 { // under the lock, so that no request joins an idle stream
			s.cause = cmp.Or(s.cause, cause)
		}
		s.mu.Unlock()
	}
}
