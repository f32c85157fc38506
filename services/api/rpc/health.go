package rpc

import (
	"errors"
	"net/http"

	connectv1 "connectrpc.com/connect"
	"connectrpc.com/grpchealth"

	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/storage"
)

// newHealthHandler serves the gRPC health service, which needs no credential. Its library uses
// Connect v1, so it has its own errors, and applies the limit after decompression itself.
func (s *server) newHealthHandler() (pattern string, h http.Handler) {
	pattern, h = grpchealth.NewHandler(s.Health, connectv1.WithReadMaxBytes(storage.LimitGuest.Max))
	// Connect v1 knows only this reader's error, so it must reach its limit before the ticket does.
	h = http.MaxBytesHandler(h, int64(storage.LimitGuest.Max)-1)
	writer := connectv1.NewErrorWriter()
	call := admission.Call{Route: pattern, Public: true, Limit: storage.LimitGuest}
	return pattern, admitPlain(s.Admission, call, h, func(w http.ResponseWriter, r *http.Request, err error) {
		code, text, _, _ := Describe(err)
		_ = writer.Write(w, r, connectv1.NewError(connectv1.Code(code), errors.New(text))) // the caller has left
	})
}
