//go:build unix

package inlinehttp

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/internal/testutil/testwait"
)

const ok = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"

// world is a transport whose server sends a fixed text for each request.
type world struct {
	*Transport
	dialed           []string
	served           []net.Conn
	requests, closed atomic.Int32
}

func newWorld(t *testing.T, response string) *world {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	w := &world{}
	dial := func(_ context.Context, _, address string) (net.Conn, error) {
		client, err := net.Dial("tcp", l.Addr().String())
		if err != nil {
			return nil, err
		}
		server, err := l.Accept()
		w.dialed, w.served = append(w.dialed, address), append(w.served, server)
		go w.serve(server, response)
		return client, err
	}
	w.Transport = &Transport{
		Base: &http.Transport{DialContext: dial}, Selects: func(*http.Request) bool { return true },
	}
	t.Cleanup(func() { w.CloseIdleConnections(); _ = l.Close() })
	return w
}

func (w *world) serve(c net.Conn, response string) {
	defer func() { _ = c.Close(); w.closed.Add(1) }()
	for in := bufio.NewReader(c); ; {
		r, err := http.ReadRequest(in)
		if err != nil {
			return
		}
		_, _ = io.Copy(io.Discard, r.Body)
		w.requests.Add(1)
		_, _ = io.WriteString(c, response)
	}
}

func post(ctx context.Context, via http.RoundTripper, to string) (string, error) {
	r, _ := http.NewRequestWithContext(ctx, http.MethodPost, to, strings.NewReader("hello"))
	res, err := via.RoundTrip(r)
	if err != nil {
		return "", err
	}
	body, err := io.ReadAll(res.Body)
	return string(body), errors.Join(err, res.Body.Close())
}

func (w *world) expect(t *testing.T, when string, dials int) {
	t.Helper()
	if got, err := post(t.Context(), w, "http://broker"); got != "ok" || len(w.served) != dials {
		t.Fatalf("%s: got %q after %d dials, want %d: %v", when, got, len(w.served), dials, err)
	}
}

func TestConnectionIsReusedUntilItEnds(t *testing.T) {
	w := newWorld(t, ok)
	idle := func() *conn { return w.idle["http://broker"][0] }
	arrived := func() bool { return !isQuiet(idle().socket) }
	w.expect(t, "at first", 1)
	w.expect(t, "again", 1)
	if w.dialed[0] != "broker:80" {
		t.Errorf("dialed %s", w.dialed[0])
	}
	_ = w.served[0].Close()
	testwait.Until(t, "the close has arrived", arrived)
	w.expect(t, "after the server closed it", 2)
	_, _ = io.WriteString(w.served[1], "HTTP/1.1 408 Request Timeout\r\n\r\n")
	testwait.Until(t, "the response has arrived", arrived)
	w.expect(t, "after a response without a request", 3)
	idle().expires = time.Now()
	w.Base.IdleConnTimeout = time.Nanosecond
	w.expect(t, "after the machine has slept", 4)
	testwait.Until(t, "the idle connection is closed", func() bool { return w.closed.Load() == 4 })
}

func TestResponseDecidesWhetherTheConnectionIsKept(t *testing.T) {
	const status = "HTTP/1.1 200 OK\r\n"
	for response, dials := range map[string]int{
		"HTTP/1.1 100 Continue\r\n\r\n" + ok:                              1,
		status + "Transfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n": 1,
		status + "Connection: close\r\nContent-Length: 2\r\n\r\nok":       2,
		ok + ok: 2,
	} {
		w := newWorld(t, response)
		w.expect(t, response, 1)
		w.expect(t, response, dials)
	}
}

