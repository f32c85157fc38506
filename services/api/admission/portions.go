package admission

import "context"

// This file serves requests that are processed in portions. Such a request holds a buffer, and
// reserves and releases a workspace for each portion in it.

// ReserveLeaving is like Reserve, but waits until the account could also reserve headroom more
// bytes. A failure reserves nothing. Errors: ErrBudget.
//
// It prevents a deadlock of calls that each hold a buffer and wait for a workspace of at most
// headroom bytes: the last one that got its buffer has left room for its workspace.
func (t *Ticket) ReserveLeaving(ctx context.Context, n, headroom int) error {
	if t.TryReserve(n, headroom) {
		return nil
	}
	if err := t.Prepay(ctx, int64(n+headroom)); err != nil {
		return err
	}
	t.needed += int64(n + headroom)
	t.Release(headroom)
	return nil
}

// TryReserve is like ReserveLeaving, but does not wait.
func (t *Ticket) TryReserve(n, headroom int) bool {
	var more int64
	if t.controller != nil && !t.terms.Guest {
		more = t.findMissing(t.needed + int64(n))
	}
	if more > 0 {
		more = max(more, reserveStep)
		if !t.controller.requests.tryAcquireLeaving(t.terms.Account, more, int64(headroom)) {
			return false
		}
		t.held += more
	}
	t.needed += int64(n)
	return true
}

// Release returns n reserved bytes of the request, and all that are prepaid but unused.
func (t *Ticket) Release(n int) {
	t.needed -= int64(n)
	spare := t.held - max(t.needed-freeBytes, 0)
	if spare > 0 && !t.terms.Guest {
		t.controller.requests.release(t.terms.Account, spare)
		t.held -= spare
	}
}

// tryAcquireLeaving reserves n bytes if n+headroom are available.
func (b *budget) tryAcquireLeaving(who Account, n, headroom int64) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.take(who, n+headroom) {
		return false
	}
	b.add(who, -headroom)
	return true
}
