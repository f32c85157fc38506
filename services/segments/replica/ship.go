package replica

import (
	"context"
	"slices"
	"sort"
	"sync"
	"sync/atomic"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
	"github.com/malachilog/malachi/storage/replication/catchup"
)

var shipBytes = sizes.Get("replica.ship-bytes", 4<<20) // per live request, unless a single batch is larger

// largeRequestBytes is the mean size from which more than two live requests can be in flight.
var largeRequestBytes = shipBytes / 64

// feed is one follower of one segment. Its machine is guarded by the primary's mu.
type feed struct {
	p  *primary
	to *shipper

	queued     bool  // for a live request; guarded by the shipper's mu
	nextQueued *feed // in that queue
	lagging    bool  // off the live path: see catchup.go; guarded by the primary's mu

	replication.Follower
}

// shipper replicates all segments served here to one other broker. It combines pending batches into
// live requests and pipelines them in order. Segments that cannot keep up go to its backlog.
type shipper struct {
	s           *Service
	link        *wire.Link
	wake        chan struct{}
	wakeCatchUp chan struct{}
	offline     atomic.Bool // a copy of backlog.Offline
	requests    sync.Pool   // of *request
	// openFailedAt is when a failed open was last logged. Only the single running probe uses it.
	openFailedAt time.Time

	mu             sync.Mutex // taken after a primary's mu
	oldest, newest *feed      // of the queue of feeds with pending batches
	inFlight       int        // live requests
	inFlightBytes  int        // of their batches
	backlog        catchup.Backlog[*feed]
	behind         map[*feed]time.Time // the lagging feeds, and since when
}

func (s *Service) shipperTo(b storage.BrokerID) *shipper {
	s.mu.Lock()
	defer s.mu.Unlock()
	sh := s.shippers[b]
	if sh == nil {
		sh = &shipper{s: s, wake: make(chan struct{}, 1), link: &wire.Link{
			Peers: s.deps.Peers, Work: s.work, Logger: s.deps.Logger, From: s.cfg.Self, Boot: s.cfg.Boot, To: b,
		}}
		sh.wakeCatchUp, sh.behind = make(chan struct{}, 1), map[*feed]time.Time{}
		sh.requests.New = func() any { return new(request) }
		s.shippers[b] = sh
		s.work.Start(sh.sendLoop)
		s.work.Start(sh.catchUpLoop)
	}
	return sh
}

// enqueueIfPending queues the feed if it has batches to send. Without wake, they may wait for
// flush. The caller must hold the primary's mu.
func (f *feed) enqueueIfPending(wake bool) {
	if f.p.fenced || f.lagging {
		return
	}
	if _, _, ok := f.Send(); !ok {
		return
	}
	sh := f.to
	sh.mu.Lock()
	defer sh.mu.Unlock()
	if !f.queued {
		if sh.newest == nil {
			sh.oldest = f
		} else {
			sh.newest.nextQueued = f
		}
		sh.newest, f.queued = f, true
	}
	if wake {
		sh.wakeIfReady()
	}
}

// flush starts to send the queued feeds.
func (sh *shipper) flush() {
	sh.mu.Lock()
	defer sh.mu.Unlock()
	sh.wakeIfReady()
}

// wakeIfReady wakes sendLoop if it has work. The caller must hold mu.
func (sh *shipper) wakeIfReady() {
	if sh.canSend() {
		tasks.Notify(sh.wake)
	}
}

func (sh *shipper) canSend() bool {
	return sh.oldest != nil && hasRoomInWindow(sh.inFlight, sh.inFlightBytes)
}

// hasRoomInWindow reports whether another live request may follow those in flight. Two small ones
// suffice: one that the follower writes, and the next. More would only cost CPU time. Large ones
// must fill the follower's pipeline, in which they are placed and then committed.
func hasRoomInWindow(requests, bytes int) bool {
	const smallWindow = 2
	areLarge := bytes >= requests*largeRequestBytes
	return requests < smallWindow || (areLarge && requests < wire.Window && bytes < smallWindow*shipBytes)
}

// part is one segment's share of a request.
type part struct {
	f       *feed
	call    replication.Call
	from    storage.Offset
	batches [][]byte
	size    int
	last    bool // it includes the newest batch
}

// request is the memory of one request to a follower.
type request struct {
	parts    []part
	messages []intrav1.SegmentAppend
	appends  []*intrav1.SegmentAppend
	users    atomic.Int32 // the writer and the receiver of the answers, which can finish first
}

// listAppends returns the parts as messages.
func (r *request) listAppends() []*intrav1.SegmentAppend {
	r.messages = slices.Grow(r.messages, len(r.parts))[:len(r.parts)]
	for i := range r.parts {
		p, a := &r.parts[i], &r.messages[i]
		a.Segment, a.First, a.Batches = &p.f.p.key.segment, uint64(p.from), p.batches
		a.CreateTime = int64(p.f.p.created)
		r.appends = append(r.appends, a)
	}
	return r.appends
}

