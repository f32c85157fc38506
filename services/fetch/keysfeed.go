package fetch

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/window"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
)

// keysFeed is a stream that follows several keys. A key stays parked at its windows while the
// others are read, so a write costs the feed one page, however many keys it has (INV-E2).
type keysFeed struct {
	service   *Service
	ticket    *admission.Ticket
	send      func(*v1.FollowResponse) error
	heartbeat time.Duration
	topic     *metadata.Topic
	keys      []*followedKey
	frontiers []*frontier.Frontier // of the keys that have begun
	starts    []*v1.KeyStart       // for the next page
	hasSent   bool
	turn      int   // the index of the key that findDue has last returned
	blocked   error // of the first key that was set aside

	// wake is signaled by the windows, the timer and the end of the call.
	wake  chan struct{}
	timer *time.Timer
	// refreshAt is when all keys next move over the records of others, and a heartbeat is sent.
	refreshAt time.Time
}

// followedKey is one key of a keysFeed.
type followedKey struct {
	index    int32 // in the request
	req      request
	selector window.Selector
	search   *historySearch // not nil until the key has begun with its last records
	at       frontier.Frontier
	// isNew means that the key's next page must see every acknowledged write.
	isNew bool
	// isBehind means that the key has yet to be read, or may have more records.
	isBehind bool
	// isSetAside means that the key's range is blocked, so that this stream does not read it again.
	isSetAside bool
	// isParked means that its windows will report the key's next record. parked then points into
	// at, which only unpark may change.
	isParked bool
	parked   []parking
	failure  error // of its windows, when it left them
	// A key that is neither parked nor behind is read again at dueAt.
	dueAt   time.Time
	backoff pause.Backoff
}

// run sends pages until something fails.
func (f *keysFeed) run(ctx context.Context) error {
	f.wake, f.refreshAt = make(chan struct{}, 1), time.Now().Add(f.heartbeat)
	notify := func() { tasks.Notify(f.wake) }
	f.timer = time.AfterFunc(f.heartbeat, notify)
	defer f.timer.Stop()
	defer context.AfterFunc(ctx, notify)()
	defer f.unparkAll()
	for {
		if err := cmp.Or(ctx.Err(), f.service.checkDraining()); err != nil {
			return err
		}
		if err := f.step(ctx); err != nil {
			return err
		}
		if time.Until(f.refreshAt) <= 0 {
			if err := f.refresh(); err != nil {
				return err
			}
		}
	}
}

// step reads the keys that have new records, and then one other key, or else it waits. A key that
// is behind can take seconds for a page, so new records wait for at most one such page (INV-E3).
func (f *keysFeed) step(ctx context.Context) error {
	for _, k := range f.unparkWoken() {
		if err := f.advance(ctx, k); err != nil {
			return err
		}
	}
	if !slices.ContainsFunc(f.keys, func(k *followedKey) bool { return k.isBehind }) {
		// A blocked range ends the stream only now, so that it holds up no other key. The first
		// page waits as long, because a client takes it for a connection that works.
		if f.blocked != nil {
			return f.blocked
		}
		if !f.hasSent {
			return f.deliver(&v1.FetchResponse{})
		}
	}
	k, dueAt := f.findDue()
	if k != nil {
		return f.advance(ctx, k)
	}
	f.timer.Reset(time.Until(dueAt))
	select {
	case <-f.wake:
	case <-f.service.deps.Closing:
	}
	return nil
}

// findDue returns the next key in rotation that must be read, or else the time until which the feed
// can wait for its windows.
func (f *keysFeed) findDue() (_ *followedKey, dueAt time.Time) {
	now, dueAt := time.Now(), f.refreshAt
	for range f.keys {
		f.turn = (f.turn + 1) % len(f.keys)
		switch k := f.keys[f.turn]; {
		case k.isParked || k.isSetAside:
		case !k.dueAt.After(now):
			return k, now
		case k.dueAt.Before(dueAt):
			dueAt = k.dueAt
		}
	}
	return nil, dueAt
}

// advance reads one page of a key that is not parked, and decides when to read the next.
func (f *keysFeed) advance(ctx context.Context, k *followedKey) error {
	if k.search != nil {
		if err := f.searchKey(ctx, k); !f.setAsideIfBlocked(k, err) {
			return err
		}
		return nil
	}
	from := k.at.Positions // a read replaces the slice
	if err := f.readKey(ctx, k); f.setAsideIfBlocked(k, err) {
		return nil
	} else if err != nil {
		return err
	}
	f.park(k)
	k.isBehind = !k.isParked && !slices.Equal(from, k.at.Positions)
	if k.isParked || k.isBehind || k.backoff.Max == 0 {
		k.backoff = pause.Backoff{First: time.Millisecond, Max: pollInterval}
	}
	if !k.isParked && !k.isBehind { // no window wakes a key that waits for the other parent of a merge
		k.dueAt = time.Now().Add(k.backoff.Next())
	}
	return nil
}

