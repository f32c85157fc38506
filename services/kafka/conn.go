package kafka

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"runtime"
	"time"

	"github.com/twmb/franz-go/pkg/kbin"
	"github.com/twmb/franz-go/pkg/kmsg"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/internal/panics"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/kafka/internal/pipeline"
	"github.com/malachilog/malachi/storage"
)

const (
	// idleTimeout is Kafka's default of connections.max.idle.ms. Clients close a minute earlier.
	idleTimeout = 10 * time.Minute
	// firstRequestTimeout is short, because the connection limit is shared with the API.
	firstRequestTimeout = 10 * time.Second
	// A body must arrive within bodyTimeout, plus a second for each minBodyRate bytes. bodyTimeout
	// also limits a TLS handshake.
	bodyTimeout, minBodyRate = 30 * time.Second, 64 << 10
	// admitTimeout is how long a request is delayed for its user's limits or for memory.
	admitTimeout = time.Minute
	// lingerTimeout is how long a closing connection waits for its client to read a response.
	lingerTimeout = time.Second

	// prefixBytes are the size, API key, version and correlation ID of a request.
	prefixBytes = 12
	// decodeCost bounds the memory that kmsg allocates for one byte. The worst case is an array of
	// empty elements with one tag each.
	decodeCost = 128
	// responseCost counts a byte of records as read, as converted and as encoded.
	responseCost = 3
)

var (
	errHangUp      = errors.New("the connection ends after this response")
	errPanic       = fmt.Errorf("a request caused a panic: %w", errHangUp)
	errHTTP        = errors.New("an HTTP client called the Kafka port: give it the API address")
	errNoHandshake = errors.New("the client sent a credential before the SASL handshake")
)

// ErrMalformed closes the connection of a request that cannot be decoded.
var ErrMalformed = fmt.Errorf("the request is malformed: %w", storage.ErrInvalid)

// conn is one client connection. Only the newest request reads from it, and only the oldest writes.
type conn struct {
	server  *Server
	socket  net.Conn
	in      *bufio.Reader
	peer    string
	idle    time.Duration // the longest wait for the next request; 0 before the first
	overlap overlap
	gaps    pipeline.Gaps  // only the newest request uses them
	moves   pipeline.Moves // likewise
	library library        // by its own account
	fetches *fetchSession  // may be nil
	// listener is the name of the listener that accepted it.
	listener string
	// passedOver is a partition whose next record did not fit the last Fetch response, or zero.
	passedOver pipeline.Partition
	// earlyCommit is the last producer that was told to repeat a commit: see endTransaction.
	earlyCommit transaction.Identity
	commits     notedCommits
	isDismissed bool // see Call.Dismiss
	session
}

func (s *Server) newConn(socket net.Conn, peer string) *conn {
	c := &conn{server: s, socket: socket, in: bufio.NewReader(socket), peer: peer}
	c.overlap.changed.L = &c.overlap.mu
	return c
}

func (s *Server) serveConn(ctx context.Context, socket net.Conn, listener string) {
	s.connections.Add(1)
	defer s.connections.Add(-1)
	defer func() { _ = socket.Close() }()
	defer context.AfterFunc(ctx, func() { _ = socket.Close() })()
	defer context.AfterFunc(s.draining, func() { _ = socket.SetReadDeadline(time.Now()) })()
	c := s.newConn(socket, socket.RemoteAddr().String())
	c.listener = listener
	var err error
	if secure, ok := socket.(*tls.Conn); ok {
		c.setReadTimeout(bodyTimeout)
		c.setAwaitsRequest(true)
		err = secure.HandshakeContext(ctx)
		c.certificates = secure.ConnectionState().PeerCertificates
	}
	for err == nil && s.draining.Err() == nil {
		err = c.catchPanic(ctx, func() error { return c.serveRequest(ctx) })
	}
	c.logEnd(ctx, cmp.Or(c.overlap.awaitAtMost(0), err))
	c.endFetchSession()
	// Closing with unread requests resets the connection, which can discard the last response.
	if half, ok := socket.(interface{ CloseWrite() error }); ok && half.CloseWrite() == nil {
		_ = socket.SetReadDeadline(time.Now().Add(lingerTimeout))
		_, _ = io.Copy(io.Discard, socket)
	}
}

