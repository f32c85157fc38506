package admission

import (
	"context"
	"time"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/storage"
)

const (
	// MinCharge makes small calls count, which cost the broker more than their bytes.
	MinCharge = 1 << 10
	// freeBytes of a request belong to the fixed cost of a call, like its headers. A user's
	// heartbeats and commits thus pass while its large requests hold its whole share.
	freeBytes = 4 << 10
	// reserveStep is the least by which a reservation grows.
	reserveStep = 32 << 10
	// paceStep is how often a throttled stream looks whether its limit was raised.
	paceStep = time.Second
)

// Ticket is one admitted call. Only the call's own goroutine may use it.
type Ticket struct {
	controller *Controller // nil for an internal call
	call       Call
	pass       Pass
	terms      Terms

	arrived int64 // bytes of the request, or of its decompressed form
	needed  int64 // memory of the request
	held    int64 // in the budget of requests or of guests

	reader   readerID
	response response
	page     *Page // of the current read, or nil

	authorized  bool
	isFollowing bool // see IsFollowing
	feed        feedHold
	charged     int // for the request, or for the current response
}

type ticketKey struct{}

// Internal returns a ticket for work of the broker itself, which needs no grant and has no budget.
func Internal() *Ticket { return &Ticket{pass: fixedTerms{}} }

// Background returns a ticket for work that outlives its request. It needs no grant, and its
// responses count against an account. Its last call must be ReleaseResponse.
func (c *Controller) Background(owner string) *Ticket {
	return &Ticket{
		controller: c, call: Call{Timeout: pageTimeout}, pass: fixedTerms{},
		terms: Terms{Account: Account{Owner: owner}},
	}
}

// From returns the ticket of the call that ctx belongs to. Outside a call it returns Internal.
func From(ctx context.Context) *Ticket {
	if t, ok := ctx.Value(ticketKey{}).(*Ticket); ok {
		return t
	}
	return Internal()
}

func (t *Ticket) adoptTerms() {
	switch t.terms = t.pass.Terms(); {
	case t.terms.Guest:
		t.terms.Account, t.terms.Small = Account{Owner: HostOf(t.call.Peer)}, true
	case t.terms.Account.Owner == "":
		t.terms.Account.Owner = t.call.Peer
	}
}

// Owner identifies the user, or else the connection, against which the call's resources count.
func (t *Ticket) Owner() string { return t.terms.Account.Owner }

// User returns the name of the caller's user, or "" unless the cluster enforces access control.
func (t *Ticket) User() string { return t.pass.Terms().Account.Owner }

// IsGuest reports whether no user with a suitable grant answers for the call.
func (t *Ticket) IsGuest() bool { return t.terms.Guest }

// ProducerScope returns the namespace of the caller's producer names, or "" for the shared one.
// It asks again, because the caller may have been identified only after its admission.
func (t *Ticket) ProducerScope() string { return t.pass.Terms().ProducerScope }

// HasCallLimit reports whether the call counts against a limit of open calls.
func (t *Ticket) HasCallLimit() bool { return t.pass.Terms().CallLimit }

// reserveAnnounced reserves what is known before the body is read.
func (t *Ticket) reserveAnnounced(ctx context.Context) error {
	if err := t.CheckSize(ctx, t.call.Size); err != nil {
		return err
	}
	switch {
	case t.call.Size == 0:
		return nil
	case !t.terms.Guest:
		return t.Prepay(ctx, max(t.call.Size, 0)+t.call.Workspace)
	case !t.controller.guests.tryAcquire(t.terms.Account, freeBytes):
		return ErrBudget
	}
	t.held = freeBytes // all that a guest may send
	return nil
}

// MaxSize returns the size above which CheckSize fails, unless a guest turns out to have a grant.
func (t *Ticket) MaxSize() int64 {
	if t.terms.Small {
		return int64(storage.LimitGuest.Max)
	}
	return int64(t.call.Limit.Max + t.call.Framing)
}

// CheckSize returns an error if a request of n bytes exceeds the limit of this call. Errors:
// *storage.LimitError, or the denial of a caller that lacks a grant for larger requests.
func (t *Ticket) CheckSize(ctx context.Context, n int64) error {
	if t.controller == nil {
		return nil
	}
	if t.terms.Guest && n > int64(storage.LimitGuest.Max) {
		// The grant may be newer than this broker's state.
		if err := t.pass.Reconsider(ctx); err != nil {
			return err
		}
		if !t.pass.Terms().Guest {
			t.releaseRequest()
			t.adoptTerms()
		}
	}
	switch {
	case n <= t.MaxSize():
		return nil
	case t.terms.Small:
		return storage.LimitGuest.Exceeded(0)
	}
	return t.call.Limit.Exceeded(0)
}

