package admission

import (
	"context"
	"fmt"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/storage"
)

// The memory of a waiting feed is for its goroutines, its buffers, its request, and the keys and
// positions of its cursor.
const (
	bytesPerFeed      = 64 << 10
	includedPositions = 32
	bytesPerPosition  = 320
	bytesPerKey       = 1 << 10
	// A request is held as it has arrived, decoded, as a filter, and as the name of a window's
	// waiters.
	requestCopies        = 4
	includedRequestBytes = 4 << 10
)

// minFeedShares keeps the share of one of a few users small, because each may add its share to a
// budget that is full.
const minFeedShares = 8

// maxFeedBudgets is the multiple of their budget at which feeds hold all memory. From then on, an
// exhausted heap refuses even a user within its share.
const maxFeedBudgets = 4

var (
	// ErrTooManyFeeds refuses a feed for which no memory is free. It is a storage.ErrOverloaded.
	ErrTooManyFeeds = fmt.Errorf("this broker has no memory for another feed; retry at another broker, "+
		"or raise its setting `memory`: %w", storage.ErrOverloaded)

	errCatchUpRate = fmt.Errorf("the tokens of this user are scanning older records at its limit of "+
		"read_bytes_per_second; retry, or enable the topic's key_index: %w", storage.ErrOverloaded)
)

// feedHold is the reservation of a feed.
type feedHold struct {
	who               Account
	bytes, fixedBytes int64
	hasSeveralKeys    bool
}

// ReserveFeed counts the call as a feed until it ends. It never waits. Repeating it reserves more
// only if the cursor has more positions. Errors: ErrTooManyFeeds, and those of Pass.WeighFeed.
//
// A feed is refused only if the budget is full and its user has more than its share (INV-E6). The
// RPCs that were released without a limit may exceed both for as long as the process has memory.
func (t *Ticket) ReserveFeed(positions int) error { return t.reserveFeed(0, positions) }

// ReserveKeysFeed is ReserveFeed for a feed of several keys, with the positions of all of them.
func (t *Ticket) ReserveKeysFeed(keys, positions int) error {
	t.feed.hasSeveralKeys = true
	return t.reserveFeed(keys, positions)
}

func (t *Ticket) reserveFeed(keys, positions int) error {
	c, held := t.controller, &t.feed
	if c == nil {
		return nil
	}
	if held.bytes == 0 {
		// Without access control, all callers are the same user.
		held.who = Account{Owner: t.User()}
		held.fixedBytes = bytesPerFeed + requestCopies*max(0, t.measureRequest()-includedRequestBytes)
	}
	total := held.fixedBytes + bytesPerKey*int64(keys) + bytesPerPosition*int64(max(0, positions-includedPositions))
	more := total - held.bytes
	if more <= 0 {
		return nil
	}
	weight := held.fixedBytes // the positions of one key or prefix are not the caller's choice
	if held.hasSeveralKeys {
		weight = total
	}
	if err := t.pass.WeighFeed(weight); err != nil {
		return err
	}
	isInBudget, isInShare := c.feeds.overdrawShare(held.who, more)
	if !isInBudget && !t.mayExceedFeedBudget(isInShare) {
		c.feeds.release(held.who, more)
		c.feeds.noteShortage()
		return ErrTooManyFeeds
	}
	if held.bytes == 0 {
		c.openFeeds.Add(1)
	}
	held.bytes = total
	return nil
}

func (t *Ticket) measureRequest() int64 {
	if t.call.MeasureHead == nil {
		return t.arrived
	}
	return t.arrived + int64(t.call.MeasureHead())
}

// overdrawShare reserves n bytes in any case. It reports whether they fit into the budget, and into
// an equal share for each owner.
func (b *budget) overdrawShare(who Account, n int64) (isInBudget, isInShare bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.add(who, n)
	return b.free >= 0, b.held[who] <= b.size/int64(max(len(b.held), minFeedShares))
}

func (t *Ticket) mayExceedFeedBudget(isInShare bool) bool {
	c := t.controller
	// Users keep the larger shares of a time with fewer users, so their sum needs a bound too.
	if isInShare && c.feeds.reserved() <= maxFeedBudgets*c.feeds.size {
		return true
	}
	isExempt := t.call.Request == nil && !t.feed.hasSeveralKeys
	return (isInShare || isExempt) && (c.deps.IsMemoryExhausted == nil || !c.deps.IsMemoryExhausted())
}

func (t *Ticket) releaseFeed() {
	if t.feed.bytes > 0 {
		t.controller.feeds.release(t.feed.who, t.feed.bytes)
		t.controller.openFeeds.Add(-1)
		t.feed = feedHold{}
	}
}

// CountFeeds returns the number of open feeds.
func (c *Controller) CountFeeds() int64 { return c.openFeeds.Load() }

// WithOwnBudget returns a controller for background reads that must not wait for the memory that
// slow clients hold. Their responses have a separate budget of the given size.
func (c *Controller) WithOwnBudget(bytes int64) *Controller {
	return New(Config{ResponseBytes: bytes, AdmitLargest: true}, c.deps)
}

// HasToken reports whether the caller shares its user's limits with that user's other tokens.
func (t *Ticket) HasToken() bool { return t.terms.Account.Tokens }

// Slots limits concurrent scans. See slots.Pool for the contract.
type Slots interface {
	Acquire(ctx context.Context, user string) (release func(), _ error)
}

// AwaitScan waits for a slot in which to scan older records. The caller charges the scan, and then
// calls release. Errors: storage.ErrOverloaded.
//
// For a token, the current response is then a catch-up, which has a rate of its own. The debt of
// one web page thus delays the scans of its user's other pages, but not their new records.
func (t *Ticket) AwaitScan(ctx context.Context, pool Slots) (release func(), err error) {
	if !t.HasToken() {
		return pool.Acquire(ctx, t.Owner())
	}
	t.pass.SetCatchUp(true)
	repaying, cancel := context.WithTimeout(ctx, pageTimeout)
	defer cancel()
	for err == nil {
		if release, err = pool.Acquire(ctx, t.Owner()); err != nil {
			break
		}
		var debt time.Duration
		if _, debt = t.Allowance(); debt == 0 {
			return release, nil
		}
		release() // other users need the slot meanwhile
		if pause.For(repaying, min(debt, paceStep)) != nil {
			err = errCatchUpRate
		}
	}
	// The calls that wait in vain must not add to the debt, or it might never be repaid.
	t.pass.SetCatchUp(false)
	t.response.hasTimedOut = true
	return nil, err
}
