package codec

import (
	"bytes"
	"context"
	"net"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

// countedConn counts writes.
type countedConn struct {
	net.Conn
	writes *atomic.Int64
}

func (c countedConn) Write(b []byte) (int, error) {
	c.writes.Add(1)
	return c.Conn.Write(b)
}

func TestSmallRequestIsOneWrite(t *testing.T) {
	var want []byte
	server := connect.NewServer()
	malachiv1connect.RegisterProduceServiceHandler(server, sink{
		produce: func(_ context.Context, r *malachiv1.ProduceRequest) error {
			if len(r.Batches) != 1 || !bytes.Equal(r.Batches[0], want) {
				return connect.NewError(connect.CodeDataLoss, "other bytes than sent")
			}
			return nil
		},
	})
	mux := http.NewServeMux()
	connecthttp.Mount(mux, server, connecthttp.WithCodecs(New()))
	web := httptest.NewServer(mux)
	defer web.Close()
	var writes atomic.Int64
	transport := &http.Transport{
		WriteBufferSize: 2 * smallBody, DialContext: func(ctx context.Context, network, addr string) (net.Conn, error) {
			c, err := new(net.Dialer).DialContext(ctx, network, addr)
			return countedConn{c, &writes}, err
		},
	}
	hc := &http.Client{Transport: CoalesceWrites(transport)}
	defer hc.CloseIdleConnections()
	client := malachiv1connect.NewProduceServiceClient(connect.NewClient(connecthttp.NewTransport(hc, web.URL,
		connecthttp.WithCodecs(New()),
		connecthttp.WithCompressors())))
	for _, size := range []int{1, 1000, smallBody - 100, smallBody + 1, 10 * smallBody} {
		want = bytes.Repeat([]byte{byte(size)}, size)
		writes.Store(0)
		if _, err := client.Produce(t.Context(), &malachiv1.ProduceRequest{
			Topic: "t", Batches: [][]byte{want},
		}); err != nil {
			t.Fatal(err)
		}
		if n := writes.Load(); size < smallBody && n != 1 {
			t.Errorf("a request of %d bytes took %d writes", size, n)
		}
	}
}