// catchPanic keeps one request from ending the broker, as net/http does.
func (c *conn) catchPanic(ctx context.Context, serve func() error) (err error) {
	defer func() {
		if cause := recover(); cause != nil {
			panics.ExitIfCritical(cause)
			stack := make([]byte, 16<<10)
			c.server.deps.Logger.ErrorContext(ctx, "panic in a Kafka request", "peer", c.peer, "error", cause,
				"stack", string(stack[:runtime.Stack(stack, false)]))
			err = errPanic
		}
	}()
	return serve()
}

// logEnd logs why a connection ends, unless that is routine.
func (c *conn) logEnd(ctx context.Context, err error) {
	failure, network := errors.AsType[*net.OpError](err)
	_, denied := errors.AsType[*access.Denial](err)
	message := "closed a Kafka connection"
	switch {
	case network && failure.Op == "remote error": // a TLS alert
		message += " whose client rejected TLS: check its truststore and the certificate's names"
	case isDisconnect(err), c.server.draining.Err() != nil:
		return
	case denied:
		message += " that was denied: check the client's SASL settings and grants"
	case errors.Is(err, errHTTP):
		message += " that used another protocol"
	case errors.Is(err, storage.ErrTooLarge):
		message += " for an oversized request: lower the client's maximum request size, or its number of partitions"
	}
	c.server.warn(ctx, message, "peer", c.peer, "error", err)
}

func (c *conn) setReadTimeout(d time.Duration) {
	_ = c.socket.SetReadDeadline(time.Now().Add(d)) // the read reports a closed socket
	if _, failed := c.overlap.status(); failed || c.server.draining.Err() != nil {
		_ = c.socket.SetReadDeadline(time.Now()) // this deadline may just have been overwritten
	}
}

func timeoutOfBody(size int) time.Duration {
	return bodyTimeout + time.Duration(size/minBodyRate)*time.Second
}

func (c *conn) readBody(b []byte) error {
	if c.in.Buffered() < len(b) {
		c.setReadTimeout(timeoutOfBody(len(b)))
	}
	_, err := io.ReadFull(c.in, b)
	return err
}

// frame is a request of which only the prefix has been read.
type frame struct {
	api         *API
	request     kmsg.Request // empty, but with its version
	correlation int32
	size        int // of the rest
}

func (c *conn) readPrefix() (f frame, _ error) {
	c.setReadTimeout(cmp.Or(c.idle, firstRequestTimeout))
	c.idle = idleTimeout
	c.setAwaitsRequest(true)
	prefix, err := c.in.Peek(prefixBytes)
	c.setAwaitsRequest(false)
	if err != nil {
		return f, err
	}
	in := kbin.Reader{Src: prefix}
	f.size = int(in.Int32()) + 4 - prefixBytes
	key, version := kmsg.Key(in.Int16()), in.Int16()
	f.api, f.correlation = c.server.findAPI(key, version), in.Int32()
	if f.api != nil && f.api.TooLarge != nil && f.size > f.api.MaxBytes {
		f.api = f.api.refuseOversized()
	}
	switch {
	case prefix[0] == 0x16 && prefix[1] == 3: // a TLS handshake, which the listener has logged
		return f, errHangUp
	case len(bytes.TrimLeft(prefix[:3], "ABCDEFGHIJKLMNOPQRSTUVWXYZ")) == 0:
		return f, errHTTP
	case f.size < 0:
		return f, ErrMalformed
	case f.api == nil: // the format of its response is unknown too
		return f, fmt.Errorf("version %d of API %d (%s) is not supported", version, key, key.Name())
	case f.size > f.api.MaxBytes && !f.api.inPortions:
		return f, limitRequest(key.Name(), f.api.MaxBytes).Exceeded(f.size)
	case c.mechanism != "" && key != kmsg.SASLAuthenticate:
		return f, fmt.Errorf("the client sent %s during SASL authentication", key.Name())
	case c.mechanism == "" && key == kmsg.SASLAuthenticate:
		return f, errNoHandshake
	}
	f.request = key.Request()
	f.request.SetVersion(version)
	_, err = c.in.Discard(prefixBytes)
	return f, err
}

