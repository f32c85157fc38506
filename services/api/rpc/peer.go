package rpc

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"runtime/debug"
	"strings"
	"sync"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	"connectrpc.com/connect/v2/connectproto"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/internal/codec"
	"github.com/malachilog/malachi/internal/errorigin"
	"github.com/malachilog/malachi/internal/panics"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/storage"
)

// ErrHolderFailed means that a source replica could not supply valid batches up to the end that it
// reported.
var ErrHolderFailed = errors.New("source replica cannot supply the data it reported")

// refusals maps sentinel errors to their codes between brokers. More specific errors come first.
var refusals = []struct {
	err     error
	refusal intrav1.Refusal
	code    connect.Code
}{
	{ErrHolderFailed, intrav1.Refusal_REFUSAL_HOLDER_FAILED, connect.CodeFailedPrecondition},
	{storage.ErrStorageFailed, intrav1.Refusal_REFUSAL_STORAGE_FAILED, connect.CodeFailedPrecondition},
	{storage.ErrDiskFull, intrav1.Refusal_REFUSAL_DISK_FULL, connect.CodeResourceExhausted},
	{storage.ErrOverloaded, intrav1.Refusal_REFUSAL_OVERLOADED, connect.CodeResourceExhausted},
	{storage.ErrFenced, intrav1.Refusal_REFUSAL_FENCED, connect.CodeFailedPrecondition},
	{storage.ErrSealed, intrav1.Refusal_REFUSAL_SEALED, connect.CodeFailedPrecondition},
	{storage.ErrGap, intrav1.Refusal_REFUSAL_GAP, connect.CodeOutOfRange},
	{storage.ErrStaleBoot, intrav1.Refusal_REFUSAL_STALE_BOOT, connect.CodeFailedPrecondition},
	{storage.ErrStaleRoute, intrav1.Refusal_REFUSAL_STALE_ROUTE, connect.CodeFailedPrecondition},
	{storage.ErrStaleSequence, intrav1.Refusal_REFUSAL_STALE_SEQUENCE, connect.CodeFailedPrecondition},
	{storage.ErrFencedProducer, intrav1.Refusal_REFUSAL_FENCED_PRODUCER, connect.CodeFailedPrecondition},
	{storage.ErrResplit, intrav1.Refusal_REFUSAL_RESPLIT, connect.CodeFailedPrecondition},
	{storage.ErrUnknownSegment, intrav1.Refusal_REFUSAL_UNKNOWN_SEGMENT, connect.CodeNotFound},
	{storage.ErrTopicNotFound, intrav1.Refusal_REFUSAL_TOPIC_NOT_FOUND, connect.CodeNotFound},
	{storage.ErrPolicyUnresolved, intrav1.Refusal_REFUSAL_POLICY_UNRESOLVED, connect.CodeFailedPrecondition},
	{storage.ErrDamaged, intrav1.Refusal_REFUSAL_DAMAGED, connect.CodeDataLoss},
	{storage.ErrCorrupt, intrav1.Refusal_REFUSAL_CORRUPT, connect.CodeDataLoss},
	{storage.ErrConflict, intrav1.Refusal_REFUSAL_CONFLICT, connect.CodeFailedPrecondition},
	{storage.ErrTooLarge, intrav1.Refusal_REFUSAL_TOO_LARGE, connect.CodeInvalidArgument},
	{storage.ErrInvalid, intrav1.Refusal_REFUSAL_INVALID, connect.CodeInvalidArgument},
	{storage.ErrBeyondEnd, intrav1.Refusal_REFUSAL_BEYOND_END, connect.CodeOutOfRange},
	{storage.ErrClosed, intrav1.Refusal_REFUSAL_CLOSED, connect.CodeUnavailable},
	{storage.ErrUnavailable, intrav1.Refusal_REFUSAL_UNAVAILABLE, connect.CodeUnavailable},
}

// RefusalOf returns err's inter-broker code, or REFUSAL_UNAVAILABLE if it has none.
func RefusalOf(err error) intrav1.Refusal {
	for _, r := range refusals {
		if errors.Is(err, r.err) {
			return r.refusal
		}
	}
	return intrav1.Refusal_REFUSAL_UNAVAILABLE
}

