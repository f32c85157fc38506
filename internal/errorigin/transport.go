// Package errorigin tells the errors that a server has sent from those of the calling side.
//
// Connect marks every error of a call as remote, including a failed dial and a truncated response.
// Malachi needs the difference: only a server's own error shows that the server is reachable, or
// that it has rejected a write.
package errorigin

import (
	"context"
	"errors"
	"net/http"
	"strings"
	"sync/atomic"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
)

// NewTransport is connecthttp.NewTransport for the Connect protocol, except that IsRemote is true
// only for an error that was decoded from a response.
func NewTransport(client connecthttp.HTTPClient, base string, options ...connecthttp.Option) connect.Transport {
	return transport{connecthttp.NewTransport(observer{client}, base, options...)}
}

type transport struct{ next connect.Transport }

// callKey is the context key of a request's *call.
type callKey struct{}

// NewClientStream implements connect.Transport.
func (t transport) NewClientStream(ctx context.Context, spec connect.Spec) (connect.ClientStream, error) {
	c := &call{isUnary: spec.StreamType == connect.StreamTypeUnary}
	stream, err := t.next.NewClientStream(context.WithValue(ctx, callKey{}, c), spec)
	if err != nil {
		return nil, c.correct(err)
	}
	c.next = stream
	return c, nil
}

// call is a stream that knows whether its response can contain an error.
type call struct {
	next    connect.ClientStream
	isUnary bool
	// verdict is the HTTP status line of a response that can contain an error: a JSON body with a
	// status other than 200, or a stream whose last envelope has arrived.
	verdict atomic.Pointer[string]
}

// SendHeaders implements connect.ClientStream.
func (c *call) SendHeaders() error { return c.correct(c.next.SendHeaders()) }

// Send implements connect.ClientStream.
func (c *call) Send(msg any) error { return c.correct(c.next.Send(msg)) }

// CloseSend implements connect.ClientStream.
func (c *call) CloseSend() error { return c.correct(c.next.CloseSend()) }

// Receive implements connect.ClientStream.
func (c *call) Receive(msg any) error { return c.correct(c.next.Receive(msg)) }

// Close implements connect.ClientStream.
func (c *call) Close() error { return c.correct(c.next.Close()) }

// correct removes the remote mark from an error that the server has not sent.
func (c *call) correct(err error) error {
	ce, ok := errors.AsType[*connect.Error](err)
	if !ok || !ce.IsRemote() {
		return err
	}
	// A decoded error has no cause. If the body is no error, Connect reports the status line.
	if status := c.verdict.Load(); status != nil && ce.Unwrap() == nil && ce.Message() != *status {
		return err
	}
	local := connect.NewError(ce.Code(), ce.Message()).WithCause(ce.Unwrap())
	for _, detail := range ce.Details() {
		local = local.WithDetail(detail)
	}
	return local
}

// observer sets the verdict of a request's call.
type observer struct{ next connecthttp.HTTPClient }

// Do implements connecthttp.HTTPClient.
func (o observer) Do(req *http.Request) (*http.Response, error) {
	res, err := o.next.Do(req)
	c, ok := req.Context().Value(callKey{}).(*call)
	if err != nil || !ok {
		return res, err
	}
	isOK := res.StatusCode == http.StatusOK
	switch {
	case c.isUnary && !isOK && isPlainJSON(res.Header):
		c.verdict.Store(&res.Status)
	case !c.isUnary && isOK:
		res.Body = &envelopes{ReadCloser: res.Body, atEnd: func() { c.verdict.Store(&res.Status) }}
	}
	return res, nil
}

// isPlainJSON reports whether a body is uncompressed JSON. Malachi's clients accept nothing else.
func isPlainJSON(h http.Header) bool {
	encoding := h.Get("Content-Encoding")
	return strings.HasPrefix(h.Get("Content-Type"), "application/json") && (encoding == "" || encoding == "identity")
}
