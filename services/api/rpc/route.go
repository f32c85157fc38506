package rpc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	"connectrpc.com/connect/v2"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc/decompress"
	"github.com/malachilog/malachi/storage"
)

// TopicHeader names the topic of a request whose protocol has no field for it.
const TopicHeader = "Malachi-Topic"

// GapHeader tells the client of an HTTP route that records were lost.
const GapHeader = "Malachi-Gap"

const (
	// A body of largeBodyBytes or more reserves its route's workspace at admission.
	largeBodyBytes = 1 << 20
	// uploadMemoryTimeout is how long such a body waits for memory over HTTP/1.1, where waiting
	// delays no other request, and a refusal may waste the upload.
	uploadMemoryTimeout = 20 * time.Second
	// firstBufferBytes is the initial buffer for a body of unknown size.
	firstBufferBytes = 4 << 10
)

// Route is a plain HTTP route of the API port. It passes the same admission and metrics as an RPC.
type Route struct {
	// Pattern is an http.ServeMux pattern with a method. It also names the route's access rule.
	Pattern string
	// Limit bounds the body. It is required.
	Limit storage.Limit
	// Workspace is the most memory that Serve reserves besides the body.
	Workspace int64
	// Serve handles an authorized request. read returns the decompressed body, which Serve may
	// modify but not keep; it fails if the caller has lost its rights meanwhile. If Serve returns
	// an error, it must not have responded.
	Serve func(w http.ResponseWriter, r *http.Request, read func() ([]byte, error)) error
	// Fail responds with an error of Serve or of a guard. See Describe.
	Fail func(http.ResponseWriter, *http.Request, error)
	// Refused, if not nil, receives each such error, and the refusals of a host or an origin.
	Refused RefusalFunc
}

// Method is an RPC of another project's API, such as OTLP. Its handler must receive the request as
// an emptypb.Empty, whose unknown fields are the undecoded message.
type Method struct {
	connect.Method
	// Limit bounds the request.
	Limit storage.Limit
	// Workspace is the most memory that the handler reserves besides the request.
	Workspace int64
	// Refused, if not nil, receives each failed call as a *connect.Error.
	Refused RefusalFunc
}

func (s *server) handleRoute(route Route) http.Handler {
	if route.Limit.Max == 0 {
		panic("rpc: route " + route.Pattern + " has no size limit")
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if s.Origins.isForeignPage(r) {
			denyCrossSite(w, r)
			return
		}
		call := admission.Call{
			Route:        route.Pattern,
			Peer:         r.RemoteAddr,
			Header:       r.Header,
			Request:      r,
			Limit:        route.Limit,
			Timeout:      memoryTimeout,
			ResponseCost: binaryCost,
		}
		if r.ContentLength >= largeBodyBytes && r.ProtoMajor == 1 {
			call.Timeout = uploadMemoryTimeout
		}
		if r.ContentLength >= largeBodyBytes && contentEncoding(r) == "" { // otherwise the size is known only later
			call.Workspace = route.Workspace + 1 // see readAll
		}
		err := s.serve(r.Context(), call, func(ctx context.Context, ticket *admission.Ticket) error {
			if err := ticket.Received(ctx, r); err != nil {
				return err
			}
			release := func() {}
			defer func() { release() }()
			return route.Serve(w, r.WithContext(ctx), func() (data []byte, err error) {
				if data, release, err = s.readBody(ctx, r, route.Workspace); err != nil {
					return nil, err
				}
				return data, ticket.Received(ctx, r) // the body can take any time
			})
		})
		reportOutcome(r.Context(), err)
		if err != nil {
			if code, _, _, _ := Describe(err); code == connect.CodeUnauthenticated {
				w.Header().Set("WWW-Authenticate", "Bearer")
			}
			route.Fail(w, r, err)
		}
	})
}

// contentEncoding returns the declared compression of a body, or "" if it has none.
func contentEncoding(r *http.Request) string {
	switch encoding := strings.ToLower(r.Header.Get("Content-Encoding")); encoding {
	case "identity":
		return ""
	case "x-gzip":
		return decompress.Gzip
	default:
		return encoding
	}
}

