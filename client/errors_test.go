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

// The proxy may have forwarded the request, whatever its page says.
func TestPageOfAProxyToAGeneratedClientIsNoRejection(t *testing.T) {
	for _, c := range []struct {
		status                 int
		kind, body             string
		isUnknown, isTemporary bool
	}{
		{http.StatusNotFound, "text/html", "<html>", true, false},
		{http.StatusOK, "text/html", "<html>", true, true},
		{http.StatusNotFound, "application/json", `{"code":"not_found","message":"no such topic"}`, false, false},
	} {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Type", c.kind)
			w.WriteHeader(c.status)
			_, _ = io.WriteString(w, c.body)
		}))
		generated := malachiv1connect.NewProduceServiceClient(
			connect.NewClient(connecthttp.NewTransport(server.Client(), server.URL)))
		_, err := generated.Produce(t.Context(), &v1.ProduceRequest{})
		server.Close()
		if e := client.AsError("produce", err); e.OutcomeUnknown != c.isUnknown || e.Temporary() != c.isTemporary {
			t.Errorf("status %d with %s: got %#v, want an unknown outcome: %t, and a temporary error: %t",
				c.status, c.kind, e, c.isUnknown, c.isTemporary)
		}
	}
}
