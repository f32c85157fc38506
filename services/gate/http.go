package gate

import (
	"net/http"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/services/rpc"
)

// Guard applies the rule of a pattern to a handler of the operations port.
func (g *Gate) Guard(pattern string, next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		ctx, pass, err := g.Admit(r.Context(), rpc.Call{Route: pattern, Peer: r.RemoteAddr, Header: r.Header})
		if err == nil {
			defer func() { _ = pass.End(ctx, nil, 0) }()
			err = pass.Received(ctx, r, 0)
		}
		if err == nil {
			next.ServeHTTP(w, r)
			return
		}
		code, text, _, _ := rpc.Describe(err)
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
	})
}
