package rpc

import (
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/services/api/admission"
)

func TestCallThatArrivesExpiredCountsAsAMissedDeadline(t *testing.T) {
	reasons := make(chan string, 1)
	counter := admission.New(admission.Config{}, admission.Deps{
		OnRefusal: func(r admission.Refusal) { reasons <- r.Reason },
	})
	handler := Handler(Services{
		Fetch:   largeCursors{},
		Produce: malachiv1connect.UnimplementedProduceServiceHandler{},
		Admin:   malachiv1connect.UnimplementedAdminServiceHandler{},
		Group:   malachiv1connect.UnimplementedGroupServiceHandler{},
	}, Deps{Logger: slog.New(slog.DiscardHandler), Admission: counter})
	const connect, grpc = "application/proto", "application/grpc-web"
	bodies := map[string]string{connect: "\n\x01t", grpc: "\x00\x00\x00\x00\x03\n\x01t"}
	for _, c := range []struct{ kind, header, timeout, want string }{
		{connect, connectTimeoutHeader, "0", "DEADLINE"},
		{connect, connectTimeoutHeader, "60000", ""},
		{connect, connectTimeoutHeader, "", ""},
		{connect, connectTimeoutHeader, "soon", "INVALID_ARGUMENT"},
		{connect, grpcTimeoutHeader, "0n", ""},
		{grpc, grpcTimeoutHeader, "0S", "DEADLINE"},
		{grpc, grpcTimeoutHeader, "1n", "DEADLINE"},
		{grpc, grpcTimeoutHeader, "49u", "DEADLINE"},
		{grpc, grpcTimeoutHeader, "60000000u", ""},
		{grpc, grpcTimeoutHeader, "0", "INVALID_ARGUMENT"},
	} {
		server := httptest.NewServer(handler)
		url := server.URL + malachiv1connect.FetchServiceGetCursorProcedure
		req, err := http.NewRequestWithContext(t.Context(), http.MethodPost, url, strings.NewReader(bodies[c.kind]))
		if err != nil {
			t.Fatal(err)
		}
		req.Header = http.Header{"Content-Type": {c.kind}, c.header: {c.timeout}}
		res, err := server.Client().Do(req)
		if err != nil {
			t.Fatal(err)
		}
		body, _ := io.ReadAll(res.Body)
		res.Body.Close()
		server.Close() // waits until the call is counted
		reason := ""
		if len(reasons) > 0 {
			reason = <-reasons
		}
		if reason != c.want {
			t.Errorf("%s with %s %q: counted as %q, want %q", c.kind, c.header, c.timeout, reason, c.want)
		}
		if c.kind == connect && c.want == "DEADLINE" && !strings.Contains(string(body), "malachi.v1.ErrorDetail") {
			t.Errorf("got %.200s, want an error with a detail", body)
		}
	}
}
