package fetch

// Every stream of records runs in the loop of this file. A feed spends most of its life waiting. It
// does that here, between its pages, so that it holds neither the memory of a page nor the stack of
// a read.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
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
	"github.com/malachilog/malachi/storage"
)

// feedStream follows one key or several. A key stays parked at its windows while the others are
// read, so a write costs the feed one page, however many keys it has (INV-E2).
type feedStream struct {
	service *Service
	ticket  *admission.Ticket
	// send gets the page of one key, with that key's cursor. A page of no key is empty, and has no
	// cursor. send must not modify the page of a key that has an audience.
	send      func(*v1.FetchResponse) error
	heartbeat time.Duration
	topic     *metadata.Topic
	keys      []*followedKey
	hasSent   bool
	turn      int   // the index of the key that findDue has last returned
	blocked   error // of the first key that was set aside

	// wake is signaled by the windows, the timer and the end of the call.
	wake  chan struct{}
	timer *time.Timer
	// refreshAt is when all keys next move over the records of others, and a heartbeat is sent.
	refreshAt time.Time
}

// followedKey is one key of a feedStream. The only one of a subscription can also be a prefix or
// the whole topic.
type followedKey struct {
	req      request
	selector window.Selector
	// hasSelector is false if any key can match. No window then wakes it, so it is never parked.
	hasSelector bool
	audience    *audience      // nil if its pages cannot be shared
	search      *historySearch // not nil until the key has begun with its last records
	// hasBegun means that at is set. before is the cursor for the records before its first.
	hasBegun bool
	at       frontier.Frontier
	before   string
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

// earlierWait is the part of a page's wait that has passed before the page was begun.
type earlierWait struct {
	took    time.Duration
	failure error // of a window: see waitAtWindows
	// hasUsedGrace means that the call has already waited for a blocked range.
	hasUsedGrace bool
}

// newFollowedKey returns a key without a position.
func newFollowedKey(r request) *followedKey {
	k := &followedKey{req: r, isNew: true, isBehind: true}
	k.req.isStream = true
	k.selector, k.hasSelector = window.SelectorOf(r.Filter)
	return k
}

// hasOneKey reports whether a read delays no other key. It then waits for records or a blocked
// range until the heartbeat is due, and its page is that heartbeat.
func (f *feedStream) hasOneKey() bool { return len(f.keys) == 1 }

// run sends pages until something fails.
func (f *feedStream) run(ctx context.Context) error {
	f.wake, f.refreshAt = make(chan struct{}, 1), time.Now().Add(f.heartbeat)
	notify := func() { tasks.Notify(f.wake) }
	f.timer = time.AfterFunc(f.heartbeat, notify)
	defer f.timer.Stop()
	defer context.AfterFunc(ctx, notify)()
	defer f.unparkAll()
	for ctx.Err() == nil {
		if err := f.step(ctx); err != nil {
			return err
		}
		if time.Until(f.refreshAt) <= 0 {
			if err := f.refresh(ctx); err != nil {
				return err
			}
		}
		if err := f.service.checkDraining(); err != nil {
			return err
		}
	}
	return ctx.Err()
}

// step reads the keys that have new records, and then one other key, or else it waits. A key that
// is behind can take seconds for a page, so new records wait for at most one such page (INV-E3).
func (f *feedStream) step(ctx context.Context) error {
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
		f.refreshAt = time.Now() // the client resumes from a last heartbeat
	}
	return nil
}

