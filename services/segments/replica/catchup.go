package replica

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
	"github.com/malachilog/malachi/storage/replication/catchup"
)

// updateBacklog applies an event to the backlog, and wakes catchUpLoop.
func (sh *shipper) updateBacklog(event func(now time.Time)) {
	sh.mu.Lock()
	defer sh.mu.Unlock()
	event(time.Now())
	sh.offline.Store(sh.backlog.Offline())
	tasks.Notify(sh.wakeCatchUp)
}

// catchUpLoop runs the tasks of the backlog until ctx is done. Its requests do not use the stream,
// so they do not delay the segments on which the follower is current.
func (sh *shipper) catchUpLoop(ctx context.Context) {
	for ctx.Err() == nil {
		sh.mu.Lock()
		task := sh.backlog.Next(time.Now())
		sh.offline.Store(sh.backlog.Offline())
		window := sh.backlog.Window
		sh.mu.Unlock()
		switch task.Kind {
		case catchup.TaskProbe:
			sh.s.work.Start(func(ctx context.Context) { sh.probe(ctx, task.Segments) })
		case catchup.TaskSend:
			sh.s.work.Start(func(ctx context.Context) { sh.sendBacklog(ctx, window) })
		case catchup.TaskWait:
			var due <-chan time.Time
			if !task.At.IsZero() {
				due = time.After(time.Until(task.At))
			}
			select {
			case <-due:
			case <-sh.wakeCatchUp:
			case <-ctx.Done():
			}
		}
	}
}

// probe asks whether the follower is reachable, and whether it has the replicas of parked feeds.
func (sh *shipper) probe(ctx context.Context, feeds []*feed) {
	appends := make([]*intrav1.SegmentAppend, len(feeds))
	for i, f := range feeds {
		appends[i] = &intrav1.SegmentAppend{Segment: &f.p.key.segment}
	}
	responses, err := sh.link.Call(ctx, wire.ShipTimeout, appends...)
	var unopened []*feed
	for i, f := range feeds {
		f.p.mu.Lock()
		verdict := replication.VerdictPause
		if err == nil {
			response, _ := wire.DecodeResponse(responses[i])
			verdict = f.Probed(response)
			if verdict == replication.VerdictPause && response.Kind == replication.ResponseUnknown {
				unopened = append(unopened, f)
			}
		}
		f.reschedule(verdict == replication.VerdictPause)
		f.unlockAndApply(verdict, 0)
	}
	sh.openReplicas(ctx, unopened)
	sh.updateBacklog(func(now time.Time) { sh.backlog.Probed(err == nil, now) })
}

// openBudget limits how long the opens of one probe delay the next.
const openBudget = 500 * time.Millisecond

// openReplicas repeats the opens that the follower has missed, in random order until one fails. The
// coordinator retries them too, unless it has restarted or its open of the primary has timed out.
func (sh *shipper) openReplicas(ctx context.Context, feeds []*feed) {
	began := time.Now()
	for _, i := range rand.Perm(len(feeds)) {
		sh.mu.Lock()
		since, behind := sh.behind[feeds[i]]
		sh.mu.Unlock()
		if !behind || began.Sub(since) < sh.s.cfg.OpenGrace {
			continue
		}
		follower, err := wire.NewRemote(sh.s.deps.Peers, sh.link.To)
		if err == nil {
			call, cancel := context.WithTimeout(ctx, wire.ShipTimeout)
			err = follower.Open(call, feeds[i].p.open)
			cancel()
		}
		if err != nil {
			sh.logFailedOpen(ctx, feeds[i].p.id, err)
			return
		}
		if time.Since(began) > openBudget {
			return
		}
	}
}

// logFailedOpen explains at most once a minute why segments stay under-replicated.
func (sh *shipper) logFailedOpen(ctx context.Context, id storage.SegmentID, err error) {
	if ctx.Err() != nil || time.Since(sh.openFailedAt) < time.Minute {
		return
	}
	sh.openFailedAt = time.Now()
	sh.s.deps.Logger.WarnContext(ctx, "failed to open a replica on a follower; will retry",
		"segment", id.String(), "follower", sh.link.To.String(), "error", err)
}