// Arrived notes that the request has reached a size, on the wire or decompressed. Errors: those of
// CheckSize.
func (t *Ticket) Arrived(ctx context.Context, size int64) error {
	t.arrived = max(t.arrived, size)
	return t.CheckSize(ctx, size)
}

// Reserve accounts for n more bytes of memory for the request, until the call ends. Call it before
// allocating them. It may wait for other calls to end. Errors: ErrBudget.
func (t *Ticket) Reserve(ctx context.Context, n int) error {
	t.needed += int64(n)
	if t.controller == nil || t.terms.Guest {
		return nil // CheckSize keeps the requests of guests small
	}
	return t.hold(ctx, t.needed, reserveStep)
}

// Prepay reserves n bytes ahead of the calls of Reserve that will need them. Asking for everything
// at once keeps large requests from each holding a part and waiting for the rest. Errors:
// ErrBudget.
func (t *Ticket) Prepay(ctx context.Context, n int64) error {
	if t.controller == nil || t.terms.Guest {
		return nil
	}
	return t.hold(ctx, t.needed+n, 0)
}

// findMissing returns what the reservation lacks for a request that needs total bytes.
func (t *Ticket) findMissing(total int64) int64 {
	return t.controller.requests.capCharge(t.terms.Account, total-freeBytes) - t.held
}

// hold raises the reservation to total bytes, by at least step.
func (t *Ticket) hold(ctx context.Context, total, step int64) error {
	more := t.findMissing(total)
	if more <= 0 {
		return nil
	}
	more = max(more, step)
	if !t.controller.requests.acquire(ctx, t.terms.Account, more, t.call.Timeout, t.held > 0) {
		return ErrBudget
	}
	t.held += more
	return nil
}

// Shrink reduces the reservation to the size of the request plus extra bytes. It is for a call that
// has dropped most of the decoded form, and now waits for other calls, which need memory too.
func (t *Ticket) Shrink(extra int) {
	keep := t.arrived + int64(extra)
	if spare := t.held - keep; spare > 0 && !t.terms.Guest {
		t.controller.requests.release(t.terms.Account, spare)
		t.held, t.needed = keep, keep
	}
}

func (t *Ticket) releaseRequest() {
	if t.terms.Guest {
		t.controller.guests.release(t.terms.Account, t.held)
	} else {
		t.controller.requests.release(t.terms.Account, t.held)
	}
	t.held = 0
}

// Received authorizes a request by the names in it: a message, or the *http.Request of an HTTP
// route. Only then is a write charged, so a denied call costs its user nothing.
func (t *Ticket) Received(ctx context.Context, request any) error {
	err := t.pass.Received(ctx, request)
	t.authorized = err == nil
	if err != nil {
		return err
	}
	if t.terms.Flow == Writes {
		t.Charge(int(t.arrived))
	}
	if t.terms.Flow != 0 {
		return t.CheckHealth()
	}
	return nil
}

// Authorize returns nil if the caller has a grant for an action on a name. ACLs do not count. It
// costs little if the call has been authorized for that already.
func (t *Ticket) Authorize(ctx context.Context, action access.Action, topic string) error {
	return t.pass.Authorize(ctx, access.Need{Actions: []access.Action{action}, Name: topic})
}

// Require is Authorize for any need.
func (t *Ticket) Require(ctx context.Context, need access.Need) error {
	return t.pass.Authorize(ctx, need)
}

// Permits reports whether the caller may see something that it has not named, such as the schema of
// a record. Its grants can be stale, and a refusal is not audited.
func (t *Ticket) Permits(need access.Need) bool { return t.pass.Permits(need) }

// MayReadKey reports whether the caller's token covers a stored key, or all keys if that is nil. It
// checks no grant.
func (t *Ticket) MayReadKey(key []byte) bool {
	keys := t.pass.Terms().Keys
	return keys == nil || keys.Read.Covers(key, nil)
}

// Token returns the caller's token in every mode, or nil if it has another credential.
func (t *Ticket) Token() *access.Proof { return t.pass.Terms().Token }