// PeerError encodes err for another broker. It returns nil for nil.
func PeerError(err error) *intrav1.PeerError {
	if err == nil {
		return nil
	}
	out := &intrav1.PeerError{
		Refusal: RefusalOf(err), Text: err.Error(), OutcomeUnknown: errors.Is(err, storage.ErrOutcomeUnknown),
	}
	if s, ok := errors.AsType[*storage.SupersededError](err); ok {
		out.Superseded = new(int64(s.AppendTime))
	}
	return out
}

// FromPeer decodes a PeerError into an error that matches the original sentinels. It returns nil
// for nil.
func FromPeer(broker storage.BrokerID, e *intrav1.PeerError) error {
	if e == nil {
		return nil
	}
	err := Refused(e.GetRefusal())
	if e.Superseded != nil {
		err = &storage.SupersededError{AppendTime: storage.Time(e.GetSuperseded())}
	}
	if e.GetOutcomeUnknown() {
		err = fmt.Errorf("%w: %w", storage.ErrOutcomeUnknown, err)
	}
	text := fmt.Sprintf("broker %s: %.300s", broker, e.GetText())
	if !strings.Contains(text, err.Error()) {
		text += ": " + err.Error()
	}
	return &relayedError{text, err}
}

// relayedError matches its sentinels without printing them, because the peer's message already
// names them.
type relayedError struct {
	text      string
	sentinels error
}

func (e *relayedError) Error() string { return e.text }
func (e *relayedError) Unwrap() error { return e.sentinels }

// IsRelayed reports whether an error of PeerCallError is the other broker's response.
func IsRelayed(err error) bool {
	_, ok := errors.AsType[*relayedError](err)
	return ok
}

// Refused returns the sentinel for a code, or storage.ErrUnavailable for an unknown code.
func Refused(n intrav1.Refusal) error {
	for _, r := range refusals {
		if r.refusal == n {
			return r.err
		}
	}
	return storage.ErrUnavailable
}

// PeerCallError converts a failed call to another broker into the error that it reported, or
// storage.ErrUnavailable. In the latter case the call may have taken effect; callers add
// storage.ErrOutcomeUnknown where that matters.
func PeerCallError(ctx context.Context, broker storage.BrokerID, err error) error {
	if err == nil {
		return nil
	}
	if relayed, ok := errors.AsType[*relayedError](err); ok { // from a batch
		return relayed
	}
	var ce *connect.Error
	if errors.As(err, &ce) {
		for _, d := range ce.Details() {
			if m, derr := connectproto.UnmarshalErrorDetail(d); derr == nil {
				if peerErr, ok := m.(*intrav1.PeerError); ok {
					return FromPeer(broker, peerErr)
				}
			}
		}
	}
	if cerr := ctx.Err(); cerr != nil {
		return fmt.Errorf("broker %s is unreachable: %w: %w", broker, storage.ErrUnavailable, cerr)
	}
	// Not wrapped, so that the peer's Connect error is not returned as this broker's own.
	return fmt.Errorf("broker %s is unreachable: %w: %s", broker, storage.ErrUnavailable, err.Error())
}

// targetBrokerHeader names the broker that a call is for.
const targetBrokerHeader = "Malachi-Broker"

// checkTargetBroker rejects a call meant for another broker that had this address. Otherwise a new
// broker with an empty disk could respond to a fence in its place. The code is the one that an
// unregistered broker returns, and means that the call had no effect. Calls without a target are
// accepted.
func checkTargetBroker(ctx context.Context, self string) error {
	info, ok := connect.CallInfoForServerContext(ctx)
	if !ok {
		return nil
	}
	if called := info.RequestHeader().Get(targetBrokerHeader); called != "" && called != self {
		return connect.NewError(connect.CodeUnimplemented,
			fmt.Sprintf("the request is for broker %.20s, but this is broker %s", called, self))
	}
	return nil
}

