package replica

import (
	"context"
	"sort"
	"sync"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/replica/wire"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

const (
	shipBytes = 4 << 20 // per request, unless a single batch is larger
	// Backoff for a follower that is unreachable or busy.
	firstPause   = 20 * time.Millisecond
	longestPause = time.Second
)

// feed is one follower of one segment. Its machine is guarded by the primary's mu.
type feed struct {
	p  *primary
	to *shipper
	*replication.Follower

	queued     bool // guarded by the shipper's mu
	catchingUp bool // guarded by the primary's mu
}

// shipper replicates all segments served here to one other broker. It combines pending batches into
// requests and pipelines them in order.
type shipper struct {
	s    *Service
	link *wire.Link
	wake chan struct{}

	mu         sync.Mutex
	queue      []*feed // feeds with pending batches
	paused     []*feed
	inFlight   int           // requests
	pause      time.Duration // last backoff delay; 0 after a success
	backingOff bool
}

func (s *Service) shipperTo(b storage.BrokerID) *shipper {
	s.mu.Lock()
	defer s.mu.Unlock()
	sh := s.shippers[b]
	if sh == nil {
		sh = &shipper{s: s, wake: make(chan struct{}, 1), link: &wire.Link{
			Peers: s.deps.Peers, Work: s.work, Logger: s.deps.Logger, From: s.cfg.Self, Boot: s.cfg.Boot, To: b,
		}}
		s.shippers[b] = sh
		s.work.Start(sh.sendLoop)
	}
	return sh
}

// enqueueIfPending queues the feed if it has batches to send. The caller must hold the primary's
// mu.
func (f *feed) enqueueIfPending() {
	if f.p.fenced || f.catchingUp {
		return
	}
	if _, _, ok := f.Send(); !ok {
		return
	}
	sh := f.to
	sh.mu.Lock()
	defer sh.mu.Unlock()
	if f.queued {
		return
	}
	f.queued = true
	sh.queue = append(sh.queue, f)
	sh.wakeIfReady()
}

// wakeIfReady wakes sendLoop if it has work. The caller must hold mu.
func (sh *shipper) wakeIfReady() {
	if sh.canSend() {
		tasks.Notify(sh.wake)
	}
}

func (sh *shipper) canSend() bool { return len(sh.queue) > 0 && sh.inFlight < wire.Window }

// part is one segment's share of a request.
type part struct {
	f    *feed
	call replication.Call
	req  *intrav1.SegmentAppend
}

// sendLoop sends requests until ctx is done.
func (sh *shipper) sendLoop(ctx context.Context) {
	for {
		select {
		case <-sh.wake:
			sh.sendQueued()
		case <-ctx.Done():
			return
		}
	}
}

// sendQueued sends requests until the queue is empty or the window is full.
func (sh *shipper) sendQueued() {
	for sh.enterWindow() {
		parts := sh.collectRequest()
		if len(parts) == 0 {
			sh.leaveWindow()
			continue
		}
		appends := make([]*intrav1.SegmentAppend, len(parts))
		for i := range parts {
			appends[i] = parts[i].req
		}
		sh.link.Ship(appends, func(answers []*intrav1.SegmentAnswer, err error) {
			sh.handleAnswers(parts, answers, err)
			sh.leaveWindow()
		})
	}
}

// enterWindow counts the next request, if there is one and the window has room.
func (sh *shipper) enterWindow() bool {
	sh.mu.Lock()
	defer sh.mu.Unlock()
	ok := sh.canSend()
	if ok {
		sh.inFlight++
	}
	return ok
}

func (sh *shipper) leaveWindow() {
	sh.mu.Lock()
	defer sh.mu.Unlock()
	sh.inFlight--
	sh.wakeIfReady()
}

// collectRequest takes up to shipBytes from the queued feeds.
func (sh *shipper) collectRequest() (parts []part) {
	for size := 0; size < shipBytes; {
		sh.mu.Lock()
		if len(sh.queue) == 0 {
			sh.mu.Unlock()
			break
		}
		f := sh.queue[0]
		sh.queue[0] = nil
		if sh.queue = sh.queue[1:]; len(sh.queue) == 0 {
			sh.queue = nil
		}
		f.queued = false
		sh.mu.Unlock()
		if p, n, ok := f.takeBatches(shipBytes - size); ok {
			parts, size = append(parts, p), size+n
		}
	}
	return parts
}

// takeBatches returns the feed's next batches from memory. If they are no longer buffered, it
// starts a catch-up from the log.
func (f *feed) takeBatches(room int) (_ part, size int, ok bool) {
	p := f.p
	p.mu.Lock()
	defer p.mu.Unlock()
	from, _, ok := f.Send()
	if !ok || p.fenced || f.catchingUp {
		return part{}, 0, false
	}
	i := sort.Search(len(p.recent), func(i int) bool { return p.recent[i].base >= from })
	if i == len(p.recent) || p.recent[i].base != from {
		f.catchingUp = p.s.work.Start(f.catchUp)
		return part{}, 0, false
	}
	req := &intrav1.SegmentAppend{Segment: rpc.SegmentKey(p.id), First: uint64(from)}
	end := storage.EndBefore(from)
	for ; i < len(p.recent) && (size == 0 || size+len(p.recent[i].data) <= room); i++ {
		req.Batches = append(req.Batches, p.recent[i].data)
		size += len(p.recent[i].data)
		end = p.recent[i].end
	}
	out := part{f, f.Sent(from, end), req}
	f.enqueueIfPending() // what did not fit
	return out, size, true
}

// handleAnswers passes each result of a request to its feed.
func (sh *shipper) handleAnswers(parts []part, answers []*intrav1.SegmentAnswer, err error) {
	var paused []*feed
	for i := range parts {
		var a *intrav1.SegmentAnswer
		if err == nil {
			a = answers[i]
		}
		if parts[i].f.handleResponse(parts[i].call, a) == replication.VerdictPause {
			paused = append(paused, parts[i].f)
		}
	}
	sh.resumeAfterBackoff(paused)
}

// handleResponse applies a follower's response to the state machines. a is nil if the call failed.
func (f *feed) handleResponse(c replication.Call, a *intrav1.SegmentAnswer) replication.Verdict {
	p := f.p
	p.mu.Lock()
	var verdict replication.Verdict
	if answer, ok := wire.Answer(a); ok {
		verdict = f.Answer(c, answer)
	} else {
		verdict = f.Lost(c)
	}
	var ready []waiter
	switch verdict {
	case replication.VerdictCount:
		f.to.resetBackoff()
		ready = p.confirmEnd(f.to.link.To, storage.End(a.GetEnd()))
	case replication.VerdictGone:
		p.machine.Gone(f.to.link.To, f.Gone())
	}
	p.trimRecent()
	f.enqueueIfPending()
	p.unlockAndNotify(ready)
	if verdict == replication.VerdictGone {
		p.maybeRequestSeal()
	}
	return verdict
}

// resetBackoff is called after a successful response.
func (sh *shipper) resetBackoff() {
	sh.mu.Lock()
	defer sh.mu.Unlock()
	sh.pause = 0
}

// resumeAfterBackoff resumes paused feeds after the next backoff delay.
func (sh *shipper) resumeAfterBackoff(feeds []*feed) {
	if len(feeds) == 0 {
		return
	}
	sh.mu.Lock()
	defer sh.mu.Unlock()
	sh.paused = append(sh.paused, feeds...)
	if sh.backingOff {
		return
	}
	backoff := pause.Backoff{First: firstPause, Most: longestPause}
	sh.pause = backoff.After(sh.pause)
	delay := sh.pause
	sh.backingOff = sh.s.work.Start(func(ctx context.Context) {
		t := time.NewTimer(delay)
		defer t.Stop()
		select {
		case <-t.C:
		case <-ctx.Done():
			return
		}
		sh.mu.Lock()
		feeds := sh.paused
		sh.paused, sh.backingOff = nil, false
		sh.mu.Unlock()
		for _, f := range feeds {
			f.p.mu.Lock()
			f.Resume()
			f.enqueueIfPending()
			f.p.mu.Unlock()
		}
	})
}

// catchUp replicates from the log until the follower reaches the buffered batches, pauses or fails.
// It sends one request at a time outside the live path, so a lagging follower does not delay the
// others.
func (f *feed) catchUp(ctx context.Context) {
	p := f.p
	for ctx.Err() == nil {
		p.mu.Lock()
		from, to, ok := f.Send()
		live := ok && len(p.recent) > 0 && p.recent[0].base <= from
		if !ok || live || p.fenced {
			f.catchingUp = false
			f.enqueueIfPending()
			p.mu.Unlock()
			return
		}
		p.mu.Unlock()
		batches, err := p.s.readServed(p.id, from, to, shipBytes, nil)
		if err != nil || len(batches) == 0 {
			f.awaitLog(ctx, err)
			continue
		}
		req := &intrav1.SegmentAppend{Segment: rpc.SegmentKey(p.id), First: uint64(batches[0].Header.Base)}
		for _, b := range batches {
			req.Batches = append(req.Batches, b.Data)
		}
		p.mu.Lock()
		call := f.Sent(from, batches[len(batches)-1].Header.End())
		p.mu.Unlock()
		answers, err := f.to.link.Call(ctx, req)
		f.to.handleAnswers([]part{{f, call, req}}, answers, err)
	}
}

// awaitLog waits briefly for queued data to reach the file, or longer after a read error.
func (f *feed) awaitLog(ctx context.Context, err error) {
	if err != nil {
		f.p.s.deps.Logger.WarnContext(ctx, "failed to read the log for a lagging follower",
			"segment", f.p.id.String(), "follower", f.to.link.To.String(), "error", err)
		_ = pause.For(ctx, longestPause)
		return
	}
	wake := make(chan struct{}, 1)
	defer f.p.s.deps.Store.Watch(f.p.id, wake)()
	t := time.NewTimer(firstPause)
	defer t.Stop()
	select {
	case <-wake:
	case <-t.C:
	case <-ctx.Done():
	}
}
