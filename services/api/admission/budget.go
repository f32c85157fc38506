package admission

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/core/fairshare"
	"github.com/malachilog/malachi/storage"
)

const (
	// smallUsageLimit is the most that an owner can hold and still use a budget's reserve. It also
	// is the most memory of a small page.
	smallUsageLimit = 256 << 10

	// ownerQuota applies to all calls of an owner, and tokensQuota also to those with its tokens.
	ownerQuota  = fairshare.ThreeQuarters
	tokensQuota = fairshare.Half
	// readersQuota limits the readers of a topic, within the room of their owner. Small pages may
	// go further, so that a replay does not delay the readers at a topic's tail. Pages that
	// overtake are in between.
	readersQuota    = fairshare.ThreeQuarters
	overtakingQuota = fairshare.SevenEighths
	smallPageQuota  = fairshare.FifteenSixteenths
)

// Account is who holds memory.
type Account struct {
	// Owner is a user, or the address of a peer.
	Owner string
	// Tokens means that the caller has one of the owner's tokens. Together they get only a part of
	// the owner's share, so that browsers cannot hold their backend's memory.
	Tokens bool

	// These are set for the memory of a page.
	readers   readers
	isSmall   bool
	overtakes bool // see mayOvertake
}

// readers are all calls of one user that read one topic. Without access control, all callers are
// the same user.
type readers struct {
	user   string
	tokens bool
	topic  storage.TopicUID
}

func (a Account) isPage() bool { return !a.readers.topic.IsZero() }

// budget limits the memory of calls. An owner may hold at most three times what remains free, so
// none can take it all. An eighth is reserved for small users, so stalled large calls cannot starve
// them. The readers of a topic get only a part of what their owners may hold, so slow readers
// cannot starve those of other topics. It is safe for concurrent use.
type budget struct {
	size     int64
	fullSize int64 // see capCharge; 0 if no charge is capped

	mu        sync.Mutex
	free      int64
	held      map[Account]int64 // the entry without Tokens has the owner's total
	pages     map[readers]int64
	waiting   []*waiter
	shortages Shortages

	streaks       map[readers]map[readerID]streak
	streaksPruned time.Time
}

type waiter struct {
	who     Account
	bytes   int64
	granted chan struct{}
}

func newBudget(bytes int64) *budget {
	return &budget{
		size: bytes, free: bytes, held: map[Account]int64{}, pages: map[readers]int64{},
		streaks: map[readers]map[readerID]streak{},
	}
}

func (b *budget) reserved() int64 {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.size - b.free
}

// findRoom returns the most that an account may reserve now, which can be negative. The caller
// holds mu.
func (b *budget) findRoom(who Account) int64 {
	holds := b.held[Account{Owner: who.Owner}]
	outsideReserve := max(b.free-b.size/8, smallUsageLimit-holds)
	room := min(ownerQuota.Room(holds, b.free), outsideReserve)
	if who.Tokens {
		room = min(room, tokensQuota.Room(b.held[Account{Owner: who.Owner, Tokens: true}], b.free))
	}
	holdsPages := b.pages[who.readers]
	switch {
	case holdsPages == 0:
		return room
	case who.isSmall:
		return smallPageQuota.Room(holdsPages, room)
	case who.overtakes:
		return overtakingQuota.Room(holdsPages, room)
	}
	return readersQuota.Room(holdsPages, room)
}

// findCapacity returns the most that an account can hold of an unused budget.
func findCapacity(size int64, who Account) int64 {
	unused := budget{size: size, free: size}
	return unused.findRoom(who)
}

// capCharge returns what a call that needs n bytes has to reserve. The limits of requests and
// batches do not depend on the broker's memory, so a small budget must admit whatever one of
// fullSize does. It charges such a call three quarters of its capacity. That is available only
// while at most a quarter of the budget is in use, and is itself more than a quarter, so at most
// one call at a time uses more than it has reserved.
func (b *budget) capCharge(who Account, n int64) int64 {
	if n <= b.size/4 || b.size >= b.fullSize || n > findCapacity(b.fullSize, who) {
		return n
	}
	return min(n, findCapacity(b.size, who)/4*3)
}

