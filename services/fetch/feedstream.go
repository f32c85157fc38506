package fetch

// A feed that is a stream spends most of its life waiting. It does that here, between its pages, so
// that it holds neither the memory of a page nor the stack of a read.

import (
	"context"
	"time"

	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/window"
	"github.com/malachilog/malachi/internal/tasks"
)

// feedStream is a subscription that follows a key or a key prefix, after its first page.
type feedStream struct {
	*subscription
	selector window.Selector
	audience *audience // nil if its pages cannot be shared

	// wake is signaled by the windows, the timer and the end of the call.
	wake   chan struct{}
	timer  *time.Timer
	sentAt time.Time
	parked []parking // for reuse
}

// earlierWait is the part of a page's wait that has passed before the page was begun.
type earlierWait struct {
	took    time.Duration
	failure error // of a window: see waitAtWindows
	// hasUsedGrace means that the call has already waited for a blocked range.
	hasUsedGrace bool
}

// followFeed sends the pages of a feed until something fails.
func (sub *subscription) followFeed(ctx context.Context, selector window.Selector, a *audience) error {
	wake := make(chan struct{}, 1)
	notify := func() { tasks.Notify(wake) }
	f := &feedStream{
		subscription: sub, selector: selector, audience: a,
		wake: wake, timer: time.AfterFunc(sub.req.Wait, notify), sentAt: time.Now(),
	}
	defer f.timer.Stop()
	defer context.AfterFunc(ctx, notify)()
	for {
		if err := f.sendNext(ctx, f.awaitChange(ctx)); err != nil {
			return err
		}
		f.sentAt = time.Now()
	}
}

// awaitChange moves the feed over the records of other keys, until it has one of its own or a
// heartbeat is due. Anything unusual ends the wait, and is left to the next page.
func (f *feedStream) awaitChange(ctx context.Context) earlierWait {
	s := f.service
	t, err := s.findLatest(f.topic)
	if err != nil || s.deps.Topics.CheckContact(t.Name) != nil {
		return earlierWait{}
	}
	f.topic = t
	isWanted := func(p frontier.Position) bool { return f.req.scope.mayBeAt(t, p) }
	var hasAll bool
	f.parked, hasAll = s.park(f.parked[:0], t, &f.at, isWanted, f.selector, f.ticket.Zone(), tasks.Signal(f.wake))
	if hasAll {
		f.sleep(ctx)
	}
	failure := s.leave(f.parked)
	clear(f.parked)
	return earlierWait{took: time.Since(f.sentAt), failure: failure}
}

// sleep returns when a window has woken the feed, a heartbeat is due, or the stream must end.
func (f *feedStream) sleep(ctx context.Context) {
	for ctx.Err() == nil && !f.service.isAnyWoken(f.parked) {
		left := f.req.Wait - time.Since(f.sentAt)
		if left <= 0 {
			return
		}
		f.timer.Reset(left)
		select {
		case <-f.wake:
		case <-f.service.deps.Closing:
			return
		}
	}
}

// sendNext sends the page that another feed has made from the same position, or else makes one.
func (f *feedStream) sendNext(ctx context.Context, waited earlierWait) error {
	r := f.req
	r.waited = waited
	if !f.audience.hasOthers() || ctx.Err() != nil {
		return f.sendPage(ctx, r)
	}
	shared := f.takeSharedPage()
	if shared == nil {
		page, made, err := f.makeSharedPage(ctx, r)
		if made == nil {
			return f.deliver(page, err)
		}
		shared = made
	}
	page := shared.page
	return shared.encoding.Use(ctx, func() error { return f.deliver(page, nil) })
}