func limitRequest(name string, maxBytes int) storage.Limit {
	limit := storage.LimitRequest
	limit.Subject, limit.Max = name+" request", maxBytes
	return limit
}

func (c *conn) describeCall(route string) admission.Call {
	return admission.Call{
		Route: route, Peer: c.peer, Header: c.credential, Limit: storage.LimitRequest, Timeout: time.Second,
		ResponseCost: responseCost, Password: c.password, Certificates: c.certificates,
	}
}

// serveRequest serves the next request. An error ends the connection.
func (c *conn) serveRequest(ctx context.Context) error {
	if c.bareToken {
		return c.concludeUnframed(c.authenticateBare(ctx))
	}
	f, err := c.readPrefix()
	if err != nil {
		return c.concludeUnframed(err)
	}
	if f.request.Key() == kmsg.Produce.Int16() {
		return c.serveOverlapped(ctx, f)
	}
	if err := c.overlap.awaitAtMost(0); err != nil {
		return err
	}
	return c.serveFrame(ctx, f, nil)
}

// serveFrame admits and serves a request.
func (c *conn) serveFrame(ctx context.Context, f frame, turn *pipeline.Request) (err error) {
	call := &Call{
		Peer:     c.peer,
		Began:    time.Now(),
		Draining: c.server.draining.Done(),
		conn:     c,
		api:      kmsg.Key(f.request.Key()),
		turn:     turn,
		size:     f.size,
	}
	ctx = admission.WithOutcome(ctx, &call.outcome)
	defer func() {
		call.conclude(cmp.Or(f.api.route, unknownRoute), err)
		c.server.deps.Observe(kmsg.NameForKey(f.request.Key()), call.nameOutcome(err), time.Since(call.Began))
	}()
	if f.request.Key() == kmsg.SASLAuthenticate.Int16() {
		call.Ticket = admission.Internal() // signIn admits the caller
		return c.withCredentialMemory(ctx, f.size, func() error { return c.serveAdmitted(ctx, call, f) })
	}
	described := c.describeCall(f.api.route)
	described.Public, described.Size = f.api.public, int64(f.size)
	if f.api.CountOpaqueBytes != nil {
		described.Workspace = 2 * described.Size
	}
	if f.api.inPortions {
		described.Size = -1
		described.Limit.Max = f.api.MaxBytes
	}
	var admitted context.Context
	if err := c.delayWhileOverloaded(ctx, func() (err error) {
		admitted, call.Ticket, err = c.server.deps.Admission.Admit(ctx, described)
		return err
	}); err != nil {
		return err
	}
	defer func() { err = call.Ticket.End(admitted, err) }()
	return c.serveAdmitted(admitted, call, f)
}

// delayWhileOverloaded repeats a step of admission. Kafka clients expect a quota to delay them, and
// have no error for it.
func (c *conn) delayWhileOverloaded(ctx context.Context, step func() error) error {
	for began := time.Now(); ; {
		unfinished, _ := c.overlap.status()
		err := step()
		if err == nil {
			return nil
		}
		_, _, detail, _ := rpc.Describe(err)
		if detail.GetReason() != v1.Reason_OVERLOADED || time.Since(began) > admitTimeout {
			return err
		}
		if unfinished > 1 { // the earlier requests may hold what this one needs
			if err := c.overlap.awaitAtMost(1); err != nil {
				return err
			}
			continue
		}
		select {
		case <-time.After(detail.GetRetryDelay().AsDuration()):
		case <-ctx.Done():
			return err
		case <-c.server.draining.Done():
			return err
		}
	}
}

// reserve is Ticket.Reserve with a delay. It repeats Prepay, because a failed Reserve still counts.
func (c *conn) reserve(ctx context.Context, ticket *admission.Ticket, n int) error {
	if err := c.delayWhileOverloaded(ctx, func() error { return ticket.Prepay(ctx, int64(n)) }); err != nil {
		return err
	}
	return ticket.Reserve(ctx, n)
}

