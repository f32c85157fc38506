package wire

import (
	"bufio"
	"context"
	"net"
	"runtime"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/storage"
)

// Primaries has the segments whose ends are pushed. See replica.Service for the contracts.
type Primaries interface {
	Committed(storage.SegmentID) (storage.End, error)
	Watch(storage.SegmentID, tasks.Waker) (cancel func())
}

// pusher is the primary's end of one stream of EndsProtocol.
type pusher struct {
	primaries Primaries
	watched   map[uint32]*watchedEnd // owned by the goroutine that writes
	wake      chan struct{}

	mu  sync.Mutex // is never held during a call of primaries, which holds its own locks in Wake
	due []*watchedEnd
}

// watchedEnd is one segment of a pusher.
type watchedEnd struct {
	pusher *pusher
	id     storage.SegmentID
	number uint32
	isDue  bool // guarded by pusher.mu

	// The goroutine that writes owns the rest.
	cancel func()
	last   EndPush // is zero if the next result must be pushed even without a change
	// isServed means that the watch began after the segment was opened, and so lasts.
	isServed bool
}

// Wake implements tasks.Waker.
func (w *watchedEnd) Wake() {
	p := w.pusher
	p.mu.Lock()
	defer p.mu.Unlock()
	if !w.isDue {
		w.isDue, p.due = true, append(p.due, w)
		tasks.Notify(p.wake)
	}
}

// PushEnds serves one stream until the connection fails or falls silent, or ctx is done.
func PushEnds(ctx context.Context, conn net.Conn, primaries Primaries) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	context.AfterFunc(ctx, func() { abort(conn) }) // ends a read or a write that waits
	p := &pusher{primaries: primaries, watched: map[uint32]*watchedEnd{}, wake: make(chan struct{}, 1)}
	defer func() {
		for _, w := range p.watched {
			w.cancel()
		}
	}()
	requests := make(chan []EndRequest)
	go func() {
		defer cancel()
		receiveRequests(ctx, conn, requests)
	}()
	var pushes, responses []byte
	for {
		responses = responses[:0]
		select {
		case arrived := <-requests:
			for _, r := range arrived {
				responses = p.handleRequest(r, responses)
			}
		case <-p.wake:
			runtime.Gosched() // the other segments of a commit group follow at once
		case <-ctx.Done():
			return
		}
		// A marker must follow the ends that were requested before it, which are read only here.
		if pushes = append(p.appendDueEnds(pushes[:0]), responses...); len(pushes) == 0 {
			continue
		}
		if _, err := conn.Write(pushes); err != nil {
			return
		}
	}
}

// receiveRequests also renews the deadline of both directions, as long as heartbeats arrive.
func receiveRequests(ctx context.Context, conn net.Conn, requests chan<- []EndRequest) {
	in := bufio.NewReader(conn)
	for renewed := (time.Time{}); ; {
		if time.Since(renewed) > EndsHeartbeat {
			renewed = time.Now()
			_ = conn.SetDeadline(renewed.Add(4 * EndsHeartbeat)) // the read reports a closed connection
		}
		arrived, err := ReadEndRequests(in)
		if err != nil {
			return
		}
		select {
		case requests <- arrived:
		case <-ctx.Done():
			return
		}
	}
}

// handleRequest makes ends due, and appends any other response to responses.
func (p *pusher) handleRequest(r EndRequest, responses []byte) []byte {
	w := p.watched[r.Number]
	switch r.Kind {
	case RequestWatch:
		if w == nil {
			w = &watchedEnd{pusher: p, id: r.Segment, number: r.Number, cancel: func() {}}
			p.watched[r.Number] = w
		}
		w.last = EndPush{}
		w.Wake()
	case RequestUnwatch:
		if w != nil {
			w.cancel()
			delete(p.watched, r.Number)
		}
	case RequestMarker:
		return EndPush{Kind: PushMarker, Number: r.Number}.AppendTo(responses)
	case RequestHeartbeat:
		for _, w := range p.watched { // in case a change has woken no watcher
			w.Wake()
		}
		return EndPush{Kind: PushHeartbeat}.AppendTo(responses)
	}
	return responses
}

// appendDueEnds reads the ends that are due, and appends those that have changed.
func (p *pusher) appendDueEnds(pushes []byte) []byte {
	for _, w := range p.takeDue() {
		if p.watched[w.number] != w {
			continue
		}
		if push := w.readEnd(); push != w.last {
			w.last, pushes = push, push.AppendTo(pushes)
		}
	}
	return pushes
}

// takeDue precedes the reads of the ends, so a later commit makes its segment due again.
func (p *pusher) takeDue() (due []*watchedEnd) {
	p.mu.Lock()
	defer p.mu.Unlock()
	due, p.due = p.due, nil
	for _, w := range due {
		w.isDue = false
	}
	return due
}

// readEnd returns the current end, and makes sure that its next change wakes w.
func (w *watchedEnd) readEnd() EndPush {
	primaries := w.pusher.primaries
	end, err := primaries.Committed(w.id)
	if err != nil || !w.isServed {
		// A watch from before the opening of a segment ends with that opening. The end is read
		// again, because it may have changed while there was no watch.
		w.isServed = err == nil
		w.cancel()
		w.cancel = primaries.Watch(w.id, w)
		end, err = primaries.Committed(w.id)
	}
	return NewEndPush(w.number, end, err)
}
