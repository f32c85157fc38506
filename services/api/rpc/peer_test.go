package rpc

import (
	"context"
	"errors"
	"net"
	"net/http"
	"testing"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
)

func TestPeersUseTheGivenPlaintextDialer(t *testing.T) {
	refused := errors.New("refused by the test")
	peers := NewPeers(nil, &http.Transport{DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		if _, ok := ctx.Deadline(); !ok {
			t.Error("the dial has no deadline")
		}
		return nil, refused
	}})
	defer peers.Close()
	_, err := intrav1connect.NewClusterServiceClient(peers.At("127.0.0.1:0")).
		Hello(t.Context(), &intrav1.HelloRequest{})
	if !errors.Is(err, refused) || peers.scheme != "http" {
		t.Errorf("over %s: %v", peers.scheme, err)
	}
}
