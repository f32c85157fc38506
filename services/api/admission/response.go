package admission

import (
	"context"
	"math"
	"math/bits"
	"slices"
	"sync"
	"time"
)

// maxPooled is the largest buffer that is pooled.
const maxPooled = 9 << 20

// buffers are the process-wide pools of request and response buffers, by the bit length of their
// size. With one pool, a small page of a slow reader could pin the buffer of a large request.
var buffers [bits.UintSize]sync.Pool

// Borrow returns an uninitialized buffer of n bytes. The caller reserves the memory first, and may
// call release once nothing refers to the buffer.
func Borrow(n int) (b []byte, release func()) {
	if n > maxPooled {
		return make([]byte, n), func() {}
	}
	pool := &buffers[bits.Len(uint(n))]
	pooled, _ := pool.Get().(*[]byte)
	if pooled == nil || cap(*pooled) < n {
		pooled = new(make([]byte, n))
	}
	return (*pooled)[:n], func() { pool.Put(pooled) }
}

// response is the memory of the response that a call is building or sending.
type response struct {
	holds       []hold
	releases    []func() // of its buffers
	pageBytes   int64    // the sum of the holds that belong to pages
	largePage   *Page    // the last page that was not small, or nil
	hasTimedOut bool
}

// hold is a reservation in the budget of responses.
type hold struct {
	who   Account
	bytes int64
	page  *Page // or nil
}

// Scratch returns an uninitialized buffer for n bytes of response data, or nil if the budget is
// exhausted. It is valid until the response is sent or released.
func (t *Ticket) Scratch(n int) []byte {
	if t.controller == nil {
		return make([]byte, n)
	}
	if !t.ReserveResponse(t.CostOf(n)) {
		return nil
	}
	b, release := Borrow(n)
	t.response.releases = append(t.response.releases, release)
	return b
}

// Temporary returns a ticket for buffers that the call frees before it responds, with
// ReleaseResponse. They count against the same account.
func (t *Ticket) Temporary() *Ticket {
	return &Ticket{controller: t.controller, call: t.call, pass: t.pass, terms: t.terms, page: t.page}
}

// CostOf returns the memory that n bytes of data take together with their encoded form.
func (t *Ticket) CostOf(n int) int { return n * int(t.call.ResponseCost) }

// ReserveResponse accounts for n bytes of memory until the response is sent or released. It returns
// false if the budget is exhausted. It does not wait, because a page can end early instead.
func (t *Ticket) ReserveResponse(n int) bool {
	if t.controller == nil || n <= 0 {
		return true
	}
	r, next := &t.response, hold{t.terms.Account, int64(n), t.page}
	if t.page != nil {
		if !t.page.reserve(next.bytes) {
			return false
		}
		next.who.readers = t.page.readers
		r.pageBytes += next.bytes
	} else {
		next.bytes = t.controller.responses.capCharge(next.who, next.bytes)
		if !t.controller.responses.tryAcquire(next.who, next.bytes) {
			t.controller.responses.noteShortage()
			return false
		}
	}
	if last := len(r.holds) - 1; last >= 0 && r.holds[last].page == next.page && r.holds[last].who == next.who {
		r.holds[last].bytes += next.bytes
	} else {
		r.holds = append(r.holds, next)
	}
	return true
}

// ReleaseResponse frees the memory of the response, which must not be used afterwards.
func (t *Ticket) ReleaseResponse() {
	t.releaseFrom(0, 0, 0)
	t.response.hasTimedOut, t.response.largePage = false, nil
	if p := t.page; p != nil && p.ticket == t {
		p.firstHold, p.firstBuffer, p.earlier = 0, 0, 0
	}
}

// KeepEncoded frees the buffers of a response that has been encoded into n other bytes, and reduces
// its reservation to those.
func (t *Ticket) KeepEncoded(n int) { t.releaseFrom(0, 0, int64(n)) }

// releaseFrom frees the buffers and the holds from the given indexes on, except for keep bytes.
func (t *Ticket) releaseFrom(firstHold, firstBuffer int, keep int64) {
	r := &t.response
	for _, release := range r.releases[firstBuffer:] {
		release()
	}
	r.releases = slices.Delete(r.releases, firstBuffer, len(r.releases))
	kept := r.holds[:firstHold]
	for _, h := range r.holds[firstHold:] {
		freed := max(h.bytes-keep, 0)
		t.controller.responses.release(h.who, freed)
		if h.page != nil {
			h.page.held -= freed
			r.pageBytes -= freed
		}
		h.bytes -= freed
		keep -= h.bytes
		if h.bytes > 0 {
			kept = append(kept, h)
		}
	}
	r.holds = kept
}

// Sending must be called before each response. It authorizes a read again (INV-O9).
func (t *Ticket) Sending(ctx context.Context) error { return t.pass.Sending(ctx) }

// Waive makes the next response free. It is for a heartbeat, or for a response without records to a
// caller in debt, which could otherwise never repay it.
func (t *Ticket) Waive() { t.charged = math.MaxInt }

// Discard ends a response of a stream that is not sent, so that the next is charged on its own.
func (t *Ticket) Discard() {
	t.ReleaseResponse()
	t.charged = 0
	if t.HasToken() {
		t.pass.SetCatchUp(false)
	}
}

// IsFollowing reports whether the call is a stream that reads records, and has sent a response.
func (t *Ticket) IsFollowing() bool { return t.isFollowing }

// Sent must be called after each response, with its size. It delays a stream while its caller is in
// debt.
func (t *Ticket) Sent(ctx context.Context, bytes int) {
	if p := t.response.largePage; p != nil {
		t.controller.responses.noteSent(p, bytes)
	}
	if t.call.Stream {
		t.ReleaseResponse() // the stream may now wait for records, or for its rate limit
	}
	if t.terms.Flow != Reads {
		return
	}
	t.isFollowing = t.call.Stream
	t.Charge(bytes)
	t.charged = 0
	if t.HasToken() {
		t.pass.SetCatchUp(false)
	}
	t.countTraffic("fetch", bytes, 0)
	for t.call.Stream {
		_, wait := t.Allowance()
		if wait == 0 {
			return
		}
		select {
		case <-time.After(min(wait, paceStep)):
		case <-ctx.Done():
			return
		case <-t.controller.deps.Closing:
			return
		}
	}
}