func (c *conn) serveAdmitted(ctx context.Context, call *Call, f frame) error {
	defer call.releaseBuffers()
	if !f.api.inPortions {
		if err := c.readRequest(ctx, call, f); err != nil {
			return err
		}
		if err := call.authorize(ctx, f.request); err != nil {
			return err
		}
	}
	response := f.request.ResponseKind()
	err := f.api.serve(ctx, call, f.request, response)
	if err == nil && !call.noResponse {
		err = c.writeResponse(ctx, call, f.correlation, response)
	}
	if err == nil && call.hangUp {
		return errHangUp
	}
	return err
}

// Dismiss sends a client to another broker if no error code can. The first call on a connection
// returns nil, because some clients leave after any retryable error. Later calls return an error
// for the handler to return, which closes the connection: the other clients leave only then.
func (c *Call) Dismiss() error {
	if c.conn.isDismissed {
		return errHangUp
	}
	c.conn.isDismissed = true
	return nil
}

// authorize admits a request that has arrived.
func (c *Call) authorize(ctx context.Context, request kmsg.Request) error {
	err := c.conn.delayWhileOverloaded(ctx, func() error { return c.Ticket.Received(ctx, request) })
	if err != nil && errors.Is(err, c.Ticket.CheckHealth()) {
		return nil // a degraded broker still responds, so that each partition gets its error
	}
	return err
}

// readFrame returns what follows the prefix.
func (c *conn) readFrame(call *Call, f frame) (body []byte, _ error) {
	if f.api.CountOpaqueBytes != nil {
		body = call.borrow(f.size)
	} else {
		body = make([]byte, f.size) // the handler may keep parts of it
	}
	return body, c.readBody(body)
}

func (c *conn) readRequest(ctx context.Context, call *Call, f frame) error {
	if err := cmp.Or(call.Ticket.Arrived(ctx, int64(f.size)), call.Ticket.Reserve(ctx, f.size)); err != nil {
		return err
	}
	body, err := c.readFrame(call, f)
	if err != nil || f.request.GetVersion() > f.api.Max {
		return err
	}
	in := Walker{kbin.Reader{Src: body}, f.request.IsFlexible()}
	call.ClientID = in.readClientID()
	fields := len(in.Src)
	if f.api.CountOpaqueBytes != nil {
		n, err := f.api.CountOpaqueBytes(f.request, in.Src)
		if err != nil {
			return err
		}
		if fields -= n; fields > maxFieldBytes {
			return limitRequest("list of a", maxFieldBytes).Exceeded(fields)
		}
	}
	if err := c.reserve(ctx, call.Ticket, fields*decodeCost); err != nil {
		return err
	}
	if !in.Ok() || f.request.ReadFrom(in.Src) != nil {
		return fmt.Errorf("%s: %w", f.api.route, ErrMalformed)
	}
	return cmp.Or(checkStrings(f.request, fields), boundLists(f.request))
}

func (c *conn) writeResponse(ctx context.Context, call *Call, correlation int32, response kmsg.Response) error {
	if err := cmp.Or(c.overlap.awaitTurn(call.turn), call.Ticket.Sending(ctx)); err != nil {
		return err
	}
	if throttled, ok := response.(kmsg.SetThrottleResponse); ok {
		_, wait := call.Ticket.Allowance()
		throttled.SetThrottle(int32(wait.Milliseconds()))
	}
	out := make([]byte, 4, 256)
	if call.ResponseBytes > cap(out) {
		buffer, release := admission.Borrow(call.ResponseBytes)
		defer release()
		out = buffer[:4]
	}
	out = kbin.AppendInt32(out, correlation)
	if response.IsFlexible() && response.Key() != kmsg.ApiVersions.Int16() { // whose header never has tags
		out = append(out, 0)
	}
	if out = response.AppendTo(out); out == nil {
		return errLongString
	}
	binary.BigEndian.PutUint32(out, uint32(len(out)-4))
	// A slow client holds only the encoded response.
	call.releaseBuffers()
	call.Ticket.KeepEncoded(len(out))
	_, err := c.socket.Write(out)
	call.Ticket.Sent(ctx, len(out))
	return err
}
