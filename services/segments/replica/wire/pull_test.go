package wire

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/e2e/inv"
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

// slowHolder serves one file over a link that its reads share, in virtual time.
type slowHolder struct {
	intrav1connect.UnimplementedReplicaServiceHandler
	file          []byte
	rate          atomic.Int64 // bytes per second
	sent, reading atomic.Int64
}

func (h *slowHolder) ReadRaw(ctx context.Context, req *intrav1.ReadRawRequest) (*intrav1.ReadRawResponse, error) {
	data := h.file[req.GetPosition():]
	data = data[:min(len(data), int(req.GetMaxBytes()))]
	h.sent.Add(int64(len(data)))
	h.reading.Add(1)
	defer h.reading.Add(-1)
	for left := int64(len(data)); left > 0; left -= h.rate.Load() / 10 / h.reading.Load() {
		if err := pause.For(ctx, time.Second/10); err != nil {
			return nil, err
		}
	}
	return &intrav1.ReadRawResponse{Data: data, Total: int64(len(h.file))}, nil
}

// pipes is a listener of in-memory connections.
type pipes chan net.Conn

func (p pipes) Accept() (net.Conn, error) {
	if c, ok := <-p; ok {
		return c, nil
	}
	return nil, net.ErrClosed
}
func (p pipes) Close() error   { close(p); return nil }
func (p pipes) Addr() net.Addr { return &net.TCPAddr{} }

func startHolder(t *testing.T, rate int64) (*slowHolder, *Puller) {
	h := &slowHolder{file: bytes.Repeat([]byte("0123456"), 200_000)}
	h.rate.Store(rate)
	return h, NewPuller(servePeer(t, h), 1)
}

// servePeer serves a handler as broker 1.
func servePeer(t *testing.T, h intrav1connect.ReplicaServiceHandler) *rpc.Peers {
	conns := make(pipes)
	server := &http.Server{Handler: rpc.PeerHandler(slog.New(slog.DiscardHandler), 1, func(s *connect.Server) {
		intrav1connect.RegisterReplicaServiceHandler(s, h)
	})}
	go func() { _ = server.Serve(conns) }()
	peers := rpc.NewPeers(func(storage.BrokerID) (string, bool) { return "127.0.0.1:1", true }, &http.Transport{
		DialContext: func(context.Context, string, string) (net.Conn, error) {
			near, far := net.Pipe()
			conns <- far
			return near, nil
		},
	})
	t.Cleanup(func() { _ = server.Close(); peers.Close() })
	return peers
}

// pullConcurrently reads the whole file n times, and returns the errors.
func (h *slowHolder) pullConcurrently(p *Puller, n int) []error {
	errs := make([]error, n)
	var all sync.WaitGroup
	for i := range errs {
		all.Go(func() {
			data, _, err := p.ReadRaw(context.Background(), storage.SegmentID{}, 0, 4<<20)
			errs[i] = err
			if err == nil && !bytes.Equal(data, h.file) {
				errs[i] = errors.New("wrong data")
			}
		})
	}
	all.Wait()
	return errs
}

func TestRepairsShareASlowLinkWithoutTimeouts(t *testing.T) {
	inv.Covers(t, "INV-Z4")
	synctest.Test(t, func(t *testing.T) {
		h, p := startHolder(t, 2e6/8)
		if err := errors.Join(h.pullConcurrently(p, 16)...); err != nil || h.sent.Load() != int64(16*len(h.file)) {
			t.Errorf("%d bytes were sent for %d: %v", h.sent.Load(), 16*len(h.file), err)
		}
	})
}

func TestHungHolderCostsWaitingReadsOneTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h, p := startHolder(t, 0)
		began := time.Now()
		for _, err := range h.pullConcurrently(p, 16) {
			if !errors.Is(err, storage.ErrUnavailable) || time.Since(began) > 10*time.Second {
				t.Fatalf("after %v: %v", time.Since(began), err)
			}
		}
		h.rate.Store(1e9)
		if err := h.pullConcurrently(p, 1)[0]; err != nil {
			t.Errorf("after it has recovered: %v", err)
		}
	})
}
