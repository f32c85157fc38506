package rpc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"runtime/debug"
	"strings"
	"time"

	"connectrpc.com/connect/v2"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/codec"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/panics"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/storage"
)

const (
	// memoryTimeout is how long a request waits for memory. It is short, because over HTTP/2 an
	// unread body delays the other calls of its connection.
	memoryTimeout = time.Second
	// Memory per response byte: it is held once as read and once encoded. JSON adds base64 or
	// escaping, and intermediate copies.
	binaryCost, jsonCost = 2, 5
)

// admittedStream shows a ticket the same messages that the handler gets and sends.
type admittedStream struct {
	connect.ServerStream
	ctx    context.Context
	info   *connect.CallInfo
	ticket *admission.Ticket
	limit  storage.Limit
}

// Receive implements connect.ServerStream.
func (s *admittedStream) Receive(msg any) error {
	if err := s.ServerStream.Receive(msg); err != nil {
		if connect.CodeOf(err) == connect.CodeResourceExhausted && !errors.As(err, new(*Error)) &&
			bodyOf(s.ctx).ofMethod {
			return tooLarge(s.limit) // Connect's own error does not name the limit
		}
		return err
	}
	return s.ticket.Received(s.ctx, msg)
}

// Send implements connect.ServerStream.
func (s *admittedStream) Send(msg any) error {
	if err := s.ticket.Sending(s.ctx); err != nil {
		return err
	}
	if server := s.ticket.ZoneServer(); server != "" {
		s.info.ResponseHeader().Set(codec.ZoneServerHeader, server)
	}
	if cursor := findNextCursor(msg); cursor != "" {
		s.info.ResponseHeader().Set(codec.NextCursorHeader, cursor)
	}
	if err := s.ServerStream.Send(msg); err != nil {
		return err
	}
	s.ticket.Sent(s.ctx, s.info.SendStats.Size)
	return nil
}

// maxAdvertised keeps a response's headers within the 4 KiB that nginx allows by default.
const maxAdvertised = 8

// advertiseServers lets a client discover brokers with any call. Guests learn no addresses.
func (s *server) advertiseServers(info *connect.CallInfo, ticket *admission.Ticket) {
	if s.Servers == nil || info.RequestHeader().Get(codec.DiscoverHeader) == "" || ticket.IsGuest() {
		return
	}
	servers := s.Servers()
	info.ResponseHeader().Set(codec.ServersHeader, strings.Join(servers[:min(len(servers), maxAdvertised)], " "))
}

// intercept serves an RPC.
func (s *server) intercept(next connect.ServerFunc) connect.ServerFunc {
	return func(ctx context.Context, spec connect.Spec, stream connect.ServerStream) error {
		info, ok := connect.CallInfoForServerContext(ctx)
		if !ok {
			return fmt.Errorf("no call information for %s", spec.Procedure)
		}
		call := admission.Call{
			Route: spec.Procedure, Peer: info.PeerAddr, Header: info.RequestHeader(),
			Stream: spec.StreamType != connect.StreamTypeUnary, Limit: storage.LimitRequest, Framing: framingBytes,
			Timeout: memoryTimeout, ResponseCost: binaryCost,
		}
		if method, ok := s.methods[spec.Procedure]; ok {
			call.Limit, bodyOf(ctx).ofMethod = method.Limit, true
			if info.Protocol != connect.ProtocolNameConnect {
				bodyOf(ctx).frame = &frame{workspace: method.Workspace}
			}
		}
		if info.Codec == connect.CodecNameJSON {
			call.ResponseCost = jsonCost
		}
		if bodyOf(ctx).webText != nil {
			call.ResponseCost = max(call.ResponseCost, webTextCost)
		}
		if spec.IdempotencyLevel == connect.IdempotencyNoSideEffects {
			info.ResponseHeader().Set("Cache-Control", "no-store")
		}
		if call.Stream {
			markAsStream(info.ResponseHeader().Set)
		}
		err := s.serve(ctx, call, func(ctx context.Context, ticket *admission.Ticket) error {
			s.advertiseServers(info, ticket)
			return next(ctx, spec, &admittedStream{stream, ctx, info, ticket, call.Limit})
		})
		if err == nil {
			reportOutcome(ctx, nil)
			return nil
		}
		ce, _ := toConnectError(err, requestID(ctx))
		reportOutcome(ctx, ce)
		if ce.Code() == connect.CodeUnauthenticated {
			info.ResponseHeader().Set("WWW-Authenticate", "Bearer")
		}
		if !strings.HasPrefix(spec.Procedure, "/malachi.") {
			return attachRetryInfo(ce, err)
		}
		return attachResults(ctx, ce)
	}
}