// PeerHandler returns the handler for inter-broker calls to self. register adds the services.
func PeerHandler(
	log *slog.Logger, self storage.BrokerID, register func(*connect.Server), upgrades ...Upgrade,
) http.Handler {
	name := self.String()
	server := connect.NewServer(func(next connect.ServerFunc) connect.ServerFunc {
		return func(ctx context.Context, spec connect.Spec, stream connect.ServerStream) (err error) {
			defer func() {
				if r := recover(); r != nil {
					panics.ExitIfCritical(r)
					if r == http.ErrAbortHandler {
						panic(r)
					}
					logPeerPanic(ctx, log, spec.Procedure, r)
					err = fmt.Errorf("panic in %s: %w", spec.Procedure, storage.ErrUnavailable)
				}
				err = toPeerConnectError(err)
			}()
			if err := checkTargetBroker(ctx, name); err != nil {
				return err
			}
			if info, ok := connect.CallInfoForServerContext(ctx); ok {
				ctx = withRequestID(ctx, info.RequestHeader())
			}
			return next(ctx, spec, stream)
		}
	})
	register(server)
	intrav1connect.RegisterBatchServiceHandler(server, batchServer{server})
	limit := storage.LimitRequest
	limit.Max = 2 * storage.MaxBatchBytes
	mux := http.NewServeMux()
	connecthttp.Mount(mux, server, connecthttp.WithCodecs(codec.New()), connecthttp.WithCompressors(),
		connecthttp.WithReadMaxBytes(limit.Max))
	for _, u := range upgrades {
		mux.Handle("GET "+upgradePath(u.Protocol), u.handler(log, name))
	}
	lending := codec.Lending(mux)
	// The size is left unknown, so that a refusal comes from a read and has the form of a peer
	// error.
	budget := admission.New(admission.Config{}, admission.Deps{})
	return guardBodies(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		b := bodyOf(r.Context())
		b.size = -1
		ctx, ticket, err := b.admit(
			r.Context(),
			budget,
			admission.Call{Peer: r.RemoteAddr, Limit: limit, Framing: framingBytes},
		)
		if err != nil {
			writeText(w, r, err)
			return
		}
		defer func() { _ = ticket.End(ctx, nil) }()
		// Protect against DNS rebinding: browsers send an Origin header, and brokers never do.
		if r.Header.Get("Origin") != "" {
			http.Error(w, "this port is for brokers", http.StatusForbidden)
			return
		}
		if r.URL.Path == intrav1connect.ReplicaServiceShipProcedure { // the only handler that recycles its buffer
			lending.ServeHTTP(w, r)
			return
		}
		mux.ServeHTTP(w, r)
	}))
}

func logPeerPanic(ctx context.Context, log *slog.Logger, procedure string, cause any) {
	log.ErrorContext(ctx, "panic in an inter-broker call",
		"procedure", procedure, "panic", fmt.Sprint(cause), "stack", string(debug.Stack()))
}

// toPeerConnectError converts err to a Connect error with a PeerError detail. Connect's own errors
// are unchanged.
func toPeerConnectError(err error) error {
	var ce *connect.Error
	if err == nil || (errors.As(err, &ce) && !ce.IsRemote() && !errors.Is(err, storage.ErrOverloaded)) {
		return err
	}
	code := connect.CodeUnavailable
	for _, r := range refusals {
		if errors.Is(err, r.err) {
			code = r.code
			break
		}
	}
	out := connect.NewError(code, storage.Text(err)).WithCause(err)
	if detail, derr := connectproto.NewErrorDetail(PeerError(err)); derr == nil {
		out = out.WithDetail(detail)
	}
	return out
}

// Peers dials other brokers. Safe for concurrent use. A broker's address is asked for at every
// call, so it may change at any time.
type Peers struct {
	// Count receives the bytes of batches that a call moved. Only the calling side reports them, so
	// each hop counts once. It may be replaced before the first such call.
	Count func(purpose string, peer storage.BrokerID, sent, received int)

	// Address returns host:port of a broker's peer port, if known. It must not block.
	address func(storage.BrokerID) (string, bool)
	scheme  string
	http    *http.Client
	dial    func(ctx context.Context, network, addr string) (net.Conn, error) // with TLS, if the scheme has it

	mu      sync.Mutex
	clients map[peerTarget]*connect.Client
}

// peerTarget is an address and the broker expected there, or 0 for any broker.
type peerTarget struct {
	address string
	broker  storage.BrokerID
}