// findDue returns the next key in rotation that must be read, or else the time until which the feed
// can wait for its windows.
func (f *feedStream) findDue() (_ *followedKey, dueAt time.Time) {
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
func (f *feedStream) advance(ctx context.Context, k *followedKey) error {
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
	k.isBehind = !k.isParked && (f.hasOneKey() || !slices.Equal(from, k.at.Positions))
	if k.isParked || k.isBehind || k.backoff.Max == 0 {
		k.backoff = pause.Backoff{First: time.Millisecond, Max: pollInterval}
	}
	if !k.isParked && !k.isBehind { // no window wakes a key that waits for the other parent of a merge
		k.dueAt = time.Now().Add(k.backoff.Next())
	}
	return nil
}

// setAsideIfBlocked stops reading a key if err says that its range is blocked, and there are other
// keys to read.
func (f *feedStream) setAsideIfBlocked(k *followedKey, err error) bool {
	if f.hasOneKey() {
		return false
	}
	if e, ok := errors.AsType[*rpc.Error](err); !ok || e.Reason != v1.Reason_RANGE_BLOCKED {
		return false
	}
	f.ticket.Discard()
	k.isSetAside, k.isBehind, f.blocked = true, false, cmp.Or(f.blocked, err)
	return true
}

// searchKey makes one step of a key's search for its last records, and sends a page.
func (f *feedStream) searchKey(ctx context.Context, k *followedKey) error {
	found, err := f.service.searchHistory(ctx, k.search)
	if err != nil {
		return err
	}
	if found == nil {
		return f.deliver(&v1.FetchResponse{})
	}
	if err := f.beginKey(ctx, k.search.req.GetTopic(), k, found.page.Cursor, nil); err != nil {
		return err
	}
	k.search, k.before = nil, found.before
	return f.deliver(found.page)
}

// beginKey gives a key its position. Without a cursor, it begins at start.
func (f *feedStream) beginKey(
	ctx context.Context, topic string, k *followedKey, cursor string, start *v1.StartPosition,
) error {
	t, at, err := f.service.resolveStart(ctx, topic, cursor, start, k.req.scope)
	if err != nil {
		return err
	}
	if f.topic != nil && f.topic.UID != t.UID {
		return fmt.Errorf("topic %s was replaced while the feed started: %w", t.Name, storage.ErrUnavailable)
	}
	f.topic, k.at, k.hasBegun = t, at, true
	return nil
}

// readKey reads and sends one page. With several keys, it does not wait for records, and leaves out
// a page that has cost nothing.
func (f *feedStream) readKey(ctx context.Context, k *followedKey) error {
	r, isNew := k.req, k.isNew
	r.waited = earlierWait{took: r.Wait, failure: k.failure, hasUsedGrace: f.blocked != nil}
	k.isNew, k.failure = false, nil
	switch {
	case isNew: // the client soon has a cursor to resume from
		r.Wait = 0
	case f.hasOneKey():
		r.waited.took -= time.Until(f.refreshAt)
	case !f.service.hasWindows(): // only a read with windows counts the earlier wait
		r.Wait = 0
	}
	if !isNew && k.audience.hasOthers() {
		return f.sendSharedPage(ctx, k, r)
	}
	page, err := f.readPage(ctx, k, r)
	if err != nil {
		return err
	}
	isFree := len(page.Records) == 0 && len(page.Gaps) == 0 && page.GetScannedBytes() == 0
	if isFree && !f.hasOneKey() && !f.ticket.HasTimedOut() {
		f.ticket.Discard()
		return nil
	}
	return f.deliver(page)
}

// readPage is fetchPage for a stream, which a shortage only delays.
func (f *feedStream) readPage(ctx context.Context, k *followedKey, r request) (*v1.FetchResponse, error) {
	page, err := f.service.fetchPage(ctx, f.ticket, f.topic, &k.at, r)
	if err != nil && f.ticket.HasTimedOut() && ctx.Err() == nil {
		page = &v1.FetchResponse{}
		page.Cursor, err = k.at.Token()
	}
	return page, err
}

// deliver sends a page. With several keys, that does not put off the refresh, which the quiet keys
// still need.
func (f *feedStream) deliver(page *v1.FetchResponse) error {
	err := f.send(page)
	f.hasSent = true
	if f.hasOneKey() {
		f.refreshAt = time.Now().Add(f.heartbeat)
	}
	return err
}

// canPark updates the topic. If anything is unusual, it unparks all keys instead, and leaves the
// matter to their next pages.
func (f *feedStream) canPark() bool {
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
func (f *feedStream) park(k *followedKey) {
	if !k.hasSelector || !f.canPark() {
		return
	}
	isWanted := func(p frontier.Position) bool { return k.req.scope.mayBeAt(f.topic, p) }
	k.parked, k.isParked = f.service.park(
		k.parked, f.topic, &k.at, isWanted, k.selector, f.ticket.Zone(), tasks.Signal(f.wake))
	if !k.isParked {
		f.unpark(k)
	}
}

func (f *feedStream) unpark(k *followedKey) {
	k.failure = f.service.leave(k.parked)
	clear(k.parked)
	k.parked, k.isParked = k.parked[:0], false
}

func (f *feedStream) unparkAll() {
	for _, k := range f.keys {
		if k.isParked {
			f.unpark(k)
		}
	}
}

func (f *feedStream) unparkWoken() (woken []*followedKey) {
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
func (f *feedStream) refresh(ctx context.Context) error {
	if f.hasOneKey() {
		f.unparkAll()
		return f.advance(ctx, f.keys[0])
	}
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
