package rpc

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	"connectrpc.com/grpchealth"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc/stall"
	"github.com/malachilog/malachi/storage"
)

// pipes is a listener with unbuffered connections, so unread writes block.
type pipes struct {
	come chan net.Conn
	done chan struct{}
	once sync.Once
}

type piped struct {
	net.Conn
	from addr
}

type addr string

func (addr) Network() string          { return "pipe" }
func (a addr) String() string         { return string(a) }
func (p piped) RemoteAddr() net.Addr  { return p.from }
func (p *pipes) Addr() net.Addr       { return addr("server") }
func (p *pipes) Close() error         { p.once.Do(func() { close(p.done) }); return nil }
func (p *pipes) client() *http.Client { return &http.Client{Transport: p.transport()} }

func (p *pipes) Accept() (net.Conn, error) {
	select {
	case c := <-p.come:
		return c, nil
	case <-p.done:
		return nil, net.ErrClosed
	}
}

func (p *pipes) transport() *http.Transport {
	t := &http.Transport{Protocols: new(http.Protocols)}
	t.Protocols.SetUnencryptedHTTP2(true)
	t.DialContext = func(context.Context, string, string) (net.Conn, error) {
		near, far := net.Pipe()
		p.come <- piped{far, addr(fmt.Sprintf("%p", near))}
		return near, nil
	}
	return t
}

// bigPages answers every reader with as much as a page may have.
type bigPages struct {
	malachiv1connect.UnimplementedFetchServiceHandler
}

func page(ctx context.Context, n int) (*v1.FetchResponse, error) {
	b := admission.From(ctx).Scratch(n)
	if b == nil {
		return nil, storage.ErrOverloaded
	}
	return &v1.FetchResponse{Batches: []*v1.RawBatch{{Data: b}}}, nil
}

func (bigPages) Fetch(ctx context.Context, r *v1.FetchRequest) (*v1.FetchResponse, error) {
	return page(ctx, int(r.GetMaxBytes()))
}

func (bigPages) Subscribe(
	ctx context.Context, r *v1.SubscribeRequest, s malachiv1connect.FetchServiceSubscribeServerStream,
) error {
	for {
		p, err := page(ctx, int(r.GetMaxBytes()))
		if err == nil {
			err = s.Send(&v1.SubscribeResponse{Page: p})
		}
		if err != nil {
			return err
		}
	}
}

// They also time out and do not delay shutdown.
func TestStalledConsumersDoNotBlockOthers(t *testing.T) {
	inv.Covers(t, "INV-O7", "INV-G6")
	synctest.Test(t, func(t *testing.T) {
		closing, ended := make(chan struct{}), make(chan string, 1000)
		handler := Handler(Services{
			Produce: malachiv1connect.UnimplementedProduceServiceHandler{}, Fetch: bigPages{},
			Admin: malachiv1connect.UnimplementedAdminServiceHandler{},
		},
			Deps{Logger: slog.New(slog.DiscardHandler), Health: grpchealth.NewStaticChecker(), Closing: closing,
				Observe: func(_, code string, _ time.Duration) { ended <- code }})
		server := &http.Server{Handler: handler, Protocols: new(http.Protocols)}
		server.Protocols.SetUnencryptedHTTP2(true)
		l := &pipes{come: make(chan net.Conn), done: make(chan struct{})}
		go server.Serve(stall.GuardListener(l, closing))
		defer server.Close()
		over := func(c *http.Client) malachiv1connect.FetchServiceClient {
			return malachiv1connect.NewFetchServiceClient(
				connect.NewClient(connecthttp.NewTransport(c, "http://broker", connecthttp.WithGRPC())))
		}
		subscribe := func(c *http.Client) {
			for range 90 {
				if _, err := over(c).Subscribe(t.Context(), &v1.SubscribeRequest{
					Topic: "t", MaxBytes: 8 << 20,
				}); err != nil {
					t.Fatal(err)
				}
			}
			synctest.Wait()
		}
		lazy, other := l.client(), l.client()
		defer lazy.CloseIdleConnections()
		defer other.CloseIdleConnections()
		fetch := func() {
			t.Helper()
			if _, err := over(other).Fetch(t.Context(), &v1.FetchRequest{Topic: "t", MaxBytes: 3 << 20}); err != nil {
				t.Errorf("another reader: %v", err)
			}
			if code := <-ended; code != "ok" {
				t.Errorf("it ended with %s", code)
			}
		}
		subscribe(lazy)
		refused := len(ended)
		for range refused {
			<-ended
		}
		fetch()
		<-time.After(stall.Timeout - 2*time.Second)
		early := len(ended)
		<-time.After(3 * time.Second)
		synctest.Wait()
		if early > 0 || len(ended) != 90-refused {
			t.Fatalf("of %d stalled streams, %d ended before the write timeout and %d by then",
				90-refused, early, len(ended))
		}
		subscribe(lazy)
		began := time.Now()
		close(closing)
		if err := server.Shutdown(t.Context()); err != nil || time.Since(began) > 3*time.Second {
			t.Errorf("the stop took %v: %v", time.Since(began), err)
		}
	})
}
