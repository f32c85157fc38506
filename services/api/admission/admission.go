// Package admission is the one path by which a request of any protocol enters a broker. A protocol
// only frames messages, and takes these steps in order:
//
//  1. Controller.Admit identifies the caller, applies its limits, and reserves the announced size.
//  2. Ticket.Arrived and Ticket.Reserve account for the bytes that are read and decoded.
//  3. Ticket.Received authorizes the names in the request, and charges a write.
//  4. Ticket.Scratch reserves a response, and Ticket.Sending and Ticket.Sent frame its sending.
//  5. Ticket.End releases everything, and Controller.Conclude counts a refusal.
//
// Memory is counted per user, over all connections and protocols. A Gate decides who may do what,
// and meters the rates. The package starts no goroutines and keeps no durable state.
package admission

import (
	"context"
	"crypto/x509"
	"fmt"
	"math"
	"net"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/storage"
)

// Default sizes of the memory budgets, which suit a broker with 2 GiB.
const (
	defaultRequestBytes  = 384 << 20
	defaultResponseBytes = 512 << 20
	defaultFeedBytes     = 512 << 20
	guestBytes           = 8 << 20
)

// ErrBudget refuses a request for which no memory is free. It is a storage.ErrOverloaded.
var ErrBudget = fmt.Errorf("too many request bytes are in flight: %w", storage.ErrOverloaded)

// Call describes a request before its body is read.
type Call struct {
	// Route is the procedure of an RPC, the pattern of an HTTP route, or "kafka/" and an API.
	Route  string
	Peer   string // IP address and port
	Header interface{ Get(string) string }
	// URLToken is the credential in the URL of an event stream, or "". It overrides the header.
	URLToken string
	// Password is the outcome of a sign-in with a password, or nil. It overrides the header.
	Password *access.Proof
	// Certificates are those that the client has presented, unverified. They identify a caller that
	// has no other credential.
	Certificates []*x509.Certificate
	// Zone is the caller's zone as it was sent, or "".
	Zone string
	// Request is the *http.Request of an HTTP route, whose names are known before its body.
	Request any
	// MeasureHead, if not nil, returns the size of the request's URL and headers.
	MeasureHead func() int
	// Stream means that the call can send more than one response.
	Stream bool
	// Public means that the route bypasses the gate, so that every caller is a guest.
	Public bool
	// Nested means that the call is a part of another, which already counts as an open call.
	Nested bool

	// Limit bounds the request, before and after decompression. It is required. Framing is how many
	// further bytes the protocol may wrap around it.
	Limit   storage.Limit
	Framing int
	// Size is the announced length of the body, or -1 if it is unknown.
	Size int64
	// Workspace is reserved together with Size, so that the request is not refused after its
	// upload.
	Workspace int64
	// Timeout is how long each reservation of the request may wait for memory. If it is 0, pages
	// do not wait either.
	Timeout time.Duration
	// ResponseCost is the memory that one byte of response data takes in this encoding.
	ResponseCost int64
}

// Flow says in which direction a call moves records.
type Flow uint8

// The flows. The zero value is a call without records.
const (
	Writes Flow = iota + 1
	Reads
)

// Terms are the conditions under which a Gate admits a call.
type Terms struct {
	// Account holds the call's memory. Without an owner, that is the connection.
	Account Account
	// Guest means that no user answers for the call, or none with a grant of the route's kind.
	Guest bool
	// Small limits the request to storage.LimitGuest. It is implied by Guest.
	Small bool
	Flow  Flow
	// CallLimit means that the call counts against a limit of open calls.
	CallLimit bool
	// ProducerScope is the namespace of the caller's producer names, or "" for the shared one.
	ProducerScope string
	// Expires is when the caller's credential expires, or 0.
	Expires storage.Time
	// Keys is set if the caller may use only some keys.
	Keys *access.KeyScope
	// Token is the caller's token in every mode, or nil.
	Token *access.Proof
}

// Gate identifies, authorizes and meters calls. Package gate implements it.
type Gate interface {
	// Admit identifies the caller. The call continues with the returned context.
	Admit(context.Context, Call) (context.Context, Pass, error)
}

// Pass follows one admitted call. An error ends the call.
type Pass interface {
	Terms() Terms
	// Reconsider is called before a guest's request is refused for its size. It returns the denial
	// to report instead, or nil with possibly better Terms.
	Reconsider(context.Context) error
	// Received authorizes a decoded request. Authorize adds one more need to the call.
	Received(ctx context.Context, request any) error
	Authorize(context.Context, access.Need) error
	// Deny records a denial that only the handler can decide, and returns it if the mode enforces
	// it.
	Deny(context.Context, *access.Denial) error
	// WeighFeed returns an error if the caller may not hold a feed with that much memory.
	WeighFeed(bytes int64) error
	// Permits reports whether the caller meets a need, by the cached grants. It audits nothing.
	Permits(access.Need) bool
	// Sending authorizes the call again before a response.
	Sending(context.Context) error
	// Allowance returns the bytes per second of the call's flow, and how long the caller is in
	// debt.
	Allowance() (bytes int, wait time.Duration)
	// Charge counts bytes against the rate of the call's flow.
	Charge(bytes int)
	// SetCatchUp makes Allowance and Charge use the rate for catch-ups, or the usual rate again.
	SetCatchUp(bool)
	// ChargeStored counts metadata that the call adds, or refuses a caller that is in debt.
	ChargeStored(bytes int) error
	// End must be called once, with the handler's result. It returns the result of the call.
	End(context.Context, error) error
}

// fixedTerms is a Pass that allows everything.
type fixedTerms Terms

