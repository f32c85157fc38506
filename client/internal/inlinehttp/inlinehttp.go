// Package inlinehttp makes small HTTP/1.1 requests on the caller's goroutine.
//
// http.Transport passes each request to a writer goroutine, and its response back from a reader
// goroutine. Waking those costs more than the request itself.
package inlinehttp

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
	"unicode"
)

const (
	// maxRequestBytes is the largest request that is made inline. A larger one gains nothing, and
	// its server might respond and stop reading while it is written.
	maxRequestBytes = 128 << 10
	// maxResponseBytes bounds the headers and the body of a response together.
	maxResponseBytes = 32 << 20
)

var errLongResponse = fmt.Errorf("the response is longer than %d bytes", maxResponseBytes)

var buffers = sync.Pool{New: func() any { return new(bytes.Buffer) }}

// Transport is an http.RoundTripper. It never repeats a request.
type Transport struct {
	// Base has the settings for connections, and serves the requests that are not made inline.
	Base *http.Transport
	// Selects reports whether a request's response is short, and can be read at once.
	Selects func(*http.Request) bool

	socketless atomic.Bool // the dialer's connections cannot be checked

	mu   sync.Mutex
	idle map[string][]*conn // by scheme and host; the newest is last
}

// conn is a connection that one request or the pool owns.
type conn struct {
	net.Conn
	key     string
	unread  io.LimitedReader // what is left of maxResponseBytes
	in      *bufio.Reader
	raw     net.Conn        // without TLS
	socket  syscall.RawConn // nil if it cannot be checked
	expiry  *time.Timer
	expires time.Time // by the wall clock, which also runs while the machine sleeps
}

// RoundTrip implements http.RoundTripper.
func (t *Transport) RoundTrip(r *http.Request) (*http.Response, error) {
	if r.Context().Err() != nil {
		return t.Base.RoundTrip(r) // it closes the body, and sends nothing
	}
	res, err := t.send(r)
	if err != nil && suggestsDeadPool(r.Context(), err) {
		t.CloseIdleConnections() // Base cannot close only the connections to one address
	}
	return res, err
}

// suggestsDeadPool reports whether a request has timed out, or its connection has failed. A gateway
// may then have forgotten the idle connections too, and each would cost another attempt.
func suggestsDeadPool(ctx context.Context, err error) bool {
	if failed, ok := errors.AsType[*net.OpError](err); ok && failed.Op == "dial" {
		return false
	}
	return !errors.Is(ctx.Err(), context.Canceled)
}

func (t *Transport) send(r *http.Request) (*http.Response, error) {
	ctx := r.Context()
	if !t.isInline(r) {
		return t.Base.RoundTrip(r)
	}
	request := buffers.Get().(*bytes.Buffer)
	defer buffers.Put(request)
	request.Reset()
	if err := r.Write(request); err != nil { // it closes the body
		return nil, err
	}
	c, err := t.take(ctx, r.URL)
	if err != nil {
		return nil, err
	}
	stop := context.AfterFunc(ctx, c.abort)
	res, err := c.exchange(r, request.Bytes())
	isAborted := !stop()
	// Bytes after the response would be taken for the start of the next response.
	isReusable := !isAborted && err == nil && !res.Close && c.in.Buffered() == 0
	if isReusable && t.put(c) {
		return res, nil
	}
	// The connection is not kept for another request, whether or not this one has succeeded.
	c.abort()
	if err != nil {
		return nil, cmp.Or(context.Cause(ctx), err)
	}
	return res, nil
}

func (t *Transport) isInline(r *http.Request) bool {
	switch b := t.Base; {
	case r.ContentLength <= 0, r.ContentLength > maxRequestBytes, !t.Selects(r), t.socketless.Load(),
		b.DialContext == nil, b.DialTLSContext != nil, b.DisableKeepAlives, b.ResponseHeaderTimeout > 0,
		b.MaxConnsPerHost > 0,
		strings.ContainsFunc(r.URL.Host, func(c rune) bool { return c > unicode.MaxASCII }):
		return false
	case b.Proxy == nil:
		return true
	}
	proxy, err := t.Base.Proxy(r)
	return proxy == nil && err == nil
}

