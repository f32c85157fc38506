package rpc

import (
	"net/http"
	"strconv"
	"strings"
)

// announceLength adds a Content-Length to unary Connect responses. Without it, a proxy that speaks
// HTTP/1.0, as nginx does by default, takes a broken connection for the end of the body. A Protobuf
// message that is cut between two fields would then be decoded without an error.
func announceLength(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		kind := r.Header.Get("Content-Type")
		isUnary := strings.HasPrefix(kind, "application/proto") || strings.HasPrefix(kind, "application/json")
		if r.Method == http.MethodGet || isUnary {
			w = lengthWriter{w}
		}
		next.ServeHTTP(w, r)
	})
}

// lengthWriter relies on Connect, which writes a unary message in one call. It has no effect on
// errors, whose header is written first.
type lengthWriter struct{ http.ResponseWriter }

// minAnnouncedBytes spares small responses the work, because net/http measures them itself.
const minAnnouncedBytes = 1 << 10

func (w lengthWriter) Write(message []byte) (int, error) {
	if len(message) >= minAnnouncedBytes {
		w.Header().Set("Content-Length", strconv.Itoa(len(message)))
	}
	return w.ResponseWriter.Write(message)
}

// Unwrap serves http.ResponseController.
func (w lengthWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }
