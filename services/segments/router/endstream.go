package router

// This file learns committed ends through one stream from each primary.

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/locks"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
)

// endStream holds the tails of one primary. tails.mu guards it.
type endStream struct {
	primary storage.BrokerID
	tails   map[uint32]*tail
	refused map[*tail]struct{} // they are requested again when they are due
	// markers are closed when they return, or when the connection fails.
	markers map[uint32]chan struct{}
	// lastNumber is shared by tails and markers. Only the numbers in use must differ.
	lastNumber uint32
	unsent     []byte
	wake       chan struct{} // for the goroutine that writes
}

func (e *endStream) takeNumber() uint32 {
	for {
		if e.lastNumber++; e.tails[e.lastNumber] == nil {
			return e.lastNumber
		}
	}
}

func (e *endStream) send(r wire.EndRequest) {
	e.unsent = r.AppendTo(e.unsent)
	tasks.Notify(e.wake)
}

func (e *endStream) requestEnd(t *tail) {
	e.send(wire.EndRequest{Kind: wire.RequestWatch, Number: t.number, Segment: t.id})
}

// addToStream adds a new tail to the stream of its primary. The caller must hold mu.
func (s *tails) addToStream(primary storage.BrokerID, t *tail) {
	e := s.streams[primary]
	if e == nil {
		e = &endStream{
			primary: primary, tails: map[uint32]*tail{}, refused: map[*tail]struct{}{},
			markers: map[uint32]chan struct{}{}, wake: make(chan struct{}, 1),
		}
		s.streams[primary] = e
		s.start(func(ctx context.Context) { s.streamLoop(ctx, e) }) // fails only at shutdown
	}
	t.stream, t.number = e, e.takeNumber()
	e.tails[t.number] = t
	e.requestEnd(t)
}

// dropIfUnused ends a tail that nobody has used since the last call. The caller must hold mu.
func (s *tails) dropIfUnused(t *tail) (dropped bool) {
	// A consumer does not watch while it processes a page, but usually returns.
	if dropped = len(t.waiting) == 0 && !t.isUsed; dropped {
		t.known = false
		delete(s.bySegment, t.id)
		delete(t.stream.tails, t.number)
		delete(t.stream.refused, t)
		t.stream.send(wire.EndRequest{Kind: wire.RequestUnwatch, Number: t.number})
	}
	t.isUsed = false
	return dropped
}

// refusalWarningInterval is how long a primary may refuse streams before each warning. It exceeds
// the time for which a broker usually refuses them while it starts.
const refusalWarningInterval = time.Minute

// streamLoop reconnects for as long as the stream has tails.
func (s *tails) streamLoop(ctx context.Context, e *endStream) {
	backoff := pause.Backoff{First: firstTailPause, Max: tailPause}
	warnAt := time.Now().Add(refusalWarningInterval)
	for {
		began, err := time.Now(), storage.ErrUnavailable // after a panic
		s.supervisor.Guard(ctx, "tail-stream", func() { err = s.runConnection(ctx, e) })
		if ctx.Err() != nil || errors.Is(err, errStreamUnused) { // neither says anything about the primary
			return
		}
		isRefused := errors.Is(err, rpc.ErrNoUpgrade)
		if now := time.Now(); !isRefused {
			warnAt = now.Add(refusalWarningInterval)
		} else if now.After(warnAt) {
			warnAt = now.Add(refusalWarningInterval)
			s.log.WarnContext(ctx, "a broker keeps refusing HTTP upgrades, which delays consumers by up to a second: "+
				"allow upgrades in any proxy between the brokers", "primary", e.primary, "error", err)
		}
		err = fmt.Errorf("broker %s is unreachable: %w: %s", e.primary, storage.ErrUnavailable, err.Error())
		failed := s.failStream(e, err)
		if len(failed) == 0 {
			return
		}
		// A primary behind a proxy that refuses upgrades can be healthy, and a seal would not help.
		// If it does not serve a segment, the reads of the consumers report that.
		if !isRefused {
			s.supervisor.Guard(ctx, "tail-stream", func() {
				for _, id := range failed {
					s.reportFailure(id, err)
				}
			})
		}
		if time.Since(began) > tailPause {
			backoff.Reset()
		}
		_ = pause.For(ctx, backoff.Next()) // the next connection reports a shutdown
	}
}

