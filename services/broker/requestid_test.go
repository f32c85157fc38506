package broker_test

import (
	"context"
	"log/slog"
	"net/http"
	"strings"
	"testing"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/process"
	"github.com/malachilog/malachi/services/broker"
)

func TestRequestIDMatchesInResponseErrorAndLog(t *testing.T) {
	t.Parallel()
	said := &process.Log{}
	b, err := broker.Open(t.Context(), config(t.TempDir()),
		broker.Deps{Logger: slog.New(slog.NewTextHandler(said, &slog.HandlerOptions{Level: slog.LevelDebug}))})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.WithoutCancel(t.Context()))
	done := make(chan error, 1)
	go func() { done <- b.Run(ctx) }()
	defer func() {
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
	}()
	url, _ := b.URLs()
	for _, own := range []string{"abc-1/2", "", "two words", strings.Repeat("x", 200)} {
		for _, body := range []string{`{"name":"nope"}`, `{"name":`, `{}`} {
			req, err := http.NewRequestWithContext(t.Context(), http.MethodPost,
				url+"/malachi.v1.AdminService/DescribeTopic", strings.NewReader(body))
			if err != nil {
				t.Fatal(err)
			}
			req.Header.Set("Content-Type", "application/json")
			if own != "" {
				req.Header.Set("X-Request-Id", own)
			}
			res, err := http.DefaultClient.Do(req)
			if err != nil {
				t.Fatal(err)
			}
			id := res.Header.Get("X-Request-Id")
			if taken := id == own; id == "" || taken != (own == "abc-1/2") {
				t.Errorf("a request with the id %.20q is answered as %q", own, id)
			}
			if err := res.Body.Close(); err != nil {
				t.Error(err)
			}
			if !strings.Contains(said.String(), "request_id="+id) {
				t.Errorf("no line of the log names %s", id)
			}
		}
	}
	grpc := connect.NewClient(connecthttp.NewTransport(&http.Client{Transport: h2()}, url, connecthttp.WithGRPC()))
	_, err = malachiv1connect.NewAdminServiceClient(grpc).DescribeTopic(t.Context(),
		&v1.DescribeTopicRequest{Name: "nope"})
	if id := client.AsError("describe", err).Metadata["request_id"]; id == "" ||
		!strings.Contains(said.String(), "request_id="+id) {
		t.Errorf("the error of a gRPC call has the id %q", id)
	}
}

// h2 talks HTTP/2 without TLS.
func h2() *http.Transport {
	t := &http.Transport{Protocols: new(http.Protocols)}
	t.Protocols.SetUnencryptedHTTP2(true)
	return t
}