// Deny records a denial, and returns it unless the access mode lets the call pass.
func (t *Ticket) Deny(ctx context.Context, denial *access.Denial) error {
	return t.pass.Deny(ctx, denial)
}

// Expires returns when the caller's credential expires, or 0.
func (t *Ticket) Expires() storage.Time { return t.terms.Expires }

// LimitWait shortens a long poll, so that it ends when the caller's credential expires.
func (t *Ticket) LimitWait(wait time.Duration) time.Duration {
	if t.terms.Expires == 0 {
		return wait
	}
	return max(0, min(wait, time.Until(time.Unix(0, int64(t.terms.Expires)))))
}

// Prepaid returns a ticket for a part of the call that runs on another goroutine. The call must
// have reserved and charged that part already.
func (t *Ticket) Prepaid() *Ticket {
	part := t.Temporary()
	part.Waive()
	return part
}

// CheckHealth returns a retryable error while this broker is degraded. Otherwise a client would
// stay with a broker that serves some of its ranges, and never get the others.
func (t *Ticket) CheckHealth() error {
	if t.controller == nil {
		return nil
	}
	return context.Cause(t.controller.deps.WhileHealthy())
}

// WhileHealthy runs read, and interrupts it if the broker becomes degraded. It is not for writes,
// whose outcome would be lost.
func (t *Ticket) WhileHealthy(ctx context.Context, read func(context.Context) error) error {
	if t.controller == nil {
		return read(ctx)
	}
	healthy := t.controller.deps.WhileHealthy()
	if healthy.Err() == nil {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		defer context.AfterFunc(healthy, cancel)()
		if err := read(ctx); err == nil || healthy.Err() == nil {
			return err
		}
	}
	return context.Cause(healthy)
}

// Allowance returns one second of the caller's rate, in bytes, and how long it is in debt. Without
// a limit they are math.MaxInt and 0.
func (t *Ticket) Allowance() (bytes int, wait time.Duration) { return t.pass.Allowance() }

// Charge states that the request, or the current response, has cost at least total bytes. Each
// step reports what it knows, such as received or decoded bytes, and the largest figure counts.
func (t *Ticket) Charge(total int) {
	if total = max(total, MinCharge); total > t.charged {
		t.pass.Charge(total - t.charged)
		t.charged = total
	}
}

// ChargeWork counts computation that the call has caused, in addition to its bytes. Any goroutine
// may call it.
func (t *Ticket) ChargeWork(bytes int) { t.pass.Charge(bytes) }

// ChargeStored counts metadata that the call is about to add against the caller's write rate. It
// fails as overloaded while the caller is in debt. Any goroutine may call it.
func (t *Ticket) ChargeStored(bytes int) error { return t.pass.ChargeStored(bytes) }

// End releases the call's memory and audits it. It returns the result of the call.
func (t *Ticket) End(ctx context.Context, err error) error {
	if t.authorized && t.terms.Flow == Writes {
		t.Charge(int(t.arrived)) // a body that was authorized by its headers, and then failed
		onWire := t.arrived
		if t.call.Size > 0 { // arrived may be the decompressed size
			onWire = min(onWire, t.call.Size)
		}
		t.countTraffic("produce", 0, int(onWire))
	}
	t.releaseRequest()
	t.ReleaseResponse()
	t.releaseFeed()
	return t.pass.End(ctx, err)
}

// SetZone sets Call.Zone, for a protocol that has the caller's zone in the body of a request.
func (t *Ticket) SetZone(hint string) { t.call.Zone = hint }

// Zone returns the caller's zone, or "" unless it has named one that has a broker.
func (t *Ticket) Zone() string {
	if t.call.Zone == "" || t.controller.deps.Zones == nil {
		return ""
	}
	return t.controller.deps.Zones.Resolve(t.call.Zone)
}

// ZoneServer returns the base URL of a broker in the caller's zone, or "" if the caller should stay
// with this one. Guests learn no addresses, and a stream has sent its headers already.
func (t *Ticket) ZoneServer() string {
	if t.terms.Guest || t.call.Stream || t.Zone() == "" {
		return ""
	}
	return t.controller.deps.Zones.Recommend(t.Zone())
}

func (t *Ticket) countTraffic(purpose string, sent, received int) {
	if t.controller != nil && t.controller.deps.Zones != nil {
		t.controller.deps.Zones.Count(purpose, t.Zone(), sent, received)
	}
}