// dialTimeout limits a plaintext dial.
const dialTimeout = time.Second

// NewPeers returns a dialer that takes over t, which may be nil. Calls use TLS if t has any TLS
// settings. Otherwise they use plaintext connections from t.DialContext, by default a net.Dialer.
func NewPeers(address func(storage.BrokerID) (string, bool), t *http.Transport) *Peers {
	if t == nil {
		t = &http.Transport{}
	}
	scheme, dial := "http", t.DialContext
	if t.DialTLSContext != nil || t.TLSClientConfig != nil {
		scheme = "https"
	}
	if dial == nil {
		dial = (&net.Dialer{KeepAlive: 5 * time.Second}).DialContext
	}
	t.Protocols = new(http.Protocols)
	t.Protocols.SetHTTP1(true) // for unary calls with large bodies about twice as fast as HTTP/2
	t.DisableCompression = true
	t.MaxIdleConnsPerHost = 64
	t.IdleConnTimeout = time.Minute
	// Idle connections keep their buffers. A small request must fit; large bodies bypass them.
	t.ReadBufferSize, t.WriteBufferSize = 16<<10, 40<<10
	t.DialContext = func(ctx context.Context, network, addr string) (net.Conn, error) {
		ctx, cancel := context.WithTimeout(ctx, dialTimeout)
		defer cancel()
		return dial(ctx, network, addr)
	}
	dialStream := t.DialContext
	if t.DialTLSContext != nil {
		dialStream = t.DialTLSContext
	} else if t.TLSClientConfig != nil {
		dialStream = (&tls.Dialer{Config: t.TLSClientConfig}).DialContext
	}
	return &Peers{
		Count:   func(string, storage.BrokerID, int, int) {},
		address: address,
		dial:    dialStream,
		scheme:  scheme,
		http:    &http.Client{Transport: codec.CoalesceWrites(t)},
		clients: map[peerTarget]*connect.Client{},
	}
}

// Client returns a client whose calls only broker b accepts. Concurrent calls of the seal protocol
// share requests. It returns storage.ErrUnavailable if b's address is unknown.
func (p *Peers) Client(b storage.BrokerID) (*connect.Client, error) {
	address, ok := p.address(b)
	if !ok {
		return nil, fmt.Errorf("no address of broker %s is known: %w", b, storage.ErrUnavailable)
	}
	return p.clientFor(peerTarget{address, b}), nil
}

// At returns a client for any broker at address.
func (p *Peers) At(address string) *connect.Client { return p.clientFor(peerTarget{address: address}) }

func (p *Peers) clientFor(w peerTarget) *connect.Client {
	p.mu.Lock()
	defer p.mu.Unlock()
	c := p.clients[w]
	if c == nil {
		transport := errorigin.NewTransport(p.http, p.scheme+"://"+w.address,
			connecthttp.WithCodecs(codec.New()), connecthttp.WithCompressors(),
			connecthttp.WithReadMaxBytes(2*storage.MaxBatchBytes))
		var interceptors []connect.ClientInterceptor
		if w.broker != 0 {
			headers := peerHeaderInterceptor(w.broker)
			interceptors = append(
				interceptors,
				batchInterceptor(connect.NewClient(transport, headers), w.broker),
				headers,
			)
		}
		c = connect.NewClient(transport, interceptors...)
		p.clients[w] = c
	}
	return c
}

// peerHeaderInterceptor adds the target broker and the request ID to each call.
func peerHeaderInterceptor(b storage.BrokerID) connect.ClientInterceptor {
	name := b.String()
	return func(next connect.ClientFunc) connect.ClientFunc {
		return func(ctx context.Context, spec connect.Spec) (connect.ClientStream, error) {
			info, ok := connect.CallInfoForClientContext(ctx)
			if !ok {
				ctx, info = connect.NewClientContext(ctx)
			}
			info.RequestHeader().Set(targetBrokerHeader, name)
			if id := requestID(ctx); id != "" {
				info.RequestHeader().Set(requestIDHeader, id)
			}
			return next(ctx, spec)
		}
	}
}

// Close drops idle connections.
func (p *Peers) Close() { p.http.CloseIdleConnections() }