func (p fixedTerms) Terms() Terms                               { return Terms(p) }
func (fixedTerms) Reconsider(context.Context) error             { return nil }
func (fixedTerms) Received(context.Context, any) error          { return nil }
func (fixedTerms) Authorize(context.Context, access.Need) error { return nil }
func (fixedTerms) Deny(context.Context, *access.Denial) error   { return nil }
func (fixedTerms) WeighFeed(int64) error                        { return nil }
func (fixedTerms) Permits(access.Need) bool                     { return true }
func (fixedTerms) Sending(context.Context) error                { return nil }
func (fixedTerms) Allowance() (int, time.Duration)              { return math.MaxInt, 0 }
func (fixedTerms) Charge(int)                                   {}
func (fixedTerms) SetCatchUp(bool)                              {}
func (fixedTerms) ChargeStored(int) error                       { return nil }
func (fixedTerms) End(_ context.Context, err error) error       { return err }

// Zones locates callers and counts their traffic. See zones.Map for the contracts.
type Zones interface {
	Resolve(hint string) string
	Recommend(zone string) string
	Count(purpose, zone string, sent, received int)
}

// Config holds the sizes of the memory budgets, in bytes. Zero values stand for the defaults.
type Config struct {
	RequestBytes, ResponseBytes, FeedBytes int64
	// AdmitLargest lets one call at a time exceed a budget, if the call fits the default size.
	AdmitLargest bool
}

// Deps are the collaborators of a Controller. All are optional.
type Deps struct {
	// Gate decides about every call that is not public. Nil admits all.
	Gate Gate
	// Zones is used only for authorized calls. Nil ignores the zones of callers.
	Zones Zones
	// WhileHealthy returns a context that is canceled, with the error to report, while this broker
	// must not serve records.
	WhileHealthy func() context.Context
	// IsMemoryExhausted reports whether the process has no room left: see Ticket.ReserveFeed.
	IsMemoryExhausted func() bool
	// OnRefusal is called by Conclude. It must not block.
	OnRefusal func(Refusal)
	// Closing is closed when the broker drains.
	Closing <-chan struct{}
}

// Controller admits the calls of all protocols. It is safe for concurrent use.
type Controller struct {
	deps                               Deps
	requests, responses, guests, feeds *budget
	streams                            atomic.Uint64 // admitted so far
	openFeeds                          atomic.Int64
}

// New returns a controller.
func New(cfg Config, deps Deps) *Controller {
	if cfg.RequestBytes == 0 {
		cfg.RequestBytes = defaultRequestBytes
	}
	if cfg.ResponseBytes == 0 {
		cfg.ResponseBytes = defaultResponseBytes
	}
	if cfg.FeedBytes == 0 {
		cfg.FeedBytes = defaultFeedBytes
	}
	if deps.WhileHealthy == nil {
		deps.WhileHealthy = context.Background
	}
	c := &Controller{
		deps: deps, requests: newBudget(cfg.RequestBytes), responses: newBudget(cfg.ResponseBytes),
		guests: newBudget(guestBytes), feeds: newBudget(cfg.FeedBytes),
	}
	if cfg.AdmitLargest {
		c.requests.fullSize = defaultRequestBytes
		c.responses.fullSize = defaultResponseBytes
	}
	return c
}

// Admit identifies the caller and reserves the memory of its request. The call continues with the
// returned context, and must end with Ticket.End. Errors: *access.Denial, *storage.LimitError,
// ErrBudget, and those of the gate.
func (c *Controller) Admit(ctx context.Context, call Call) (context.Context, *Ticket, error) {
	if call.Limit.Max == 0 {
		return nil, nil, fmt.Errorf("route %s has no size limit", call.Route)
	}
	t := &Ticket{controller: c, call: call, pass: fixedTerms{Guest: call.Public}, reader: readerID{peer: call.Peer}}
	if call.Stream {
		t.reader.stream = c.streams.Add(1)
	}
	if c.deps.Gate != nil && !call.Public {
		var err error
		if ctx, t.pass, err = c.deps.Gate.Admit(ctx, call); err != nil {
			return nil, nil, err
		}
	}
	t.adoptTerms()
	if err := t.reserveAnnounced(ctx); err != nil {
		return nil, nil, t.End(ctx, err)
	}
	return context.WithValue(ctx, ticketKey{}, t), t, nil
}

// ReserveCredential reserves n bytes of the guests' budget, for a protocol in which a credential is
// a message of its own. Errors: ErrBudget.
func (c *Controller) ReserveCredential(peer string, n int) (release func(), _ error) {
	who := Account{Owner: HostOf(peer)}
	if !c.guests.tryAcquire(who, int64(n)) {
		return nil, ErrBudget
	}
	return func() { c.guests.release(who, int64(n)) }, nil
}

// Reserved returns the bytes that calls hold now, by budget.
func (c *Controller) Reserved() map[string]int64 {
	return map[string]int64{
		"requests": c.requests.reserved(), "responses": c.responses.reserved(), "guests": c.guests.reserved(),
		"feeds": c.feeds.reserved(),
	}
}

// HostOf returns the IP address of a peer.
func HostOf(peer string) string {
	if host, _, err := net.SplitHostPort(peer); err == nil {
		return host
	}
	return peer
}

// Filter reports whether a list may show a consumer group, or the topic itself if group is empty.
type Filter func(topic, group string) bool

type listFilterKey struct{}

// WithListFilter restricts what lists show to the caller.
func WithListFilter(ctx context.Context, visible Filter) context.Context {
	return context.WithValue(ctx, listFilterKey{}, visible)
}

// ListFilter returns the caller's filter. Lists must apply it before paging, because page tokens
// contain names.
func ListFilter(ctx context.Context) Filter {
	if visible, ok := ctx.Value(listFilterKey{}).(Filter); ok {
		return visible
	}
	return func(string, string) bool { return true }
}
