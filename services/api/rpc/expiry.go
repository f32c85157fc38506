package rpc

import (
	"context"
	"net/http"
	"strconv"
	"strings"
	"time"
)

const (
	connectTimeoutHeader = "Connect-Timeout-Ms"
	grpcTimeoutHeader    = "Grpc-Timeout"
	// minTimeout is too short for any call. A shorter timeout counts as expired.
	minTimeout = 50 * time.Microsecond
)

// screenTimeouts removes the timeouts that Connect would refuse before it calls the interceptor.
// It would reject an empty one. An expired one would get an error without a detail, and would be
// counted as an unknown call, so checkExpiry refuses it after admission instead.
func screenTimeouts(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		name, unit := connectTimeoutHeader, "m"
		if strings.HasPrefix(r.Header.Get("Content-Type"), "application/grpc") {
			name, unit = grpcTimeoutHeader, ""
		}
		if timeout := r.Header.Get(name); timeout == "" {
			r.Header.Del(name)
		} else if isExpired(timeout + unit) {
			r.Header.Del(name)
			bodyOf(r.Context()).arrivedExpired = true
		}
		next.ServeHTTP(w, r)
	})
}

// checkExpiry fails if the request had expired when it arrived. Its handler must then not run.
func (b *body) checkExpiry() error {
	if b.arrivedExpired {
		return context.DeadlineExceeded
	}
	return nil
}

// isExpired reports whether a timeout in gRPC's format is less than minTimeout. It returns false
// for a malformed one, which Connect explains.
func isExpired(timeout string) bool {
	last := len(timeout) - 1
	n, err := strconv.ParseUint(timeout[:last], 10, 32)
	if err != nil {
		return false
	}
	switch timeout[last] {
	case 'n':
		return time.Duration(n) < minTimeout
	case 'u':
		return time.Duration(n)*time.Microsecond < minTimeout
	case 'm', 'S', 'M', 'H':
		return n == 0
	}
	return false
}