// release recycles a request after its last user.
func (sh *shipper) release(r *request) {
	if r.users.Add(-1) > 0 {
		return
	}
	clear(r.parts)
	clear(r.messages)
	r.parts, r.messages, r.appends = r.parts[:0], r.messages[:0], r.appends[:0]
	sh.requests.Put(r)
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
		r := sh.requests.Get().(*request)
		r.users.Store(2)
		size := sh.collectParts(r)
		withLock(&sh.mu, func() { sh.inFlightBytes += size })
		done := func(responses []*intrav1.SegmentAnswer, err error) {
			sh.handleResponses(r.parts, responses, err)
			sh.release(r)
			sh.leaveWindow(size)
		}
		if len(r.parts) == 0 {
			done(nil, nil)
		} else {
			sh.link.Ship(r.listAppends(), done)
		}
		sh.release(r)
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

func (sh *shipper) leaveWindow(size int) {
	sh.mu.Lock()
	defer sh.mu.Unlock()
	sh.inFlight--
	sh.inFlightBytes -= size
	sh.wakeIfReady()
}

// collectParts takes up to shipBytes from the queued feeds, and returns their size.
func (sh *shipper) collectParts(r *request) (size int) {
	for size < shipBytes {
		sh.mu.Lock()
		f := sh.oldest
		if f == nil {
			sh.mu.Unlock()
			break
		}
		sh.oldest, f.nextQueued, f.queued = f.nextQueued, nil, false
		if sh.oldest == nil {
			sh.newest = nil
		}
		sh.mu.Unlock()
		if p, ok := f.takeLive(shipBytes - size); ok {
			r.parts, size = append(r.parts, p), size+p.size
		}
	}
	return size
}

// takeLive returns the feed's next batches from memory. If they are no longer buffered, or the
// follower is unreachable, it moves the feed to the backlog.
func (f *feed) takeLive(room int) (out part, ok bool) {
	p := f.p
	p.mu.Lock()
	defer p.mu.Unlock()
	from, _, ok := f.Send()
	if !ok || p.fenced || f.lagging {
		return part{}, false
	}
	if ok = !f.to.offline.Load(); ok {
		out, ok = f.takeBuffered(from, room)
	}
	if !ok {
		f.joinBacklog()
	}
	f.enqueueIfPending(false) // what did not fit
	return out, ok
}

// takeBuffered returns at least one batch at from, if it is in memory. The caller must hold the
// primary's mu.
func (f *feed) takeBuffered(from storage.Offset, room int) (_ part, ok bool) {
	recent := f.p.recent
	i := sort.Search(len(recent), func(i int) bool { return recent[i].base >= from })
	if i == len(recent) || recent[i].base != from {
		return part{}, false
	}
	var batches [][]byte
	for size := 0; i < len(recent) && (size == 0 || size+len(recent[i].data) <= room); i++ {
		batches = append(batches, recent[i].data)
		size += len(recent[i].data)
	}
	out := f.newPart(from, recent[i-1].end, batches)
	out.last = i == len(recent)
	return out, true
}

// newPart records that the batches in [from, end) are in flight. The caller must hold the primary's
// mu.
func (f *feed) newPart(from storage.Offset, end storage.End, batches [][]byte) part {
	out := part{f: f, call: f.Sent(from, end), from: from, batches: batches}
	for _, b := range batches {
		out.size += len(b)
	}
	return out
}

// handleResponses passes each result of a live request to its feed.
func (sh *shipper) handleResponses(parts []part, responses []*intrav1.SegmentAnswer, err error) {
	for i, p := range parts {
		p.f.p.mu.Lock()
		verdict, end := p.applyResponse(responses, i)
		if verdict == replication.VerdictPause {
			p.f.joinBacklog()
		}
		p.f.unlockAndApply(verdict, end)
	}
	if err != nil { // last, because an empty backlog does not stay offline
		sh.updateBacklog(sh.backlog.Lost)
	}
}

// applyResponse passes the i-th response of a request to the follower's machine. responses is nil
// if the call failed. The caller must hold the primary's mu.
func (p part) applyResponse(responses []*intrav1.SegmentAnswer, i int) (replication.Verdict, storage.End) {
	if responses != nil {
		if response, ok := wire.DecodeResponse(responses[i]); ok {
			return p.f.Responded(p.call, response), response.End
		}
	}
	return p.f.Lost(p.call), 0
}

// unlockAndApply passes a verdict on the follower to the primary's machine, and releases the
// primary's mu.
func (f *feed) unlockAndApply(verdict replication.Verdict, end storage.End) {
	p := f.p
	var ready []waiter
	switch verdict {
	case replication.VerdictCount:
		ready = p.confirmEnd(f.to.link.To, end)
	case replication.VerdictGone:
		p.machine.MarkFailed(f.to.link.To, f.Failure())
		f.joinBacklog()
		p.noteLostFollower(f.to.link.To, f.Failure())
	}
	p.trimRecent()
	f.enqueueIfPending(true)
	p.unlockAndNotify(ready)
	if verdict == replication.VerdictGone {
		p.maybeRequestSeal()
	}
}