// setAsideIfBlocked stops reading a key if err says that its range is blocked.
func (f *keysFeed) setAsideIfBlocked(k *followedKey, err error) bool {
	if e, ok := errors.AsType[*rpc.Error](err); !ok || e.Reason != v1.Reason_RANGE_BLOCKED {
		return false
	}
	f.ticket.Discard()
	k.isSetAside, k.isBehind, f.blocked = true, false, cmp.Or(f.blocked, err)
	return true
}

// readKey reads one page without waiting for records, and sends it unless it has cost nothing.
func (f *keysFeed) readKey(ctx context.Context, k *followedKey) error {
	r := k.req
	r.waited = earlierWait{took: r.Wait, failure: k.failure, hasUsedGrace: f.blocked != nil}
	if k.isNew || !f.service.hasWindows() { // only a read with windows counts the earlier wait
		r.Wait = 0
	}
	k.isNew, k.failure = false, nil
	page, err := f.service.readStreamPage(ctx, f.ticket, f.topic, &k.at, r)
	if err != nil {
		return err
	}
	if len(page.Records) == 0 && len(page.Gaps) == 0 && page.GetScannedBytes() == 0 && !f.ticket.HasTimedOut() {
		f.ticket.Discard()
		return nil
	}
	return f.deliver(page)
}

// deliver sends a page with the cursor of all keys.
func (f *keysFeed) deliver(page *v1.FetchResponse) (err error) {
	positions := 0
	for _, at := range f.frontiers {
		positions += len(at.Positions)
	}
	if err := f.ticket.ReserveKeysFeed(len(f.keys), positions); err != nil {
		return err
	}
	if page.Cursor, err = frontier.KeysToken(f.topic.UID, f.frontiers); err != nil {
		return badCursor(err)
	}
	page.Server = "" // another key's range can have another primary
	m := &v1.FollowResponse{Page: page, Heartbeat: len(page.Records) == 0, Starts: f.starts}
	f.starts, f.hasSent = nil, true
	return f.send(m)
}

// canPark updates the topic. If anything is unusual, it unparks all keys instead, and leaves the
// matter to their next pages.
func (f *keysFeed) canPark() bool {
	s := f.service
	t, err := s.findLatest(f.topic)
	if err != nil || s.deps.Topics.CheckContact(t.Name) != nil || !s.hasWindows() {
		f.unparkAll()
		return false
	}
	f.topic = t
	return true
}

// park parks a key if its windows reach it.
func (f *keysFeed) park(k *followedKey) {
	if !f.canPark() {
		return
	}
	isWanted := func(p frontier.Position) bool { return k.req.scope.mayBeAt(f.topic, p) }
	k.parked, k.isParked = f.service.park(
		k.parked, f.topic, &k.at, isWanted, k.selector, f.ticket.Zone(), tasks.Signal(f.wake))
	if !k.isParked {
		f.unpark(k)
	}
}

func (f *keysFeed) unpark(k *followedKey) {
	k.failure = f.service.leave(k.parked)
	clear(k.parked)
	k.parked, k.isParked = k.parked[:0], false
}

func (f *keysFeed) unparkAll() {
	for _, k := range f.keys {
		if k.isParked {
			f.unpark(k)
		}
	}
}

func (f *keysFeed) unparkWoken() (woken []*followedKey) {
	f.service.windows.withLock(func() {
		for _, k := range f.keys {
			if slices.ContainsFunc(k.parked, parking.hasWoken) {
				woken = append(woken, k)
			}
		}
	})
	for _, k := range woken {
		f.unpark(k)
	}
	return woken
}

// refresh moves the parked keys over the records of other keys, so that a reconnection finds them
// within the windows, and sends a heartbeat. It leaves a key unparked if its window fails, because
// its page must then report that (INV-C1).
func (f *keysFeed) refresh() error {
	f.refreshAt = time.Now().Add(f.heartbeat)
	f.canPark() // without contact to the metadata leader, a window would miss new segments (INV-C15)
	f.service.windows.withLock(func() {
		for _, k := range f.keys {
			k.failure = cmp.Or(k.failure, advanceParked(k.parked))
		}
	})
	for _, k := range f.keys {
		if k.failure != nil && k.isParked {
			f.unpark(k)
		}
	}
	if f.heartbeat >= defaultHeartbeat {
		f.ticket.Waive()
	}
	return f.deliver(&v1.FetchResponse{})
}
