package rpc

import (
	"context"
	"errors"
	"net/http"
	"strings"

	"connectrpc.com/connect/v2"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/admission"
)

// NoteFailure records the error of a call, or of a part of it, for the count of refused calls.
// topic may be "", and err may be nil.
func NoteFailure(o *admission.Outcome, topic string, err error) {
	if err == nil {
		return
	}
	code, _, detail, isKnown := Describe(err)
	reason := detail.GetReason()
	if ce, isOfLibrary := errors.AsType[*connect.Error](err); isOfLibrary && !isKnown {
		code = ce.Code()
		reason = reasonOfLibraryCode(code)
	}
	switch {
	case code == connect.CodeCanceled: // the caller has left
	case reason == v1.Reason_RECORD_NOT_FOUND, reason == v1.Reason_CONDITION_FAILED: // these answer a question
	case reason == v1.Reason_RESPLIT, reason == v1.Reason_STALE_ROUTE: // these are steps of routing
	default:
		o.Note(admission.Refusal{Reason: reason.String(), Limit: detail.GetMetadata()["limit"], Topic: topic})
	}
}

// isPlannedEnd reports whether a stream of records has lasted as long as its caller's token or
// deadline allows, or until a logout. Such a stream has no last record, so this is its normal end.
// ticket may be nil.
func isPlannedEnd(ticket *admission.Ticket, err error) bool {
	if ticket == nil || !ticket.IsFollowing() {
		return false
	}
	_, _, detail, _ := Describe(err)
	reason := detail.GetReason()
	return reason == v1.Reason_TOKEN_EXPIRED || reason == v1.Reason_DEADLINE || access.IsRevokedSubject(err)
}

// CallTracer continues the trace that a request names, if any. end may be nil.
type CallTracer func(*http.Request) (ctx context.Context, end func(admission.Refusal))

// observeOutcomes counts and traces each request of the API port. next must include every check
// that can refuse a request.
func observeOutcomes(d Deps, next http.Handler) http.Handler {
	if d.Admission == nil {
		return next
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		ctx, o := r.Context(), new(admission.Outcome)
		if d.Trace != nil {
			var end func(admission.Refusal)
			if ctx, end = d.Trace(r); end != nil {
				defer func() { end(o.Facts()) }()
			}
		}
		next.ServeHTTP(w, r.WithContext(admission.WithOutcome(ctx, o)))
		if o.Facts().Method == "" {
			o.Note(admission.Refusal{Reason: explainUnrouted(r, d.Origins)})
		}
		d.Admission.Conclude(o)
	})
}

// explainUnrouted returns the reason for a request that has reached no route, or "" if it needed
// none. The mux, and the CORS and Connect libraries, do not report what they refuse.
func explainUnrouted(r *http.Request, origins Origins) string {
	path, isRead := r.URL.Path, r.Method == http.MethodGet || r.Method == http.MethodHead
	isAPI := strings.HasPrefix(path, "/malachi.") || strings.HasPrefix(path, "/v1/")
	switch origin := r.Header.Get("Origin"); {
	case r.Method == http.MethodOptions && origin != "" && !origins.allow(origin):
		return v1.Reason_PERMISSION_DENIED.String() // the browser will not send the call
	case r.Method == http.MethodOptions, isRead && !isAPI, strings.HasPrefix(path, "/grpc.health."):
		return "" // a preflight, a file of the console or a probe
	}
	return v1.Reason_INVALID_ARGUMENT.String()
}
