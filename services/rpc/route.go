package rpc

import (
	"context"
	"net/http"

	"connectrpc.com/connect/v2"
)

// TopicHeader names the topic of a request whose protocol has no field for it.
const TopicHeader = "Malachi-Topic"

// Route is a plain HTTP route of the API port. It passes the same guards, limits, authorization and
// metrics as an RPC.
type Route struct {
	// Pattern is an http.ServeMux pattern with a method. It also names the route's access rule.
	Pattern string
	// Serve handles an authorized request. If it returns an error, it must not have responded.
	Serve func(http.ResponseWriter, *http.Request) error
	// Fail responds with an error of Serve or of a guard. See Describe.
	Fail func(http.ResponseWriter, *http.Request, error)
}

// authorizeKey holds the function with which ReadBody authorizes a request again.
type authorizeKey struct{}

func (s *server) handleRoute(route Route) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if s.Origins.isForeignPage(r) {
			denyCrossSite(w)
			return
		}
		call := Call{Route: route.Pattern, Peer: r.RemoteAddr, Header: r.Header}
		err := s.serve(r.Context(), call, w.Header(), func(ctx context.Context, pass Pass) (int, error) {
			authorize := func() error { return pass.Received(ctx, r, 0) }
			if err := authorize(); err != nil {
				return 0, err
			}
			err := route.Serve(w, r.WithContext(context.WithValue(ctx, authorizeKey{}, authorize)))
			return bodyBytes(ctx), err
		})
		if err != nil {
			if code, _, _, _ := Describe(err); code == connect.CodeUnauthenticated {
				w.Header().Set("WWW-Authenticate", "Bearer")
			}
			route.Fail(w, r, err)
		}
	})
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