func TestFailedRequestClosesItsConnection(t *testing.T) {
	for response, want := range map[string]error{
		"": context.Canceled,
		"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nok":                  context.Canceled,
		"HTTP/1.1 200 OK\r\n\r\n" + strings.Repeat("x", maxResponseBytes): errLongResponse,
	} {
		w, ended := newWorld(t, response), make(chan error)
		ctx, cancel := context.WithCancel(t.Context())
		go func() { _, err := post(ctx, w, "http://broker"); ended <- err }()
		testwait.Until(t, "the request has arrived", func() bool { return w.requests.Load() == 1 })
		if errors.Is(want, context.Canceled) {
			cancel()
		}
		if err := <-ended; !errors.Is(err, want) {
			t.Errorf("got %v, want %v", err, want)
		}
		cancel()
		testwait.Until(t, "the connection is closed", func() bool { return w.closed.Load() == 1 })
	}
}

func TestCanceledRequestIsNotSent(t *testing.T) {
	w := newWorld(t, ok)
	w.expect(t, "at first", 1)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	_, err := post(ctx, w, "http://broker")
	w.expect(t, "afterwards", 1)
	if !errors.Is(err, context.Canceled) || w.requests.Load() != 2 {
		t.Errorf("the server has got %d requests: %v", w.requests.Load(), err)
	}
}

func TestWrappedConnectionsAreLeftToTheBase(t *testing.T) {
	w := newWorld(t, ok)
	dial := w.Base.DialContext
	w.Base.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		c, err := dial(ctx, network, address)
		return struct{ net.Conn }{c}, err
	}
	w.expect(t, "at first", 1)
	w.expect(t, "on the base", 2)
	w.expect(t, "again", 2)
}

func TestSettingsOfTheBaseApply(t *testing.T) {
	echo := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { _, _ = io.WriteString(w, r.Host) })
	secure, proxy := httptest.NewTLSServer(echo), httptest.NewServer(echo)
	defer secure.Close()
	defer proxy.Close()
	base := &http.Transport{DialContext: new(net.Dialer).DialContext}
	via := &Transport{Base: base, Selects: func(*http.Request) bool { return true }}
	defer via.CloseIdleConnections()
	if _, err := post(t.Context(), via, secure.URL); err == nil {
		t.Error("an unknown certificate was accepted")
	}
	base.TLSClientConfig = secure.Client().Transport.(*http.Transport).TLSClientConfig
	if _, err := post(t.Context(), via, secure.URL); err != nil || len(via.idle[secure.URL]) != 1 {
		t.Errorf("with a trusted certificate, %d connections are idle: %v", len(via.idle[secure.URL]), err)
	}
	base.Proxy = func(*http.Request) (*url.URL, error) { return url.Parse(proxy.URL) }
	if host, err := post(t.Context(), via, "http://127.0.0.1:1"); host != "127.0.0.1:1" {
		t.Errorf("the proxy got a request for %q: %v", host, err)
	}
}

// expiring is a context whose cancellation looks like a timeout.
type expiring struct{ context.Context }

func (e expiring) Err() error {
	if e.Context.Err() != nil {
		return context.DeadlineExceeded
	}
	return nil
}

func TestOnlyATimeoutClosesTheIdleConnections(t *testing.T) {
	for timesOut, want := range map[bool]int{true: 0, false: 2} {
		w, ended := newWorld(t, ""), make(chan error)
		w.Base.MaxIdleConnsPerHost = 3
		for range 3 {
			c, err := w.dial(t.Context(), &url.URL{Host: "broker"}, "http://broker")
			if err != nil || !w.put(c) {
				t.Fatal("the connection is not pooled:", err)
			}
		}
		ctx, cancel := context.WithCancel(t.Context())
		if timesOut {
			ctx = expiring{ctx}
		}
		go func() { _, err := post(ctx, w, "http://broker"); ended <- err }()
		testwait.Until(t, "the request has arrived", func() bool { return w.requests.Load() == 1 })
		cancel()
		if err := <-ended; len(w.idle["http://broker"]) != want {
			t.Errorf("%d idle connections, want %d: %v", len(w.idle["http://broker"]), want, err)
		}
	}
}
