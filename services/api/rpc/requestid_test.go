package rpc

import (
	"bytes"
	"context"
	"log/slog"
	"net/http/httptest"
	"strings"
	"testing"

	"connectrpc.com/connect/v2"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/storage"
)

// talker says in its log that it was asked.
type talker struct {
	intrav1connect.UnimplementedReplicaServiceHandler
	log *slog.Logger
}

func (s talker) Tail(ctx context.Context, _ *intrav1.TailRequest) (*intrav1.TailResponse, error) {
	s.log.InfoContext(ctx, "asked")
	return &intrav1.TailResponse{}, nil
}

func TestRequestIDPropagatesToPeers(t *testing.T) {
	var said bytes.Buffer
	log := slog.New(RequestLog(slog.NewTextHandler(&said, nil)))
	web := httptest.NewServer(PeerHandler(log, 1, func(s *connect.Server) {
		intrav1connect.RegisterReplicaServiceHandler(s, talker{log: log})
	}))
	defer web.Close()
	peers := NewPeers(func(storage.BrokerID) (string, bool) {
		return strings.TrimPrefix(web.URL, "http://"), true
	}, nil)
	defer peers.Close()
	c, err := peers.Client(1)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := intrav1connect.NewReplicaServiceClient(c).Tail(context.WithValue(t.Context(), requestIDKey{}, "r-1"),
		&intrav1.TailRequest{}); err != nil {
		t.Fatal(err)
	}
	if !strings.Contains(said.String(), "request_id=r-1") {
		t.Errorf("the log has %q", said.String())
	}
}
