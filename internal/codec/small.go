package codec

import (
	"bytes"
	"errors"
	"io"
	"net/http"
)

// smallBody is the largest request body that is copied to be sent with its header.
const smallBody = 32 << 10

// CoalesceWrites sends each small request in one write. net/http flushes the header separately
// unless it recognizes an in-memory body, which wakes the server twice.
func CoalesceWrites(next http.RoundTripper) http.RoundTripper { return coalescingTransport{next} }

type coalescingTransport struct{ next http.RoundTripper }

// RoundTrip implements http.RoundTripper.
func (t coalescingTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	if r.Body == nil || r.ContentLength <= 0 || r.ContentLength > smallBody {
		return t.next.RoundTrip(r)
	}
	body := make([]byte, r.ContentLength)
	_, err := io.ReadFull(r.Body, body)
	if err := errors.Join(err, r.Body.Close()); err != nil {
		return nil, err
	}
	r = r.WithContext(r.Context()) // a copy: the request is the caller's
	r.GetBody = func() (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(body)), nil }
	r.Body, _ = r.GetBody()
	return t.next.RoundTrip(r)
}

// CloseIdleConnections is what http.Client calls.
func (t coalescingTransport) CloseIdleConnections() {
	if c, ok := t.next.(interface{ CloseIdleConnections() }); ok {
		c.CloseIdleConnections()
	}
}
