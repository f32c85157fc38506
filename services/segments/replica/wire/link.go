package wire

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

const (
	// Window is the most requests that a link may have in flight.
	Window = 8
	// ShipTimeout bounds the wait for a follower's response to a live request or a probe.
	ShipTimeout = 3 * time.Second
	// streamIdleTimeout is how long a primary keeps an unused stream.
	streamIdleTimeout = time.Minute
	// upgradeRetry is the delay before the next stream. It grows to maxUpgradeRetry while streams
	// open but get no response, because each of those stalls replication for ShipTimeout.
	upgradeRetry, maxUpgradeRetry = 2 * time.Second, time.Minute
)

// Shipped receives one answer per append of a request, or nil and an error. After an error, the
// follower may still have appended the batches. It must not keep the answers.
type Shipped func([]*intrav1.SegmentAnswer, error)

// Link pipelines requests to one follower: on a stream, or in numbered unary calls while there is
// none, so that proxies and failed dials do not stop replication. A request that overtakes another
// at the switch is refused as a gap and resent. Its goroutines belong to Work.
type Link struct {
	Peers  *rpc.Peers
	Work   *tasks.Group
	Logger *slog.Logger
	From   storage.BrokerID
	Boot   storage.Boot
	To     storage.BrokerID

	number uint64 // of the last unary call
	stream atomic.Pointer[stream]
	active atomic.Bool // runStream is running

	// Owned by runStream.
	logged bool          // the fallback was logged, and no stream has had a response since
	retry  time.Duration // the last delay after a stream without a response
}

// Call sends one request outside the pipeline, and waits for the answers.
func (l *Link) Call(
	ctx context.Context, timeout time.Duration, appends ...*intrav1.SegmentAppend,
) ([]*intrav1.SegmentAnswer, error) {
	return l.callNumbered(ctx, timeout, 0, appends)
}

func (l *Link) callNumbered(
	ctx context.Context, timeout time.Duration, number uint64, appends []*intrav1.SegmentAppend,
) ([]*intrav1.SegmentAnswer, error) {
	client, err := l.Peers.Client(l.To)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	res, err := intrav1connect.NewReplicaServiceClient(client).Ship(ctx, &intrav1.ShipRequest{
		From: uint64(l.From), Boot: uint64(l.Boot), Number: number, Appends: appends,
	})
	if err != nil {
		return nil, err
	}
	l.countSent(appends)
	return checkResponses(res, len(appends))
}

func (l *Link) countSent(appends []*intrav1.SegmentAppend) {
	n := 0
	for _, a := range appends {
		n += sumBytes(a.GetBatches())
	}
	l.Peers.Count("replicate", l.To, n, 0)
}

func checkResponses(res *intrav1.ShipResponse, appends int) ([]*intrav1.SegmentAnswer, error) {
	if n := len(res.GetAnswers()); n != appends {
		return nil, fmt.Errorf("%d answers to %d appends: %w", n, appends, storage.ErrCorrupt)
	}
	return res.GetAnswers(), nil
}

// Ship sends a request after the earlier ones, and calls done exactly once, on any goroutine. It
// blocks while it writes. Calls must not overlap.
func (l *Link) Ship(appends []*intrav1.SegmentAppend, done Shipped) {
	if s := l.currentStream(); s != nil {
		l.countSent(appends)
		s.send(appends, done)
		return
	}
	l.number++
	number := l.number
	if !l.Work.Start(func(ctx context.Context) { done(l.callNumbered(ctx, ShipTimeout, number, appends)) }) {
		done(nil, storage.ErrClosed)
	}
}

// currentStream returns the stream to the follower's current address. If there is none, it starts
// to open one and returns nil.
func (l *Link) currentStream() *stream {
	address, known := l.Peers.Address(l.To)
	s := l.stream.Load()
	if s != nil && s.address == address && !s.isClosed() {
		return s
	}
	if s != nil {
		s.close(errNotNeeded)
	}
	if known && !l.active.Swap(true) {
		l.Work.Start(func(ctx context.Context) {
			defer l.active.Store(false)
			l.runStream(ctx, address)
		})
	}
	return nil
}

// runStream opens a stream, serves it until it ends, and then delays the next one.
func (l *Link) runStream(ctx context.Context, address string) {
	opening, cancel := context.WithTimeout(ctx, ShipTimeout)
	conn, err := l.Peers.Upgrade(opening, l.To, address, StreamProtocol)
	cancel()
	delay := upgradeRetry
	if err == nil {
		s := &stream{address: address, conn: conn, w: frameWriter{out: conn}, used: time.Now()}
		l.stream.Store(s)
		if err = s.run(ctx); errors.Is(err, errNotNeeded) {
			err = nil
		}
		l.stream.Store(nil)
		if s.responded {
			l.logged, l.retry = false, 0
		} else if err != nil {
			backoff := pause.Backoff{First: upgradeRetry, Max: maxUpgradeRetry}
			l.retry = backoff.After(l.retry)
			delay = l.retry
		}
	}
	if err != nil && !l.logged && ctx.Err() == nil {
		l.logged = true
		l.Logger.InfoContext(ctx, "no replication stream to a follower; using slower unary calls until one opens",
			"follower", l.To.String(), "error", err)
	}
	_ = pause.For(ctx, delay) // only shutdown ends it early
}
