package rpc

import (
	"bytes"
	"context"
	"errors"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	"connectrpc.com/connect/v2/connectproto"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

// counting answers a produce with nothing.
type counting struct {
	malachiv1connect.UnimplementedProduceServiceHandler
}

func (counting) Produce(context.Context, *v1.ProduceRequest) (*v1.ProduceResponse, error) {
	return &v1.ProduceResponse{}, nil
}

// Stalled senders stay within the budget. Further requests get a retryable error until there is
// room.
func TestRequestBodiesHaveABudget(t *testing.T) {
	inv.Covers(t, "INV-O7")
	const size = 1 << 20
	shared := &server{Deps{Logger: slog.New(slog.DiscardHandler), Gate: openGate{}}, newBudget(pageBudget)}
	server := connect.NewServer(shared.intercept)
	malachiv1connect.RegisterProduceServiceHandler(server, counting{})
	mux := http.NewServeMux()
	connecthttp.Mount(mux, server)
	reading := make(chan struct{}, 1)
	slow := func(w http.ResponseWriter, r *http.Request) {
		if _, err := io.ReadFull(r.Body, make([]byte, size)); err != nil {
			http.Error(w, err.Error(), http.StatusTeapot)
			return
		}
		reading <- struct{}{}
		_, _ = io.Copy(io.Discard, r.Body)
	}
	mux.HandleFunc("/slow", slow)
	web := httptest.NewServer(limitBodiesTo(mux, 2*size))
	defer web.Close()
	produce := func() error {
		client := malachiv1connect.NewProduceServiceClient(
			connect.NewClient(connecthttp.NewTransport(web.Client(), web.URL)))
		_, err := client.Produce(t.Context(), &v1.ProduceRequest{Topic: "t", Batches: [][]byte{make([]byte, size)}})
		return err
	}
	if err := produce(); err != nil {
		t.Fatalf("alone: %v", err)
	}
	body, more := io.Pipe()
	done := make(chan error, 1)
	go func() {
		res, err := http.Post(web.URL+"/slow",
			"application/octet-stream", io.MultiReader(bytes.NewReader(make([]byte, size)), body))
		if err == nil {
			err = res.Body.Close()
		}
		done <- err
	}()
	<-reading
	if err := produce(); connect.CodeOf(err) != connect.CodeResourceExhausted ||
		!strings.Contains(err.Error(), "retry") {
		t.Errorf("beyond the budget: %v", err)
	} else if d := detailOf(t, err); d.GetReason() != v1.Reason_OVERLOADED || d.GetRetryDelay() == nil {
		t.Errorf("beyond the budget, reported as %v", d)
	}
	_ = more.Close()
	if err := <-done; err != nil {
		t.Fatal(err)
	}
	if err := produce(); err != nil {
		t.Errorf("with room again: %v", err)
	}
}

// detailOf is what an answer says of its error.
func detailOf(t *testing.T, err error) *v1.ErrorDetail {
	t.Helper()
	if ce, ok := errors.AsType[*connect.Error](err); ok {
		for _, d := range ce.Details() {
			if m, err := connectproto.UnmarshalErrorDetail(d); err == nil {
				if d, ok := m.(*v1.ErrorDetail); ok {
					return d
				}
			}
		}
	}
	return nil
}
