package ingest_test

import (
	"bytes"
	"compress/gzip"
	"encoding/binary"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"connectrpc.com/grpchealth"

	"github.com/malachilog/malachi/e2e/inv"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/ingest"
	"github.com/malachilog/malachi/storage"
)

const healthService = "/" + grpchealth.HealthV1ServiceName + "/"

var noServices = rpc.Services{
	Produce: api.UnimplementedProduceServiceHandler{}, Fetch: api.UnimplementedFetchServiceHandler{},
	Admin: api.UnimplementedAdminServiceHandler{}, Group: api.UnimplementedGroupServiceHandler{},
}

// paddedBodies returns an empty JSON message of more than size bytes, by its encoding.
func paddedBodies(t *testing.T, size int) map[string][]byte {
	plain := []byte("{" + strings.Repeat(" ", size) + "}")
	var packed bytes.Buffer
	w := gzip.NewWriter(&packed)
	if _, err := w.Write(plain); err != nil || w.Close() != nil {
		t.Fatal("cannot compress the body")
	}
	return map[string][]byte{"identity": plain, "gzip": packed.Bytes()}
}

// frameBodies puts each body into a gRPC frame.
func frameBodies(bodies map[string][]byte) map[string][]byte {
	out := map[string][]byte{}
	for encoding, body := range bodies {
		flags := map[string]byte{"gzip": 1}[encoding]
		out[encoding] = append(binary.BigEndian.AppendUint32([]byte{flags}, uint32(len(body))), body...)
	}
	return out
}

func TestEveryRouteRefusesAnOversizedBody(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-O7")
	services := ingest.Mount(noServices, nil, nil)
	h := rpc.Handler(services, rpc.Deps{Logger: slog.New(slog.DiscardHandler), Health: grpchealth.NewStaticChecker()})
	post := func(path, contentType, encodingHeader, encoding string, body []byte) *http.Response {
		req := httptest.NewRequestWithContext(t.Context(), http.MethodPost, path, bytes.NewReader(body))
		req.ProtoMajor = 2 // for gRPC
		req.Header = http.Header{"Content-Type": {contentType}, encodingHeader: {encoding}, rpc.TopicHeader: {"t"}}
		w := recorder{httptest.NewRecorder()}
		h.ServeHTTP(w, req)
		return w.Result()
	}
	expectRPCRefusal := func(path string, frames map[string][]byte) {
		for encoding, frame := range frames {
			res := post(path, "application/grpc+json", "Grpc-Encoding", encoding, frame)
			if status := res.Header.Get("Grpc-Status") + res.Trailer.Get("Grpc-Status"); status != "8" {
				t.Errorf("%s, %s: gRPC status %q, want RESOURCE_EXHAUSTED", path, encoding, status)
			}
			_ = res.Body.Close()
		}
	}
	expectStatus := func(path string, bodies map[string][]byte, want int) {
		for encoding, body := range bodies {
			res := post(path, jsonType, "Content-Encoding", encoding, body)
			if res.StatusCode != want {
				t.Errorf("%s, %s: status %d, want %d", path, encoding, res.StatusCode, want)
			}
			_ = res.Body.Close()
		}
	}

	frames := frameBodies(paddedBodies(t, storage.MaxRequestBytes+1<<20))
	bodies := paddedBodies(t, storage.LimitBody.Max)
	patterns := rpc.Patterns(services)
	for _, pattern := range patterns {
		hasMethods := slices.ContainsFunc(patterns, func(p string) bool {
			return p != pattern && strings.HasPrefix(p, pattern)
		})
		switch path, isRoute := strings.CutPrefix(pattern, "POST "); {
		case strings.HasPrefix(pattern, "GET "), strings.HasSuffix(pattern, "/") && hasMethods: // no body is read
		case isRoute:
			expectStatus(strings.ReplaceAll(path, "{topic}", "t"), bodies, http.StatusRequestEntityTooLarge)
		case pattern == healthService: // needs no credential, so its limit is far lower
			small := paddedBodies(t, 5<<10)
			expectRPCRefusal(pattern+"Check", frameBodies(small))
			expectRPCRefusal(pattern+"Watch", frameBodies(small))
			expectStatus(pattern+"Check", small, http.StatusTooManyRequests)
			expectStatus(pattern+"Check", paddedBodies(t, 1<<20), http.StatusTooManyRequests)
			expectStatus(pattern+"Check", paddedBodies(t, 100), http.StatusOK)
		case strings.HasPrefix(pattern, "/opentelemetry."): // has the limit of a body
			expectRPCRefusal(pattern, frameBodies(paddedBodies(t, storage.LimitBody.Max+1<<20)))
		default:
			expectRPCRefusal(pattern, frames)
		}
	}
}
