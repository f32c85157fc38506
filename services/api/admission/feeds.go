package admission

import (
	"context"
	"fmt"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/storage"
)

// The memory of a waiting feed is for its goroutines, its buffers and the positions of its cursor.
const (
	bytesPerFeed      = 64 << 10
	includedPositions = 32
	bytesPerPosition  = 320
)

var (
	// ErrTooManyFeeds refuses a feed for which no memory is free. It is a storage.ErrOverloaded.
	ErrTooManyFeeds = fmt.Errorf("this broker has no memory for another feed; retry at another broker, "+
		"or raise its setting `memory`: %w", storage.ErrOverloaded)

	errCatchUpRate = fmt.Errorf("the tokens of this user are scanning older records at its limit of "+
		"read_bytes_per_second; retry, or enable the topic's key_index: %w", storage.ErrOverloaded)
)

// ReserveFeed counts the call as a feed until it ends. It never waits. Repeating it reserves more
// only if the cursor has more positions. Errors: ErrTooManyFeeds.
//
// An HTTP route must fit in the budget of feeds. RPCs were released without a limit, so they
// may exceed the budget for as long as the process has memory.
func (t *Ticket) ReserveFeed(positions int) error {
	more := bytesPerFeed + bytesPerPosition*int64(max(0, positions-includedPositions)) - t.feedBytes
	if t.controller == nil || more <= 0 {
		return nil
	}
	c := t.controller
	// One user often owns all feeds, so this budget has no quota for each owner.
	c.feeds.overdraw(t.terms.Account, more)
	if c.feeds.reserved() > c.feeds.size && !t.mayExceedFeedBudget() {
		c.feeds.release(t.terms.Account, more)
		c.feeds.noteShortage()
		return ErrTooManyFeeds
	}
	if t.feedBytes == 0 {
		c.openFeeds.Add(1)
	}
	t.feedBytes += more
	return nil
}

func (t *Ticket) mayExceedFeedBudget() bool {
	isRPC, isExhausted := t.call.Request == nil, t.controller.deps.IsMemoryExhausted
	return isRPC && (isExhausted == nil || !isExhausted())
}

func (t *Ticket) releaseFeed() {
	if t.feedBytes > 0 {
		t.controller.feeds.release(t.terms.Account, t.feedBytes)
		t.controller.openFeeds.Add(-1)
		t.feedBytes = 0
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