// failStream makes all ends of a stream unknown, so that no reader takes them for current (INV-C1).
// It returns the segments that are still in use. Without any, the stream has ended.
func (s *tails) failStream(e *endStream, err error) (failed []storage.SegmentID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	for _, t := range e.tails {
		if !s.dropIfUnused(t) {
			t.acceptResult(wire.End{Err: err}, now)
			failed = append(failed, t.id)
		}
	}
	for _, returned := range e.markers {
		close(returned)
	}
	clear(e.markers)
	if len(failed) == 0 {
		delete(s.streams, e.primary)
	}
	return failed
}

// errStreamUnused ends a connection whose stream has no tails.
var errStreamUnused = errors.New("the stream is unused")

// runConnection returns when its connection has failed, and all its pushes are published.
func (s *tails) runConnection(ctx context.Context, e *endStream) error {
	conn, err := s.connect(ctx, e.primary)
	if err != nil {
		return err
	}
	var reading sync.WaitGroup
	defer reading.Wait()
	defer func() { _ = conn.Close() }()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })() // ends a write that waits
	renewDeadline(conn)
	s.requestAllEnds(e)
	readFailure := make(chan error, 1)
	reading.Go(func() {
		err := storage.ErrUnavailable // after a panic
		s.supervisor.Guard(ctx, "tail-stream", func() { err = s.receivePushes(conn, e) })
		readFailure <- err
	})
	heartbeat, retry := time.NewTicker(wire.EndsHeartbeat), time.NewTimer(wire.EndsHeartbeat)
	defer heartbeat.Stop()
	defer retry.Stop()
	for {
		select {
		case <-e.wake:
		case <-retry.C:
		case <-heartbeat.C:
			if !s.sendHeartbeat(e) {
				return errStreamUnused
			}
		case err := <-readFailure:
			return err
		}
		requests, nextRetry := s.takeRequests(e)
		if nextRetry > 0 {
			retry.Reset(nextRetry)
		}
		if len(requests) == 0 {
			continue
		}
		if _, err := conn.Write(requests); err != nil {
			return err
		}
	}
}

// renewDeadline makes a connection fail unless the next heartbeat returns in time.
func renewDeadline(conn net.Conn) {
	_ = conn.SetDeadline(time.Now().Add(wire.EndsHeartbeat + wire.ReadTimeout)) // the read reports a failure
}

// requestAllEnds replaces the requests that were meant for an earlier connection.
func (s *tails) requestAllEnds(e *endStream) {
	s.mu.Lock()
	defer s.mu.Unlock()
	e.unsent = nil
	clear(e.refused)
	for _, t := range e.tails {
		e.requestEnd(t)
	}
}

// sendHeartbeat also drops the unused tails. If none is left, it ends the stream and returns false.
func (s *tails) sendHeartbeat(e *endStream) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, t := range e.tails {
		s.dropIfUnused(t)
	}
	if len(e.tails) == 0 {
		delete(s.streams, e.primary) // the next tail starts a new stream
		return false
	}
	e.send(wire.EndRequest{Kind: wire.RequestHeartbeat})
	return true
}

// takeRequests returns the requests to write, and the time until a refused tail is due, or 0.
func (s *tails) takeRequests(e *endStream) (requests []byte, nextRetry time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for t := range e.refused {
		if wait := time.Until(t.due); wait <= 0 {
			delete(e.refused, t)
			e.requestEnd(t)
		} else if nextRetry == 0 || wait < nextRetry {
			nextRetry = wait
		}
	}
	requests, e.unsent = e.unsent, nil
	return requests, nextRetry
}

