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
	"os"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode"
)

const (
	// maxRequestBytes is the largest request that is made inline. A larger one gains nothing, and
	// its server might respond and stop reading while it is written.
	maxRequestBytes = 128 << 10
	// maxResponseBytes bounds the headers and the body of a response together.
	maxResponseBytes = 32 << 20
	// watchDelay is how long a connection is idle before a goroutine watches for its end.
	watchDelay = 10 * time.Millisecond
)

var errLongResponse = fmt.Errorf("the response is longer than %d bytes", maxResponseBytes)

var buffers = sync.Pool{New: func() any { return new(bytes.Buffer) }}

// Transport is an http.RoundTripper. It never repeats a request.
type Transport struct {
	// Base has the settings for connections, and serves the requests that are not made inline.
	Base *http.Transport
	// Selects reports whether a request's response is short, and can be read at once.
	Selects func(*http.Request) bool

	mu   sync.Mutex
	idle map[string][]*conn // by scheme and host; the newest is last
}

// conn is a connection that one request or the pool owns.
type conn struct {
	net.Conn
	key     string
	unread  io.LimitedReader // what is left of maxResponseBytes
	in      *bufio.Reader
	watcher *time.Timer
	usable  chan bool // the watcher's result
}

// RoundTrip implements http.RoundTripper.
func (t *Transport) RoundTrip(r *http.Request) (*http.Response, error) {
	if !t.isInline(r) {
		return t.Base.RoundTrip(r)
	}
	request := buffers.Get().(*bytes.Buffer)
	defer buffers.Put(request)
	request.Reset()
	if err := r.Write(request); err != nil { // it closes the body
		return nil, err
	}
	ctx := r.Context()
	c, err := t.take(ctx, r.URL)
	if err != nil {
		return nil, err
	}
	stop := context.AfterFunc(ctx, c.abort)
	res, err := c.exchange(r, request.Bytes())
	if stop() && err == nil && !res.Close && c.in.Buffered() == 0 && t.put(c) {
		return res, nil
	}
	if c.abort(); err != nil {
		return nil, cmp.Or(context.Cause(ctx), err)
	}
	return res, nil
}

func (t *Transport) isInline(r *http.Request) bool {
	switch b := t.Base; {
	case r.ContentLength <= 0, r.ContentLength > maxRequestBytes, !t.Selects(r),
		b.DialContext == nil, b.DialTLSContext != nil, b.DisableKeepAlives,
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
func (c *conn) abort() {
	raw := c.Conn
	if secure, ok := raw.(*tls.Conn); ok {
		raw = secure.NetConn()
	}
	_ = raw.Close() // its users get errors either way
}

// take returns an idle connection that is not known to be closed, or a new one.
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
		if c.watcher.Stop() {
			return c, nil
		}
		_ = c.SetReadDeadline(time.Unix(1, 0)) // if that fails, so does the watcher's read
		if <-c.usable && c.SetReadDeadline(time.Time{}) == nil {
			return c, nil
		}
		c.abort()
	}
}

func (t *Transport) dial(ctx context.Context, to *url.URL, key string) (*conn, error) {
	port := cmp.Or(to.Port(), to.Scheme)
	raw, err := t.Base.DialContext(ctx, "tcp", net.JoinHostPort(to.Hostname(), port))
	if err != nil {
		return nil, err
	}
	if to.Scheme == "https" {
		config := cmp.Or(t.Base.TLSClientConfig.Clone(), new(tls.Config))
		config.ServerName, config.NextProtos = cmp.Or(config.ServerName, to.Hostname()), nil
		secure := tls.Client(raw, config)
		if err := secure.HandshakeContext(ctx); err != nil {
			_ = raw.Close() // the handshake's error says more
			return nil, err
		}
		raw = secure
	}
	c := &conn{Conn: raw, key: key, unread: io.LimitedReader{R: raw}, usable: make(chan bool, 1)}
	c.in = bufio.NewReader(&c.unread)
	c.watcher = time.AfterFunc(time.Hour, func() { t.watch(c) })
	c.watcher.Stop()
	return c, nil
}

// put reports whether the pool had room for a connection.
func (t *Transport) put(c *conn) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.idle == nil {
		t.idle = map[string][]*conn{}
	}
	if len(t.idle[c.key]) >= max(t.Base.MaxIdleConnsPerHost, http.DefaultMaxIdleConnsPerHost) {
		return false
	}
	t.idle[c.key] = append(t.idle[c.key], c)
	c.watcher.Reset(watchDelay)
	return true
}

// watch waits until an idle connection is taken, is closed by its peer, or times out.
func (t *Transport) watch(c *conn) {
	expiry := time.AfterFunc(cmp.Or(t.Base.IdleConnTimeout, time.Minute), c.abort)
	_, err := c.Read(make([]byte, 1))
	usable := expiry.Stop() && errors.Is(err, os.ErrDeadlineExceeded)
	if !usable {
		c.abort()
		t.mu.Lock()
		t.idle[c.key] = slices.DeleteFunc(t.idle[c.key], func(other *conn) bool { return other == c })
		t.mu.Unlock()
	}
	c.usable <- usable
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
			c.watcher.Stop()
			c.abort()
		}
	}
}