// exchange returns a response whose body is in memory.
func (c *conn) exchange(r *http.Request, request []byte) (*http.Response, error) {
	_, unsent := c.Write(request) // a server can refuse a request and close before it has arrived
	c.unread.N = maxResponseBytes
	res, err := http.ReadResponse(c.in, r)
	for err == nil && res.StatusCode < http.StatusOK {
		res, err = http.ReadResponse(c.in, r)
	}
	var body []byte
	if err == nil {
		body, err = io.ReadAll(res.Body)
		res.Body = io.NopCloser(bytes.NewReader(body))
	}
	if c.unread.N == 0 {
		return nil, errLongResponse
	}
	if err != nil {
		return nil, cmp.Or(unsent, err)
	}
	res.Close = res.Close || unsent != nil
	return res, nil
}

// abort closes the connection without waiting for the peer, as TLS would to send its last alert.
func (c *conn) abort() { _ = c.raw.Close() } // its users get errors either way

// take returns an idle connection that its peer has not closed, or a new one.
func (t *Transport) take(ctx context.Context, to *url.URL) (*conn, error) {
	key := to.Scheme + "://" + to.Host
	for {
		t.mu.Lock()
		idle := t.idle[key]
		if len(idle) == 0 {
			t.mu.Unlock()
			return t.dial(ctx, to, key)
		}
		c := idle[len(idle)-1]
		t.idle[key] = slices.Delete(idle, len(idle)-1, len(idle))
		t.mu.Unlock()
		if c.expiry.Stop() && time.Now().Before(c.expires) && isQuiet(c.socket) {
			return c, nil
		}
		c.abort()
	}
}

func (t *Transport) dial(ctx context.Context, to *url.URL, key string) (*conn, error) {
	port := "80"
	if to.Scheme == "https" {
		port = "443"
	}
	raw, err := t.Base.DialContext(ctx, "tcp", net.JoinHostPort(to.Hostname(), cmp.Or(to.Port(), port)))
	if err != nil {
		return nil, err
	}
	c := &conn{Conn: raw, raw: raw, key: key}
	if c.socket = findSocket(raw); c.socket == nil {
		t.socketless.Store(true)
	}
	if to.Scheme == "https" {
		config := cmp.Or(t.Base.TLSClientConfig.Clone(), new(tls.Config))
		config.ServerName, config.NextProtos = cmp.Or(config.ServerName, to.Hostname()), nil
		secure := tls.Client(raw, config)
		ctx, cancel := context.WithTimeout(ctx, cmp.Or(t.Base.TLSHandshakeTimeout, time.Hour))
		defer cancel()
		if err := secure.HandshakeContext(ctx); err != nil {
			c.abort()
			return nil, err
		}
		c.Conn = secure
	}
	c.unread.R = c.Conn
	c.in = bufio.NewReader(&c.unread)
	c.expiry = time.AfterFunc(time.Hour, func() { t.expire(c) })
	c.expiry.Stop()
	return c, nil
}

// put reports whether the pool has taken a connection.
func (t *Transport) put(c *conn) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if c.socket == nil || len(t.idle[c.key]) >= max(t.Base.MaxIdleConnsPerHost, http.DefaultMaxIdleConnsPerHost) {
		return false
	}
	if t.idle == nil {
		t.idle = map[string][]*conn{}
	}
	t.idle[c.key] = append(t.idle[c.key], c)
	timeout := cmp.Or(t.Base.IdleConnTimeout, time.Minute)
	c.expires = time.Now().Add(timeout).Round(0)
	c.expiry.Reset(timeout)
	return true
}

func (t *Transport) expire(c *conn) {
	c.abort()
	t.mu.Lock()
	defer t.mu.Unlock()
	t.idle[c.key] = slices.DeleteFunc(t.idle[c.key], func(other *conn) bool { return other == c })
}

// CloseIdleConnections closes the connections that no request uses.
func (t *Transport) CloseIdleConnections() {
	t.Base.CloseIdleConnections()
	t.mu.Lock()
	all := t.idle
	t.idle = map[string][]*conn{}
	t.mu.Unlock()
	for _, idle := range all {
		for _, c := range idle {
			c.expiry.Stop()
			c.abort()
		}
	}
}
