package rpc

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"testing"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

type failingProducer struct {
	malachiv1connect.UnimplementedProduceServiceHandler
}

func (failingProducer) Produce(_ context.Context, req *v1.ProduceRequest) (*v1.ProduceResponse, error) {
	result := &v1.ProduceResult{RecordIndexes: make([]int32, len(req.GetRecords()))}
	return nil, &Error{
		Reason: v1.Reason_RANGE_BLOCKED, Results: &v1.ProduceResponse{Results: []*v1.ProduceResult{result}},
	}
}

func TestResultsTravelWithTheError(t *testing.T) {
	server := httptest.NewServer(Handler(Services{Produce: failingProducer{}}, Deps{
		Logger: slog.New(slog.DiscardHandler),
	}))
	defer server.Close()
	for _, c := range []struct {
		protocol         connecthttp.Option
		records, details int
	}{
		{connecthttp.WithProtoJSON(), 5000, 2},
		{connecthttp.WithGRPCWeb(), 10, 2},
		{connecthttp.WithGRPCWeb(), 5000, 1},
	} {
		conn := connect.NewClient(connecthttp.NewTransport(server.Client(), server.URL, c.protocol))
		req := &v1.ProduceRequest{Records: slices.Repeat([]*v1.Record{{}}, c.records)}
		_, err := malachiv1connect.NewProduceServiceClient(conn).Produce(t.Context(), req)
		if ce, ok := errors.AsType[*connect.Error](err); !ok || ce.Code() != connect.CodeUnavailable ||
			len(ce.Details()) != c.details {
			t.Errorf("%d records: %v, want %d details", c.records, err, c.details)
		}
	}
}

// Like Python's urllib, the caller reads nothing before it has sent everything.
func TestOversizedRequestGetsItsError(t *testing.T) {
	server := httptest.NewServer(Handler(Services{Produce: failingProducer{}}, Deps{
		Logger: slog.New(slog.DiscardHandler),
	}))
	defer server.Close()
	conn, err := net.Dial("tcp", server.Listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	req, _ := http.NewRequest(http.MethodPost, server.URL+malachiv1connect.ProduceServiceProduceProcedure,
		bytes.NewReader(make([]byte, 40<<20)))
	req.Header.Set("Content-Type", "application/json")
	if err := req.Write(conn); err != nil {
		t.Fatal(err)
	}
	if res, err := http.ReadResponse(bufio.NewReader(conn), req); err != nil ||
		res.StatusCode != http.StatusTooManyRequests {
		t.Errorf("got %v, %v; want status TooManyRequests", res, err)
	}
}