func (s *tails) receivePushes(conn net.Conn, e *endStream) error {
	in := bufio.NewReader(conn)
	var pushes []wire.EndPush
	for {
		var err error
		if pushes, err = wire.ReadEndPushes(in, pushes[:0]); err != nil {
			return err
		}
		refusals, hasHeartbeat := s.publishPushes(e, pushes)
		if hasHeartbeat {
			renewDeadline(conn)
		}
		for id, err := range refusals {
			s.reportFailure(id, err)
		}
	}
}

// publishPushes holds mu throughout, so that a consumer that one end wakes finds the others too.
func (s *tails) publishPushes(
	e *endStream, pushes []wire.EndPush,
) (refusals map[storage.SegmentID]error, hasHeartbeat bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	for _, push := range pushes {
		switch t := e.tails[push.Number]; {
		case push.Kind == wire.PushEnd && t != nil:
			delete(e.refused, t)
			t.acceptResult(push.End(), now)
		case push.Kind == wire.PushRefusal && t != nil && !s.dropIfUnused(t):
			t.acceptResult(push.End(), now)
			e.refused[t] = struct{}{}
			tasks.Notify(e.wake)
			if refusals == nil {
				refusals = map[storage.SegmentID]error{}
			}
			refusals[t.id] = push.End().Err
		case push.Kind == wire.PushMarker && e.markers[push.Number] != nil:
			close(e.markers[push.Number])
			delete(e.markers, push.Number)
		case push.Kind == wire.PushHeartbeat:
			hasHeartbeat = true
		}
	}
	return refusals, hasHeartbeat
}

// findStreamedEnd returns the last pushed end of a segment, if a stream currently has it.
func (s *tails) findStreamedEnd(id storage.SegmentID) (_ storage.End, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if t := s.findStreamed(id); t != nil {
		return t.end, true
	}
	return 0, false
}

// findStreamed returns the tail of a segment whose end a stream has, or nil. The caller must hold
// mu.
func (s *tails) findStreamed(id storage.SegmentID) *tail {
	if t := s.bySegment[id]; t != nil && t.known {
		return t
	}
	return nil
}

// confirmEnds returns ends that the primary of the segments has read after the call began. They
// thus cover every write that it had acknowledged by then. It returns nil unless one stream has
// them all.
func (s *tails) confirmEnds(ctx context.Context, segments []*metadata.Segment) []storage.End {
	lock := locks.Acquire(&s.mu)
	defer lock.Release()
	asked := make([]*tail, len(segments))
	for i, seg := range segments {
		if asked[i] = s.findStreamed(seg.ID); asked[i] == nil || asked[i].stream != asked[0].stream {
			return nil
		}
	}
	e, returned := asked[0].stream, make(chan struct{})
	for _, t := range asked {
		t.isUsed = true
		e.requestEnd(t)
	}
	number := e.takeNumber()
	e.markers[number] = returned
	e.send(wire.EndRequest{Kind: wire.RequestMarker, Number: number})
	lock.Release()

	select {
	case <-returned:
	case <-ctx.Done():
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	ends := make([]storage.End, len(asked))
	for i, t := range asked {
		// A failed connection has made the end unknown. If it is known again, it comes from a
		// later connection, which is as good as the marker.
		if !t.known {
			return nil
		}
		ends[i] = t.end
	}
	return ends
}

// connectToPrimary opens a stream of ends. A broker refuses it while it is starting.
func (r *Router) connectToPrimary(ctx context.Context, primary storage.BrokerID) (net.Conn, error) {
	address, isKnown := r.deps.Peers.Address(primary)
	if !isKnown {
		return nil, errors.New("its address is unknown")
	}
	ctx, cancel := context.WithTimeout(ctx, wire.ReadTimeout)
	defer cancel()
	return r.deps.Peers.Upgrade(ctx, primary, address, wire.EndsProtocol)
}