// sendBacklog sends one request with the next batches of the feeds whose turn it is.
func (sh *shipper) sendBacklog(ctx context.Context, window catchup.Window) {
	var parts []part
	size := 0
	for limit := window.Limit(); size < limit*3/4; { // a smaller rest is not worth a read
		sh.mu.Lock()
		f, ok := sh.backlog.Take()
		sh.mu.Unlock()
		if !ok {
			break
		}
		if p, ok := f.takeBacklog(ctx, limit-size); ok {
			parts, size = append(parts, p), size+p.size
		}
	}
	var responses []*intrav1.SegmentAnswer
	outcome, began := catchup.OutcomeNone, time.Now()
	if len(parts) > 0 {
		var err error
		responses, err = sh.link.Call(ctx, window.Timeout(size), (&request{parts: parts}).listAppends()...)
		outcome = wire.Outcome(responses, err)
	}
	elapsed := time.Since(began)
	for i, p := range parts {
		p.f.p.mu.Lock()
		verdict, end := p.applyResponse(responses, i)
		if verdict == replication.VerdictCount && p.last && !p.f.Paused() {
			p.f.leaveBacklog()
		} else {
			p.f.reschedule(p.f.Paused())
		}
		p.f.unlockAndApply(verdict, end)
	}
	sh.updateBacklog(func(now time.Time) { sh.backlog.Sent(outcome, size, elapsed, now) })
}

// takeBacklog returns the feed's next batches, from memory or from the log. If there are none, it
// has rescheduled or released the feed.
func (f *feed) takeBacklog(ctx context.Context, room int) (_ part, ok bool) {
	p := f.p
	p.mu.Lock()
	defer p.mu.Unlock()
	f.Resume()
	from, to, ok := f.Send()
	if !ok || p.fenced {
		f.leaveBacklog()
		return part{}, false
	}
	if out, ok := f.takeBuffered(from, room); ok {
		return out, true
	}
	batches := p.tailCache.read(from, to, room)
	if len(batches) == 0 {
		var err error
		p.mu.Unlock()
		batches, err = p.s.readServed(p.id, from, to, room, nil)
		if err != nil && !errors.Is(err, storage.ErrBeyondEnd) {
			p.s.deps.Logger.WarnContext(ctx, "failed to read the log for a lagging follower",
				"segment", p.id.String(), "follower", f.to.link.To.String(), "error", err)
		}
		p.mu.Lock()
	}
	if len(batches) == 0 { // a read error, or they have not reached the file yet
		f.reschedule(true)
		return part{}, false
	}
	data := make([][]byte, len(batches))
	for i := range batches {
		data[i] = batches[i].Data
	}
	out := f.newPart(from, batches[len(batches)-1].Header.End(), data)
	out.last = batches[len(batches)-1].Header.End() == to
	return out, true
}

// joinBacklog takes the feed off the live path. The caller must hold the primary's mu.
func (f *feed) joinBacklog() {
	if f.lagging || f.p.fenced {
		return
	}
	f.lagging = true
	f.to.updateBacklog(func(now time.Time) {
		f.to.behind[f] = now
		switch {
		case f.Failure() != nil:
		case f.Paused():
			f.to.backlog.Interrupt(f, now)
		default:
			f.to.backlog.Add(f)
		}
	})
}

// reschedule returns a feed that the backlog has handed out. The caller must hold the primary's mu.
func (f *feed) reschedule(park bool) {
	if f.p.fenced || f.Failure() != nil {
		return
	}
	f.to.updateBacklog(func(now time.Time) {
		if park {
			f.to.backlog.Park(f, now)
		} else {
			f.to.backlog.Add(f)
		}
	})
}

// leaveBacklog returns the feed to the live path, or forgets it after a fence. A follower that has
// failed stays behind until then. The caller must hold the primary's mu.
func (f *feed) leaveBacklog() {
	if !f.lagging || (f.Failure() != nil && !f.p.fenced) {
		return
	}
	f.lagging = false
	f.to.updateBacklog(func(time.Time) {
		delete(f.to.behind, f)
		if f.p.fenced { // otherwise it has been handed out
			f.to.backlog.Remove(f)
		}
	})
	f.enqueueIfPending(true)
}

// laggingAfter is how long a follower must be off the live path to count as behind. A single
// refused request does not count.
const laggingAfter = time.Second

// Behind returns the segments served here of which a follower is catching up, is unreachable or has
// failed. Its cost grows only with their number. It ignores the offline followers, which are behind
// in all their segments.
func (s *Service) Behind(offline ...storage.BrokerID) map[storage.SegmentID]bool {
	out := map[storage.SegmentID]bool{}
	s.mu.RLock()
	defer s.mu.RUnlock()
	for to, sh := range s.shippers {
		if slices.Contains(offline, to) {
			continue
		}
		withLock(&sh.mu, func() {
			for f, since := range sh.behind {
				if time.Since(since) >= laggingAfter {
					out[f.p.id] = true
				}
			}
		})
	}
	return out
}
