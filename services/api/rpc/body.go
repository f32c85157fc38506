package rpc

import (
	"context"
	"crypto/x509"
	"encoding/binary"
	"errors"
	"io"
	"net/http"
	"os"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/storage"
)

const (
	// bodyIdleTimeout is how long a sender may pause. It is all the time that a guest has.
	bodyIdleTimeout = 30 * time.Second
	// minBodyRate, in bytes per second, is the least progress after bodyIdleTimeout of a body whose
	// announced size is reserved.
	minBodyRate = 4 << 10
	// discardTimeout bounds how long the rest of a refused body is read, and discardIdleTimeout how
	// long its sender may pause. A user's oversized body gets a further second per discardRate
	// bytes.
	discardTimeout     = 5 * time.Second
	discardIdleTimeout = 250 * time.Millisecond
	discardRate        = 256 << 10
	// bufferGrowth is the memory per message byte in Connect's buffer, which grows by doubling.
	bufferGrowth = 2
)

var errNotAdmitted = errors.New("read a request body before its admission")

// body is the body of an HTTP request. It can be read only with a ticket, which accounts for it.
type body struct {
	io.ReadCloser
	request *http.Request // nil outside a call
	control *http.ResponseController
	size    int64 // -1: unknown
	http1   bool
	// awaitsContinue means that the client sends nothing until the first read.
	awaitsContinue bool
	certificates   []*x509.Certificate // of a client of the API port
	// webText, if not nil, decodes the body. All sizes then count decoded bytes.
	webText *webTextReader
	// arrivedExpired means that the request had a timeout of less than minTimeout.
	arrivedExpired bool

	ctx    context.Context // of the admitted call
	ticket *admission.Ticket
	// ofMethod means that the body is the request of a Method.
	ofMethod bool
	// frame, if not nil, announces the size of that request.
	frame *frame
	// buffered means that the reader reserves its own buffer.
	buffered bool
	admitted time.Time
	until    time.Time
	// extraDiscard extends discardTimeout.
	extraDiscard time.Duration
	read         int64
	ended        bool

	sharedEncoding *SharedEncoding // of the message that is being sent, or nil
}

// frame is the start of a gRPC request, which has no Content-Length.
type frame struct {
	prefix    [5]byte // a compression flag and the length
	workspace int64
	prepaid   bool
}

type bodyKey struct{}

// guardBodies puts every request body behind admission, also on routes that never read it.
func guardBodies(h http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		b := &body{ReadCloser: r.Body, request: r, size: r.ContentLength, ended: true}
		r = r.WithContext(context.WithValue(r.Context(), bodyKey{}, b))
		if r.Body != nil && r.Body != http.NoBody && r.ContentLength != 0 {
			b.control, b.http1, b.ended = http.NewResponseController(w), r.ProtoMajor == 1, false
			b.awaitsContinue = r.Header.Get("Expect") != ""
			r.Body = b
			if b.http1 { // the server reads what a handler leaves
				_ = b.extendDeadline() // the first read reports a failure
			}
		}
		h.ServeHTTP(w, r)
	})
}

// bodyOf returns the body of the request that ctx belongs to.
func bodyOf(ctx context.Context) *body {
	if b, ok := ctx.Value(bodyKey{}).(*body); ok {
		return b
	}
	return &body{ended: true}
}

// IsGuest reports whether the request that ctx belongs to was admitted without a suitable grant.
func IsGuest(ctx context.Context) bool {
	ticket := bodyOf(ctx).ticket
	return ticket != nil && ticket.IsGuest()
}

// admit passes a call through admission, and lets its body be read.
func (b *body) admit(
	ctx context.Context, c *admission.Controller, call admission.Call,
) (context.Context, *admission.Ticket, error) {
	call.Size, call.Certificates = b.size, b.certificates
	if b.request != nil {
		call.MeasureHead = b.measureHead
	}
	ctx, ticket, err := c.Admit(ctx, call)
	b.ctx, b.ticket, b.admitted = ctx, ticket, time.Now()
	if limit, ok := errors.AsType[*storage.LimitError](err); ok && limit.Limit != storage.LimitGuest {
		b.extraDiscard = time.Duration(min(b.size, 2*int64(limit.Max))/discardRate) * time.Second
	}
	return ctx, ticket, wrapRefusal(err)
}

// measureHead returns the memory of the request's URL and headers.
func (b *body) measureHead() int {
	const entryOverhead = 16 // which copies multiply: see admission.Ticket.ReserveFeed
	n := len(b.request.RequestURI)
	for name, values := range b.request.Header {
		for _, v := range values {
			n += len(name) + len(v) + entryOverhead
		}
	}
	return n
}

