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
	"testing"
	"testing/synctest"
	"time"
)

const ok = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"

// world is a transport whose server sends a fixed text for each request.
type world struct {
	*Transport
	response string
	served   []net.Conn
	closed   int
}

func newWorld(t *testing.T) *world {
	w := &world{response: ok}
	dial := func(context.Context, string, string) (net.Conn, error) {
		client, server := net.Pipe()
		w.served = append(w.served, server)
		go w.serve(server)
		return client, nil
	}
	w.Transport = &Transport{Base: &http.Transport{DialContext: dial}, Selects: func(*http.Request) bool { return true }}
	t.Cleanup(w.CloseIdleConnections)
	return w
}

func (w *world) serve(c net.Conn) {
	defer func() { w.closed++ }()
	for in := bufio.NewReader(c); ; {
		r, err := http.ReadRequest(in)
		if err != nil {
			return
		}
		_, _ = io.Copy(io.Discard, r.Body)
		if w.response != "" {
			_, _ = io.WriteString(c, w.response)
		}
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
	got, err := post(t.Context(), w, "http://broker/")
	if synctest.Wait(); got != "ok" || len(w.served) != dials {
		t.Fatalf("%s: got %q after %d dials, want %d: %v", when, got, len(w.served), dials, err)
	}
}

func TestConnectionIsReusedUntilItEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		w.expect(t, "at first", 1)
		w.expect(t, "at once", 1)
		synctest.Sleep(time.Second)
		w.expect(t, "after a pause", 1)
		_ = w.served[0].Close()
		synctest.Sleep(time.Second)
		w.expect(t, "after the server closed it", 2)
		if synctest.Sleep(time.Hour); w.closed != 2 {
			t.Error("an idle connection is still open")
		}
		w.expect(t, "after the idle timeout", 3)
		go func() { _, _ = io.WriteString(w.served[2], "HTTP/1.1 408 Request Timeout\r\n\r\n") }()
		synctest.Sleep(time.Second)
		w.expect(t, "after a response without a request", 4)
	})
}

func TestResponseDecidesWhetherTheConnectionIsKept(t *testing.T) {
	for response, dials := range map[string]int{
		"HTTP/1.1 100 Continue\r\n\r\n" + ok:                                        1,
		"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n": 1,
		"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\nok":       2,
		ok + ok: 2,
	} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t)
			w.response = response
			w.expect(t, response, 1)
			w.expect(t, response, dials)
		})
	}
}

func TestFailedRequestClosesItsConnection(t *testing.T) {
	for response, want := range map[string]error{
		"": context.DeadlineExceeded,
		"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nok":                  context.DeadlineExceeded,
		"HTTP/1.1 200 OK\r\n\r\n" + strings.Repeat("x", maxResponseBytes): errLongResponse,
	} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t)
			w.response = response
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			_, err := post(ctx, w, "http://broker/")
			if synctest.Wait(); !errors.Is(err, want) || w.closed != 1 || len(w.served) != 1 {
				t.Errorf("%d of %d connections are closed after %v, want %v", w.closed, len(w.served), err, want)
			}
		})
	}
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