// overdraw reserves n bytes even if they do not fit.
func (b *budget) overdraw(who Account, n int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.add(who, n)
}

// tryAcquire reserves n bytes and reports whether it succeeded.
func (b *budget) tryAcquire(who Account, n int64) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return !b.mustQueue(who, b.waiting) && b.take(who, n)
}

// mustQueue reports whether a page has to let one of the earlier calls go first. Otherwise smaller
// pages would take all memory as it is freed, and a large batch would never be read.
func (b *budget) mustQueue(who Account, earlier []*waiter) bool {
	if !who.isPage() || who.isSmall {
		return false
	}
	return slices.ContainsFunc(earlier, func(w *waiter) bool {
		waiting := w.who.readers
		isSameUser := waiting.user == who.readers.user && waiting.tokens == who.readers.tokens
		// Readers that hold nothing are waiting for the memory of other topics.
		return (waiting == who.readers && !who.overtakes) || (isSameUser && b.pages[waiting] == 0)
	})
}

// take reserves n bytes if they fit. The caller holds mu.
func (b *budget) take(who Account, n int64) bool {
	if n > b.findRoom(who) {
		return false
	}
	b.add(who, n)
	return true
}

func (b *budget) add(who Account, n int64) {
	b.free -= n
	addTo(b.held, Account{Owner: who.Owner}, n)
	if who.Tokens {
		addTo(b.held, Account{Owner: who.Owner, Tokens: true}, n)
	}
	if who.isPage() {
		addTo(b.pages, who.readers, n)
	}
}

func addTo[K comparable](totals map[K]int64, key K, n int64) {
	totals[key] += n
	if totals[key] == 0 {
		delete(totals, key)
	}
}

// acquire is like tryAcquire, but waits up to timeout. Waiting calls are served in order of
// arrival as far as they fit, and those that are under way first, so that they can finish.
func (b *budget) acquire(ctx context.Context, who Account, n int64, timeout time.Duration, isInProgress bool) bool {
	w := b.takeOrQueue(who, n, isInProgress)
	if w == nil {
		return true
	}
	if w.timesOut(ctx, min(timeout, longWait)) {
		b.noteShortage() // now, because those who caused it may hold nothing after the wait
		w.timesOut(ctx, timeout-longWait)
	}
	return b.leaveQueue(w)
}

// timesOut waits for the grant or the end of ctx, and reports whether timeout has passed first.
func (w *waiter) timesOut(ctx context.Context, timeout time.Duration) bool {
	select {
	case <-w.granted:
	case <-ctx.Done():
	case <-time.After(timeout):
		return true
	}
	return false
}

// takeOrQueue returns nil if it has reserved the bytes.
func (b *budget) takeOrQueue(who Account, n int64, first bool) *waiter {
	b.mu.Lock()
	defer b.mu.Unlock()
	at := len(b.waiting)
	if first {
		at = 0
	}
	if !b.mustQueue(who, b.waiting[:at]) && b.take(who, n) {
		return nil
	}
	w := &waiter{who, n, make(chan struct{})}
	b.waiting = slices.Insert(b.waiting, at, w)
	return w
}

// leaveQueue reports whether a waiter has received its bytes.
func (b *budget) leaveQueue(w *waiter) (granted bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	at := slices.Index(b.waiting, w)
	if at < 0 {
		return true
	}
	b.waiting = slices.Delete(b.waiting, at, at+1)
	b.serveQueue() // others may have waited only for this one
	return false
}

func (b *budget) release(who Account, n int64) {
	if n == 0 {
		return
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.add(who, -n)
	b.serveQueue()
}

// serveQueue grants what fits. The caller holds mu.
func (b *budget) serveQueue() {
	var heads []*waiter // the pages that wait for memory, and not for an earlier page
	b.waiting = slices.DeleteFunc(b.waiting, func(w *waiter) bool {
		if b.mustQueue(w.who, heads) {
			return false
		}
		if b.take(w.who, w.bytes) {
			close(w.granted)
			return true
		}
		if w.who.isPage() {
			heads = append(heads, w)
		}
		return false
	})
}
