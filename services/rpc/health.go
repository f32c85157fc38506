package rpc

import (
	"net/http"

	connectv1 "connectrpc.com/connect"
	"connectrpc.com/grpchealth"
)

// maxHealthBytes bounds a health check, which holds only a service name and needs no credential.
const maxHealthBytes = 4 << 10

// newHealthHandler serves the gRPC health service. Its library uses Connect v1, so the options of
// the other services do not reach it. The message limit also applies after decompression, and the
// body limit keeps Connect from reading the rest of a refused request.
func newHealthHandler(checker grpchealth.Checker) (pattern string, h http.Handler) {
	pattern, h = grpchealth.NewHandler(checker, connectv1.WithReadMaxBytes(maxHealthBytes))
	return pattern, http.MaxBytesHandler(h, 2*maxHealthBytes)
}
