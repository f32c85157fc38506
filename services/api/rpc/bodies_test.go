package rpc

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	"connectrpc.com/connect/v2/connectproto"
	"connectrpc.com/grpchealth"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/services/api/admission"
)

// counting answers a produce with nothing.
type counting struct {
	malachiv1connect.UnimplementedProduceServiceHandler
}

func (counting) Produce(context.Context, *v1.ProduceRequest) (*v1.ProduceResponse, error) {
	return &v1.ProduceResponse{}, nil
}

// serveWithBudget serves Produce on in-memory connections, with a budget for requests.
func serveWithBudget(t *testing.T, bytes int64) (*pipes, *admission.Controller) {
	c := admission.New(admission.Config{RequestBytes: bytes}, admission.Deps{})
	server := &http.Server{
		Protocols: new(http.Protocols),
		Handler: Handler(Services{Produce: counting{}}.orUnimplemented(),
			Deps{Logger: slog.New(slog.DiscardHandler), Health: grpchealth.NewStaticChecker(), Admission: c}),
	}
	server.Protocols.SetUnencryptedHTTP2(true)
	server.Protocols.SetHTTP1(true)
	l := &pipes{come: make(chan net.Conn), done: make(chan struct{})}
	go server.Serve(l)
	t.Cleanup(func() { _ = server.Close() })
	return l, c
}

func (s Services) orUnimplemented() Services {
	s.Fetch, s.Admin = malachiv1connect.UnimplementedFetchServiceHandler{}, malachiv1connect.UnimplementedAdminServiceHandler{}
	return s
}

func produceZeros(t *testing.T, l *pipes, size int, options ...connecthttp.Option) error {
	web := l.client()
	defer web.CloseIdleConnections()
	client := malachiv1connect.NewProduceServiceClient(
		connect.NewClient(connecthttp.NewTransport(web, "http://broker", options...)))
	_, err := client.Produce(t.Context(), &v1.ProduceRequest{Topic: "t", Batches: [][]byte{make([]byte, size)}})
	return err
}

// stallRequest sends the headers of a POST request over HTTP/1.1, and none of its body.
func stallRequest(t *testing.T, l *pipes, path string, size int) net.Conn {
	conn, _ := l.transport().DialContext(t.Context(), "", "")
	if _, err := fmt.Fprintf(conn, "POST %s HTTP/1.1\r\nHost: broker\r\nContent-Type: application/proto\r\n"+
		"Content-Length: %d\r\n\r\n", path, size); err != nil {
		t.Fatal(err)
	}
	synctest.Wait()
	return conn
}

// A stalled sender holds what it announced. Further requests wait briefly, and then get a retryable
// error until there is room.
func TestRequestBodiesHaveABudget(t *testing.T) {
	inv.Covers(t, "INV-O7", "INV-O10")
	synctest.Test(t, func(t *testing.T) {
		const size = 1 << 20
		l, c := serveWithBudget(t, 2*size)
		if err := produceZeros(t, l, size); err != nil {
			t.Fatalf("alone: %v", err)
		}
		slow := stallRequest(t, l, malachiv1connect.ProduceServiceProduceProcedure, size)
		for _, options := range [][]connecthttp.Option{nil, {connecthttp.WithGRPC()}} {
			err := produceZeros(t, l, size, options...)
			if d := detailOf(t, err); connect.CodeOf(err) != connect.CodeResourceExhausted ||
				!strings.Contains(
					err.Error(),
					"retry",
				) || d.GetReason() != v1.Reason_OVERLOADED || d.GetRetryDelay() == nil {
				t.Errorf("beyond the budget: %v, reported as %v", err, d)
			}
		}
		time.AfterFunc(memoryTimeout/2, func() { _ = slow.Close() })
		if err := produceZeros(t, l, size); err != nil {
			t.Errorf("with room again while it waits: %v", err)
		}
		synctest.Wait()
		if c.Reserved()["requests"] != 0 {
			t.Errorf("still reserved: %v", c.Reserved())
		}
	})
}

func TestStalledBodiesTimeOutOnEveryKindOfRoute(t *testing.T) {
	inv.Covers(t, "INV-O7")
	for _, path := range []string{
		malachiv1connect.ProduceServiceProduceProcedure, "/" + grpchealth.HealthV1ServiceName + "/Check", "/unknown",
	} {
		synctest.Test(t, func(t *testing.T) {
			l, c := serveWithBudget(t, 1<<20)
			began, conn := time.Now(), stallRequest(t, l, path, 1000)
			_ = conn.SetReadDeadline(began.Add(time.Hour))
			_, _ = io.Copy(io.Discard, conn)
			if took := time.Since(began); took > bodyIdleTimeout+time.Second || c.Reserved()["guests"] != 0 {
				t.Errorf("%s: the connection was closed after %v; reserved: %v", path, took, c.Reserved())
			}
		})
	}
}

func TestGzipIsChargedAtDecompressedSize(t *testing.T) {
	inv.Covers(t, "INV-O7", "INV-O10")
	const size = 1 << 19
	for _, room := range []int64{size / 2, 4 * size} {
		synctest.Test(t, func(t *testing.T) {
			l, _ := serveWithBudget(t, room)
			for name, o := range map[string][]connecthttp.Option{
				"binary": nil, "json": {connecthttp.WithProtoJSON()}, "gRPC": {connecthttp.WithGRPC()},
			} {
				for range 5 { // what was taken comes back
					err := produceZeros(t, l, size, append(o, connecthttp.WithSendGzip())...)
					if room > size != (err == nil) ||
						(err != nil && detailOf(t, err).GetReason() != v1.Reason_OVERLOADED) {
						t.Errorf("%s, with room for %d bytes: %v", name, room, err)
					}
				}
			}
		})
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
