package wire

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/storage"
)

const (
	// Window is the most requests that a link may have in flight: one that the follower writes, and
	// the next. More were no faster.
	Window = 2
	// ShipTimeout bounds the wait for a follower's response.
	ShipTimeout = 3 * time.Second
	// streamIdleTimeout is how long a primary keeps an unused stream.
	streamIdleTimeout = time.Minute
	// upgradeRetry is how long a follower that serves no stream gets unary calls.
	upgradeRetry = 10 * time.Second
)

// Shipped receives one answer per append of a request, or an error. After an error, the follower
// may still have appended the batches.
type Shipped func([]*intrav1.SegmentAnswer, error)

// Link pipelines requests to one follower in order: on a stream, or in numbered unary calls if the
// follower runs an earlier version. Its goroutines belong to Work.
type Link struct {
	Peers *rpc.Peers
	Work  *tasks.Group
	From  storage.BrokerID
	Boot  storage.Boot
	To    storage.BrokerID

	stream     *stream
	number     uint64
	unaryUntil atomic.Pointer[time.Time]
}

// Call sends one request outside the pipeline, and waits for the answers.
func (l *Link) Call(ctx context.Context, appends ...*intrav1.SegmentAppend) ([]*intrav1.SegmentAnswer, error) {
	return l.callNumbered(ctx, 0, appends)
}

func (l *Link) callNumbered(
	ctx context.Context, number uint64, appends []*intrav1.SegmentAppend,
) ([]*intrav1.SegmentAnswer, error) {
	client, err := l.Peers.Client(l.To)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, ShipTimeout)
	defer cancel()
	res, err := intrav1connect.NewReplicaServiceClient(client).Ship(ctx, &intrav1.ShipRequest{
		From: uint64(l.From), Boot: uint64(l.Boot), Number: number, Appends: appends,
	})
	if err == nil {
		err = checkAnswers(res, len(appends))
	}
	return res.GetAnswers(), err
}

func checkAnswers(res *intrav1.ShipResponse, appends int) error {
	if n := len(res.GetAnswers()); n != appends {
		return fmt.Errorf("%d answers to %d appends: %w", n, appends, storage.ErrCorrupt)
	}
	return nil
}

// Ship sends a request after the earlier ones, and calls done exactly once, on any goroutine. It
// blocks while it connects and writes. Calls must not overlap.
func (l *Link) Ship(ctx context.Context, appends []*intrav1.SegmentAppend, done Shipped) {
	err := l.connect(ctx)
	switch {
	case err == nil:
		l.stream.send(appends, done)
	case errors.Is(err, rpc.ErrNoUpgrade):
		l.shipUnary(appends, done)
	default:
		done(nil, err)
	}
}

func (l *Link) shipUnary(appends []*intrav1.SegmentAppend, done Shipped) {
	l.number++
	number := l.number
	if !l.Work.Start(func(ctx context.Context) {
		answers, err := l.callNumbered(ctx, number, appends)
		if err != nil {
			l.unaryUntil.Store(nil) // it may be starting, or restarting with a newer version
		}
		done(answers, err)
	}) {
		done(nil, storage.ErrClosed)
	}
}

// connect ensures that l.stream leads to the follower's current address.
func (l *Link) connect(ctx context.Context) error {
	address, ok := l.Peers.Address(l.To)
	if !ok {
		return fmt.Errorf("no address of broker %s is known: %w", l.To, storage.ErrUnavailable)
	}
	if s := l.stream; s != nil {
		if s.address == address && !s.isClosed() {
			return nil
		}
		s.close()
		l.stream = nil
	}
	if until := l.unaryUntil.Load(); until != nil && time.Now().Before(*until) {
		return rpc.ErrNoUpgrade
	}
	ctx, cancel := context.WithTimeout(ctx, ShipTimeout)
	defer cancel()
	conn, err := l.Peers.Upgrade(ctx, l.To, address, StreamProtocol)
	if errors.Is(err, rpc.ErrNoUpgrade) {
		l.unaryUntil.Store(new(time.Now().Add(upgradeRetry)))
	}
	if err != nil {
		return err
	}
	s := &stream{address: address, conn: conn, w: bufio.NewWriterSize(conn, frameBufferBytes), used: time.Now()}
	if !l.Work.Start(s.run) {
		return errors.Join(storage.ErrClosed, conn.Close())
	}
	l.stream = s
	return nil
}

// stream is the primary's end of one connection. Any error closes it and fails all its requests.
type stream struct {
	address string
	conn    net.Conn
	w       *bufio.Writer

	mu      sync.Mutex
	pending []request // oldest first
	used    time.Time
	closed  bool
}

type request struct {
	appends int
	sent    time.Time
	done    Shipped
}

var errStreamClosed = fmt.Errorf("the replication stream was closed: %w", storage.ErrUnavailable)

func (s *stream) send(appends []*intrav1.SegmentAppend, done Shipped) {
	s.mu.Lock()
	if s.closed {
		s.mu.Unlock()
		done(nil, errStreamClosed)
		return
	}
	s.used = time.Now()
	s.pending = append(s.pending, request{len(appends), s.used, done})
	s.mu.Unlock()
	if writeAppends(s.w, appends) != nil {
		s.close()
	}
}

func (s *stream) isClosed() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.closed
}

// close interrupts the reader, which fails the pending requests, and a blocked writer.
func (s *stream) close() {
	s.mu.Lock()
	s.closed = true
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

// run delivers responses until the stream ends.
func (s *stream) run(ctx context.Context) {
	ctx, cancel := context.WithCancel(ctx)
	var watcher sync.WaitGroup
	watcher.Go(func() { s.closeWhenStalled(ctx) })
	err := s.readResponses()
	cancel()
	watcher.Wait()
	for r, ok := s.takeOldest(); ok; r, ok = s.takeOldest() {
		r.done(nil, fmt.Errorf("%w: %w", errStreamClosed, err))
	}
}

func (s *stream) readResponses() (err error) {
	in := bufio.NewReader(s.conn)
	for frame := []byte(nil); ; {
		var res intrav1.ShipResponse
		if frame, err = readFrame(in, frame); err != nil {
			return err
		}
		if err := proto.Unmarshal(frame, &res); err != nil {
			return err
		}
		r, ok := s.takeOldest()
		if !ok {
			return fmt.Errorf("response without a request: %w", storage.ErrCorrupt)
		}
		err := checkAnswers(&res, r.appends)
		if r.done(res.GetAnswers(), err); err != nil {
			return err
		}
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
	defer s.close()
	for wait := ShipTimeout; wait > 0; {
		if pause.For(ctx, wait) != nil {
			return
		}
		s.mu.Lock()
		if len(s.pending) > 0 {
			wait = ShipTimeout - time.Since(s.pending[0].sent)
		} else {
			wait = min(ShipTimeout, streamIdleTimeout-time.Since(s.used))
		}
		s.closed = s.closed || wait <= 0
		s.mu.Unlock()
	}
}
