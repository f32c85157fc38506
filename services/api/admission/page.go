package admission

import (
	"context"
	"math"
	"time"

	"github.com/malachilog/malachi/storage"
)

const (
	// While memory is short, a page gets 1/pageFraction of what its topic's readers can still
	// reserve, but at least minPageBytes of records.
	pageFraction = 64
	minPageBytes = 32 << 10
	// pageTimeout is how long a page waits for the memory of its first batch. It must be shorter
	// than the time that clients allow beyond the wait of a long poll.
	pageTimeout = 5 * time.Second
)

// Page accounts for the memory of one read of a topic. Until End, the reservations of its ticket,
// and of that ticket's temporary ones, count against the share of the topic's readers.
type Page struct {
	ticket  *Ticket
	readers readers
	// The lengths of the response's lists when the page began.
	firstHold, firstBuffer int

	earlier  int64     // held by the response's other pages
	held     int64     // by the page's tickets
	credit   int64     // reserved by AwaitMemory, and not yet used
	needed   int64     // held, plus the reservation that was last refused; 0 if none was
	deadline time.Time // of all waits; zero before the first
	ended    time.Time // set only for response.largePage
}

// BeginPage starts a read of a topic. The caller must call End.
func (t *Ticket) BeginPage(topic storage.TopicUID) *Page {
	r := &t.response
	p := &Page{ticket: t, firstHold: len(r.holds), firstBuffer: len(r.releases), earlier: r.pageBytes}
	if t.controller != nil {
		p.readers = readers{user: t.User(), tokens: t.terms.Account.Tokens, topic: topic}
		t.page = p
	}
	return p
}

// End leaves the page's memory to the response.
func (p *Page) End() {
	if p.ticket.controller != nil {
		p.releaseCredit()
		p.ticket.page = nil
		if p.ticket.response.largePage == p {
			p.ended = time.Now()
		}
	}
}

// accountFor returns the account for a reservation that brings the page to a total size.
func (p *Page) accountFor(total int64) Account {
	who := p.ticket.terms.Account
	who.readers = p.readers
	who.isSmall = p.earlier+total <= smallUsageLimit
	return who
}

// Limit returns how many bytes of records the page should have. It is math.MaxInt unless a quarter
// of the budget is in use.
func (p *Page) Limit() int {
	if p.ticket.controller == nil {
		return math.MaxInt
	}
	who := p.ticket.terms.Account
	who.readers = p.readers
	b := p.ticket.controller.responses
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.size-b.free < b.size/4 {
		return math.MaxInt
	}
	if b.mustQueue(who, b.waiting) {
		return minPageBytes
	}
	return int(max(b.findRoom(who)/pageFraction/max(p.ticket.call.ResponseCost, 1), minPageBytes))
}

// IsResponseFull reports whether the response's earlier pages have reached Limit. A response with
// many partitions thus shrinks like a single page.
func (p *Page) IsResponseFull() bool {
	return p.earlier > 0 && p.earlier/max(p.ticket.call.ResponseCost, 1) >= int64(p.Limit())
}

// reserve takes n bytes from the credit, and the rest from the budget.
func (p *Page) reserve(n int64) bool {
	who, missing := p.accountFor(p.held+n), n-p.credit
	if missing > 0 && !p.tryAcquire(who, missing) {
		p.needed = p.held + n
		return false
	}
	p.credit = max(p.credit-n, 0)
	p.held += n
	if !who.isSmall {
		p.ticket.response.largePage = p
	}
	return true
}

func (p *Page) tryAcquire(who Account, n int64) bool {
	b := p.ticket.controller.responses
	if b.tryAcquire(who, n) {
		return true
	}
	who.overtakes = b.mayOvertake(p, who)
	return who.overtakes && b.tryAcquire(who, n)
}

// LacksMemory reports whether a reservation was refused since the last wait.
func (p *Page) LacksMemory() bool { return p.needed > 0 }

// AwaitMemory is for a page that has failed for lack of memory. It discards the page, waits for as
// much memory as the page had asked for, and reports whether to read again. A response that already
// has the records of another page does not wait, because sending it frees memory.
func (p *Page) AwaitMemory(ctx context.Context) bool {
	t, needed := p.ticket, p.needed
	// A page that held memory while it waited could deadlock with others.
	p.Keep(0)
	p.releaseCredit()
	b, who := t.controller.responses, p.accountFor(needed)
	charge := b.capCharge(who, needed)
	canEverFit := charge <= findCapacity(b.size, who)
	if !canEverFit || p.earlier > 0 || t.response.hasTimedOut || t.call.Timeout <= 0 {
		return false
	}
	// A later step of the read, such as decompression, does not lose its place in the queue.
	isInProgress := !p.deadline.IsZero()
	if !isInProgress {
		p.deadline = time.Now().Add(pageTimeout)
	}
	timeout := time.Until(p.deadline)
	if timeout <= 0 || !b.acquire(ctx, who, charge, timeout, isInProgress) {
		t.response.hasTimedOut = true
		return false
	}
	// Counting the rest ends the page early. Most of it is freed once the page is encoded.
	b.overdraw(who, needed-charge)
	p.credit, p.needed = needed, 0
	return true
}

// HasTimedOut reports whether a page of the current response has waited in vain, for memory or for
// its turn to scan.
func (t *Ticket) HasTimedOut() bool { return t.response.hasTimedOut }

// Keep frees the page's buffers, and reduces its reservation to at most n bytes. Nothing may refer
// to those buffers afterwards.
func (p *Page) Keep(n int) {
	if p.ticket.controller != nil {
		p.ticket.releaseFrom(p.firstHold, p.firstBuffer, int64(n))
	}
}

func (p *Page) releaseCredit() {
	p.ticket.controller.responses.release(p.accountFor(0), p.credit)
	p.credit = 0
}
