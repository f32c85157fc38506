package objecttest

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync"
	"testing"

	"github.com/malachilog/malachi/internal/testutil/testport"
)

// Proxy injects faults between a driver and a real server, which exercises the driver's HTTP
// client, signing and parsing.
type Proxy struct {
	URL    string
	target *url.URL
	mu     sync.Mutex
	faults []*Fault
}

// Fault describes how to alter matching requests. Set exactly one of Answer, Request and Reply.
type Fault struct {
	// Match picks the requests; nil is all. Times is how many, 0 is all.
	Match func(r *http.Request) bool
	Times int
	// Answer responds in place of the server.
	Answer func(w http.ResponseWriter, r *http.Request)
	// Request modifies the request before it is forwarded.
	Request func(r *http.Request)
	// Reply replaces the server's response.
	Reply Reply

	met int
}

// Reply writes a response based on the server's. It must not close resp.Body.
type Reply func(w http.ResponseWriter, r *http.Request, resp *http.Response)

// StartProxy starts a proxy to target for the duration of the test.
func StartProxy(t testing.TB, target string) *Proxy {
	t.Helper()
	u, err := url.Parse(target)
	requireOK(t, err)
	p := &Proxy{target: u}
	s := httptest.NewServer(p)
	s.Config.ErrorLog = nil
	t.Cleanup(s.Close)
	p.URL = s.URL
	return p
}

// Add adds a fault; of several that match, the first is carried out.
func (p *Proxy) Add(s Fault) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.faults = append(p.faults, &s)
}

// Heal removes all faults and returns how many requests they affected.
func (p *Proxy) Heal() (met int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, f := range p.faults {
		met += f.met
	}
	p.faults = nil
	return met
}

func (p *Proxy) matchFault(r *http.Request) *Fault {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, f := range p.faults {
		if (f.Match == nil || f.Match(r)) && (f.Times == 0 || f.met < f.Times) {
			f.met++
			return f
		}
	}
	return &Fault{}
}

// ServeHTTP implements http.Handler.
func (p *Proxy) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	f := p.matchFault(r)
	if f.Answer != nil {
		f.Answer(w, r)
		return
	}
	if f.Request != nil {
		f.Request(r)
	}
	if f.Reply == nil {
		rp := &httputil.ReverseProxy{Rewrite: func(pr *httputil.ProxyRequest) {
			pr.Out.URL.Scheme, pr.Out.URL.Host = p.target.Scheme, p.target.Host
			pr.Out.Host = pr.In.Host // it is signed
		}, ErrorHandler: func(http.ResponseWriter, *http.Request, error) { panic(http.ErrAbortHandler) }}
		rp.ServeHTTP(w, r)
		return
	}
	out := r.Clone(context.WithoutCancel(r.Context()))
	out.URL.Scheme = p.target.Scheme
	out.URL.Host = p.target.Host
	out.RequestURI = ""
	resp, err := http.DefaultTransport.RoundTrip(out)
	if err != nil {
		panic(http.ErrAbortHandler)
	}
	defer func() { _ = resp.Body.Close() }()
	f.Reply(w, r, resp)
}

// Method matches requests with one method and, if with is not "", with that in their query or path.
func Method(method, with string) func(*http.Request) bool {
	return func(r *http.Request) bool {
		return r.Method == method && (with == "" || strings.Contains(r.URL.RawQuery, with) ||
			strings.Contains(r.URL.Path, with))
	}
}

// S3Error responds with an S3 error document.
func S3Error(status int, code string) func(http.ResponseWriter, *http.Request) {
	return func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body) // so that the client is not cut off while it sends
		w.Header().Set("Content-Type", "application/xml")
		w.Header().Set("X-Amz-Request-Id", "PROXY")
		w.WriteHeader(status)
		if r.Method != http.MethodHead {
			fmt.Fprintf(
				w,
				`<?xml version="1.0" encoding="UTF-8"?><Error><Code>%s</Code><Message>injected</Message><RequestId>PROXY</RequestId></Error>`,
				code,
			)
		}
	}
}

// Page responds with a load balancer's error page.
func Page(status int) func(http.ResponseWriter, *http.Request) {
	return func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		w.Header().Set("Content-Type", "text/html")
		w.WriteHeader(status)
		fmt.Fprint(w, "<html><body>no backend</body></html>")
	}
}

// Cut breaks the connection, after the server did its work if it is a Reply.
func Cut(http.ResponseWriter, *http.Request, *http.Response) { panic(http.ErrAbortHandler) }

// Body sends the headers and the modified body, then aborts or, if hang is set, stalls until the
// client disconnects.
func Body(corrupt func([]byte) []byte, hang bool) Reply {
	return func(w http.ResponseWriter, r *http.Request, resp *http.Response) {
		data, err := io.ReadAll(resp.Body)
		if err != nil {
			panic(http.ErrAbortHandler)
		}
		for k, v := range resp.Header {
			w.Header()[k] = v
		}
		w.WriteHeader(resp.StatusCode)
		_, _ = w.Write(corrupt(data))
		if hang {
			_ = http.NewResponseController(w).Flush()
			<-r.Context().Done()
		}
		panic(http.ErrAbortHandler)
	}
}

// Whole is like Body for a body of unchanged length, and ends the response normally.
func Whole(corrupt func([]byte) []byte) Reply {
	return func(w http.ResponseWriter, _ *http.Request, resp *http.Response) {
		data, err := io.ReadAll(resp.Body)
		if err != nil {
			panic(http.ErrAbortHandler)
		}
		for k, v := range resp.Header {
			w.Header()[k] = v
		}
		w.WriteHeader(resp.StatusCode)
		_, _ = w.Write(corrupt(data))
	}
}

// Flip changes one bit in the middle.
func Flip(b []byte) []byte {
	b = bytes.Clone(b)
	if len(b) > 0 {
		b[len(b)/2] ^= 1
	}
	return b
}

// Half is the first half.
func Half(b []byte) []byte { return b[:len(b)/2] }

// FlipRequest changes one bit of what is sent.
func FlipRequest(r *http.Request) {
	data, err := io.ReadAll(r.Body)
	if err != nil {
		panic(http.ErrAbortHandler)
	}
	r.Body = io.NopCloser(bytes.NewReader(Flip(data)))
}

// Refused returns an address that refuses connections.
func Refused(t testing.TB) string {
	t.Helper()
	return "http://" + testport.Reserve(t, 1)[0]
}
