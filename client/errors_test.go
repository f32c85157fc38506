package client_test

import (
	"io"
	"net/http"
	"net/http/httptest"
	"testing"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

// A program's own transport marks every error as remote.
func TestTruncatedResponseToAGeneratedClientIsNoRejection(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/proto")
		_, _ = io.WriteString(w, "\x0a\x05a") // a field of five bytes, with only one
	}))
	defer server.Close()
	generated := malachiv1connect.NewProduceServiceClient(
		connect.NewClient(connecthttp.NewTransport(server.Client(), server.URL)))
	_, err := generated.Produce(t.Context(), &v1.ProduceRequest{})
	if e := client.AsError("produce", err); e == nil || e.Code != connect.CodeUnavailable || !e.OutcomeUnknown {
		t.Errorf("got %#v, want an unavailable broker and an unknown outcome", e)
	}
}