// extendDeadline renews the idle timeout only when half of it has passed, because a body takes many
// reads.
func (b *body) extendDeadline() error {
	now := time.Now()
	if b.ticket != nil && (b.size > 0 || (b.frame != nil && b.frame.prepaid)) &&
		now.Sub(b.admitted) > bodyIdleTimeout+time.Duration(b.read/minBodyRate)*time.Second {
		return os.ErrDeadlineExceeded
	}
	if b.until.Sub(now) >= bodyIdleTimeout/2 || (!b.until.IsZero() && b.ticket.IsGuest()) {
		return nil
	}
	if err := b.control.SetReadDeadline(now.Add(bodyIdleTimeout)); err != nil {
		return err
	}
	b.until = now.Add(bodyIdleTimeout)
	return nil
}

// Read implements io.Reader.
func (b *body) Read(p []byte) (int, error) {
	if b.ticket == nil {
		return 0, errNotAdmitted
	}
	if b.ended {
		return b.readDecoded(p)
	}
	if err := b.extendDeadline(); err != nil {
		return 0, err
	}
	n, err := b.readDecoded(p)
	if err == errNotBase64 { // the body has not ended, so discard must read its rest
		b.awaitsContinue = false
		return 0, err
	}
	b.read, b.awaitsContinue, b.ended = b.read+int64(n), false, err != nil
	if err == io.EOF { // clear the deadline for the connection's next request
		if err := b.control.SetReadDeadline(time.Time{}); err != nil {
			return n, err
		}
	}
	refusal := b.ticket.Arrived(b.ctx, b.read)
	if refusal == nil && b.frame != nil {
		refusal = b.prepayFrame(p[:n])
	}
	if refusal == nil && !b.buffered {
		memory := n
		if b.ofMethod {
			memory *= bufferGrowth
		}
		refusal = b.ticket.Reserve(b.ctx, memory)
	}
	if refusal != nil {
		return 0, wrapRefusal(refusal)
	}
	return n, err
}

func (b *body) readDecoded(p []byte) (int, error) {
	if b.webText != nil {
		return b.webText.Read(p)
	}
	return b.ReadCloser.Read(p)
}

// prepayFrame takes the bytes that were read last. When they complete the prefix of a large
// message, it reserves the memory for that message at once, as admission does for a Content-Length.
func (b *body) prepayFrame(last []byte) error {
	f, before := b.frame, b.read-int64(len(last))
	if before >= int64(len(f.prefix)) {
		return nil
	}
	copy(f.prefix[before:], last)
	size := int64(binary.BigEndian.Uint32(f.prefix[1:]))
	if b.read < int64(len(f.prefix)) || size < largeBodyBytes || size > b.ticket.MaxSize() {
		return nil
	}
	memory := bufferGrowth * (int64(len(last)) + size)
	f.prepaid = true
	if f.prefix[0] == 0 { // otherwise the plain size is known only later
		memory += f.workspace
	}
	return b.ticket.Prepay(b.ctx, memory)
}

// discard lets an HTTP/1.1 client finish sending a request that was refused. Many read the response
// only after sending everything, and would get a connection reset instead of the error. The bytes
// are neither kept nor parsed.
func (b *body) discard() {
	if !b.http1 || b.ended {
		return
	}
	b.ended = true
	began := time.Now()
	for !b.awaitsContinue && time.Since(began) < discardTimeout+b.extraDiscard {
		if b.control.SetReadDeadline(time.Now().Add(discardIdleTimeout)) != nil {
			return
		}
		if _, err := io.CopyN(io.Discard, b.ReadCloser, 32<<10); err == io.EOF {
			_ = b.control.SetReadDeadline(time.Time{})
			return
		} else if err != nil {
			break
		}
	}
	_ = b.control.SetReadDeadline(began) // the server closes the connection instead of waiting
}

// wrapRefusal converts an error of admission to an *Error, which keeps its reason when Connect
// wraps it.
func wrapRefusal(err error) error {
	if limit, ok := errors.AsType[*storage.LimitError](err); ok {
		return tooLarge(limit.Limit)
	}
	switch {
	case err == nil, errors.As(err, new(*Error)):
		return err
	case errors.Is(err, admission.ErrBudget):
		return &Error{
			Reason: v1.Reason_OVERLOADED, Text: "too many request bytes are in flight; retry shortly",
			Retry: 50 * time.Millisecond, Cause: storage.ErrOverloaded,
		}
	}
	_, _, detail, _ := Describe(err)
	return &Error{
		Reason:   detail.GetReason(),
		Metadata: detail.GetMetadata(),
		Retry:    detail.GetRetryDelay().AsDuration(),
		Cause:    err,
	}
}