// markAsStream sets the headers with which proxies forward each part of a response at once. Every
// streamed response must have them.
func markAsStream(setHeader func(name, value string)) {
	// A proxy that compresses, such as webpack's or Next.js's, holds data until it has a full
	// block.
	setHeader("Cache-Control", "no-store, no-transform")
	setHeader("X-Accel-Buffering", "no") // nginx buffers responses by default
}

// serve runs an RPC or a Route: it admits the call, recovers from panics, and logs and counts the
// outcome.
func (s *server) serve(
	ctx context.Context, call admission.Call, handle func(context.Context, *admission.Ticket) error,
) (err error) {
	began, b := time.Now(), bodyOf(ctx)
	defer func() {
		r := recover()
		panics.ExitIfCritical(r)
		if r != nil && r != http.ErrAbortHandler {
			s.Logger.ErrorContext(ctx, "panic in a call",
				"procedure", call.Route, "panic", fmt.Sprint(r), "stack", string(debug.Stack()))
		}
		if r != nil {
			err = fmt.Errorf("panic in %s", call.Route)
		}
		if b.ticket != nil { // the response is encoded or abandoned by now
			err = b.ticket.End(ctx, err)
		}
		if r == http.ErrAbortHandler {
			panic(r)
		}
		if err != nil {
			b.discard()
		}
		s.report(ctx, call.Route, err, time.Since(began))
	}()
	if err := s.checkCluster(call); err != nil {
		return err
	}
	if s.Refuse != nil {
		return s.Refuse()
	}
	call.Zone = call.Header.Get(codec.ZoneHeader)
	inner, cancel := withResponseMargin(ctx)
	defer cancel()
	inner, ticket, err := b.admit(inner, s.Admission, call)
	if err := cmp.Or(err, b.checkExpiry()); err != nil {
		return err
	}
	return handle(inner, ticket)
}

func (s *server) report(ctx context.Context, route string, err error, took time.Duration) {
	admission.OutcomeOf(ctx).Note(admission.Refusal{Method: route})
	code := "ok"
	if err != nil {
		ce, known := toConnectError(err, "")
		code = ce.Code().String()
		if !isPlannedEnd(bodyOf(ctx).ticket, err) {
			NoteFailure(admission.OutcomeOf(ctx), "", err)
		}
		if !known {
			s.Logger.ErrorContext(ctx, "call failed", "procedure", route, "error", err)
		} else if s.Logger.Enabled(ctx, slog.LevelDebug) {
			s.Logger.DebugContext(ctx, "call refused",
				"procedure", route, "code", code, "error", access.Redact(err.Error()))
		}
	}
	if s.Observe != nil {
		s.Observe(route, code, took)
	}
}

// checkCluster refuses a call that is meant for another cluster (INV-P11).
func (d Deps) checkCluster(call admission.Call) error {
	if d.Cluster == "" {
		return nil
	}
	if want := call.Header.Get(codec.ClusterHeader); want != "" && want != d.Cluster {
		return Fail(v1.Reason_WRONG_CLUSTER, nil, "this broker belongs to cluster %s, not to %.40q: check its address",
			d.Cluster, want)
	}
	return nil
}

// responseMargin is how long before the caller's deadline the server ends a call, so that the
// caller learns the outcome. It is capped at an eighth of the remaining time.
const responseMargin = 150 * time.Millisecond

// withResponseMargin shortens ctx's deadline to leave time for the response.
func withResponseMargin(ctx context.Context) (context.Context, context.CancelFunc) {
	at, ok := ctx.Deadline()
	if !ok {
		return ctx, func() {}
	}
	return context.WithDeadline(ctx, at.Add(-min(responseMargin, time.Until(at)/8)))
}
