package rpc

import (
	"context"
	"crypto/rand"
	"log/slog"
	"net/http"
	"strings"
)

// requestIDHeader carries the request ID in requests and responses.
const requestIDHeader = "X-Request-Id"

// maxRequestID bounds an id that a caller gives.
const maxRequestID = 128

type requestIDKey struct{}

// assignRequestID gives each request an id: its caller's, or a new one.
func assignRequestID(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		ctx := withRequestID(r.Context(), r.Header)
		if requestID(ctx) == "" {
			ctx = context.WithValue(ctx, requestIDKey{}, rand.Text())
		}
		w.Header().Set(requestIDHeader, requestID(ctx))
		next.ServeHTTP(w, r.WithContext(ctx))
	})
}

// withRequestID adds the request ID from the headers to ctx, if it is safe for headers and logs.
func withRequestID(ctx context.Context, from interface{ Get(string) string }) context.Context {
	isInvalid := func(c rune) bool {
		return !(('a' <= c && c <= 'z') || ('A' <= c && c <= 'Z') || ('0' <= c && c <= '9') ||
			strings.ContainsRune("-_.:/+=@", c))
	}
	id := from.Get(requestIDHeader)
	if id == "" || len(id) > maxRequestID || strings.ContainsFunc(id, isInvalid) {
		return ctx
	}
	return context.WithValue(ctx, requestIDKey{}, id)
}

// requestID returns ctx's request ID, or "".
func requestID(ctx context.Context) string {
	id, _ := ctx.Value(requestIDKey{}).(string)
	return id
}

// RequestLog adds the id of a request to each log line that is written with its context.
func RequestLog(h slog.Handler) slog.Handler { return requestLog{h} }

type requestLog struct{ slog.Handler }

// Handle implements slog.Handler.
func (h requestLog) Handle(ctx context.Context, r slog.Record) error {
	if id := requestID(ctx); id != "" {
		r.AddAttrs(slog.String("request_id", id))
	}
	return h.Handler.Handle(ctx, r)
}

// WithAttrs implements slog.Handler.
func (h requestLog) WithAttrs(attrs []slog.Attr) slog.Handler {
	return requestLog{h.Handler.WithAttrs(attrs)}
}

// WithGroup implements slog.Handler.
func (h requestLog) WithGroup(name string) slog.Handler { return requestLog{h.Handler.WithGroup(name)} }
