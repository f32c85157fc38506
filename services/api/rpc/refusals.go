package rpc

import (
	"cmp"
	"context"
	"net/http"
	"strings"

	"connectrpc.com/connect/v2"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/admission"
)

// RefusalFunc receives each failed request of a Route or a Method once. The topic is not validated.
// A request that is refused before admission has no known caller, so its error is always a
// *connect.Error with the code PermissionDenied, whatever the response says.
type RefusalFunc func(ctx context.Context, topic string, err error)

// outcome belongs to a request that has a RefusalFunc.
type outcome struct {
	refused RefusalFunc
	topic   string
	known   bool
}

type outcomeKey struct{}

// reportOutcome records how the request of ctx ended. Only the first call has an effect.
func reportOutcome(ctx context.Context, err error) {
	if o, ok := ctx.Value(outcomeKey{}).(*outcome); ok && !o.known {
		o.known = true
		if err != nil {
			o.refused(ctx, o.topic, err)
		}
	}
}

// reportDenial reports a request that is refused before admission.
func reportDenial(ctx context.Context, format string, args ...any) {
	admission.OutcomeOf(ctx).Note(admission.Refusal{Reason: v1.Reason_PERMISSION_DENIED.String()})
	reportOutcome(ctx, connect.Errorf(connect.CodePermissionDenied, format, args...))
}

// watchRefusals passes the failures of next to the RefusalFuncs of s. next must include every check
// that can refuse a request.
func watchRefusals(s Services, origins Origins, next http.Handler) http.Handler {
	mux := http.NewServeMux()
	mux.Handle("/", next)
	watch := func(pattern string, refused RefusalFunc) {
		if refused == nil {
			return
		}
		handler := func(w http.ResponseWriter, r *http.Request) {
			o := &outcome{refused: refused, topic: cmp.Or(r.PathValue("topic"), r.Header.Get(TopicHeader))}
			ctx := context.WithValue(r.Context(), outcomeKey{}, o)
			next.ServeHTTP(w, r.WithContext(ctx))
			// The CORS and Connect libraries do not report what they refuse.
			switch origin := r.Header.Get("Origin"); {
			case o.known:
			case r.Method != http.MethodOptions:
				admission.OutcomeOf(ctx).Note(admission.Refusal{Reason: v1.Reason_INVALID_ARGUMENT.String()})
				reportDenial(ctx, "Content-Type %.50q, the compression %.20q or the timeout is not supported",
					r.Header.Get("Content-Type"), cmp.Or(r.Header.Get("Grpc-Encoding"), contentEncoding(r)))
			case origin != "" && !origins.allow(origin): // the browser will not send the request
				reportDenial(ctx, foreignOriginText)
			}
		}
		_, path, _ := strings.Cut(pattern, " ")
		mux.HandleFunc(pattern, handler)
		mux.HandleFunc("OPTIONS "+path, handler)
	}
	for _, route := range s.Routes {
		watch(route.Pattern, route.Refused)
	}
	for _, m := range s.Methods {
		watch("POST "+m.Spec.Procedure, m.Refused)
	}
	return mux
}