// readBody returns the decompressed body of a Route's request. It recognizes gzip also without
// Content-Encoding. The bytes are valid until release is called, which is never nil.
func (s *server) readBody(
	ctx context.Context,
	r *http.Request,
	workspace int64,
) (data []byte, release func(), err error) {
	encoding := contentEncoding(r)
	if encoding != "" && encoding != decompress.Gzip && encoding != decompress.Zstd && encoding != decompress.Deflate {
		return nil, func() {}, Fail(v1.Reason_INVALID_ARGUMENT, nil,
			"Content-Encoding %.40q: want zstd, deflate, gzip or none", encoding)
	}
	b := bodyOf(ctx)
	data, release, err = b.readAll()
	if err != nil || len(data) == 0 || (encoding == "" && !decompress.IsGzip(data)) {
		return data, release, err
	}
	plain, err := s.gunzip.inflate(ctx, b.ticket, cmp.Or(encoding, decompress.Gzip), data, workspace)
	if e, ok := errors.AsType[*Error](err); ok && e.Reason == v1.Reason_INVALID_ARGUMENT && encoding == "" {
		return data, release, nil // it only starts like gzip, so the route decides
	}
	return plain, release, err
}

// readAll allocates once for a body of known size, and doubles its buffer otherwise.
func (b *body) readAll() (data []byte, release func(), err error) {
	b.buffered, release = true, func() {}
	room := int(b.size) + 1 // so that the read which finds the end has space
	if b.size < 0 {
		room = firstBufferBytes
	}
	for n := 0; !b.ended; {
		if n == cap(data) {
			if err := b.ticket.Reserve(b.ctx, room-n); err != nil {
				return nil, release, wrapRefusal(err)
			}
			larger, releaseLarger := admission.Borrow(room)
			copy(larger, data)
			release()
			data, release = larger[:n:room], releaseLarger
			room = min(2*room, max(int(b.ticket.MaxSize()), room)+1)
		}
		m, err := b.Read(data[n:cap(data)])
		n += m
		data = data[:n]
		switch {
		case errors.As(err, new(*Error)):
			return nil, release, err
		case err != nil && err != io.EOF:
			return nil, release, fmt.Errorf("the request body did not arrive completely: %w", storage.ErrUnavailable)
		}
	}
	return data, release, nil
}

// Guard returns a wrapper that admits the requests of one pattern on the operations port.
func Guard(c *admission.Controller) func(pattern string, next http.Handler) http.Handler {
	return func(pattern string, next http.Handler) http.Handler {
		return guardBodies(admitPlain(c, admission.Call{Route: pattern, Limit: storage.LimitRequest}, next, writeText))
	}
}

// admitPlain admits the requests of a handler that reports its own errors. call is a template.
func admitPlain(
	c *admission.Controller,
	call admission.Call,
	next http.Handler,
	fail func(http.ResponseWriter, *http.Request, error),
) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		call, b := call, bodyOf(r.Context())
		call.Peer, call.Header = r.RemoteAddr, r.Header
		ctx, ticket, err := b.admit(r.Context(), c, call)
		if err == nil {
			defer func() { _ = ticket.End(ctx, nil) }()
			err = cmp.Or(ticket.Received(ctx, r), b.checkExpiry())
		}
		if err != nil {
			b.discard()
			fail(w, r, err)
			return
		}
		next.ServeHTTP(w, r)
	})
}

// writeText responds with a refusal as plain text.
func writeText(w http.ResponseWriter, _ *http.Request, err error) {
	code, text, _, _ := Describe(err)
	status := http.StatusServiceUnavailable
	switch code {
	case connect.CodeUnauthenticated:
		w.Header().Set("WWW-Authenticate", "Bearer")
		status = http.StatusUnauthorized
	case connect.CodePermissionDenied:
		status = http.StatusForbidden
	case connect.CodeResourceExhausted:
		status = http.StatusTooManyRequests
	}
	http.Error(w, text, status)
}

// router is a mux that remembers its patterns, so that each can be checked for an access rule.
type router struct {
	mux      *http.ServeMux
	patterns []string
	// wrap is applied to the handlers that are added from now on.
	wrap func(http.Handler) http.Handler
}

// Handle implements connecthttp.ServeMux.
func (r *router) Handle(pattern string, h http.Handler) {
	r.patterns = append(r.patterns, pattern)
	r.mux.Handle(pattern, r.wrap(h))
}
