package client

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync/atomic"
	"time"

	"connectrpc.com/connect/v2"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/codec"
)

const (
	// confirmationTTL is how long a response from the pinned cluster vouches for an address, which
	// may later be reassigned.
	confirmationTTL = 10 * time.Second
	// maxRenewals bounds the retries of one operation after TOKEN_EXPIRED.
	maxRenewals = 5
)

var (
	errRedirected  = errors.New("credentials are not sent across redirects: use the broker's own URL")
	errUnconfirmed = errors.New("the address does not identify its cluster, so it gets no credential")
)

// anonymousCall is the context key of a call that must not carry the credential.
type anonymousCall struct{}

// cause wraps an error, but does not match io.EOF: Connect would replace the whole chain.
type cause struct{ error }

func (c cause) Is(target error) bool { return target != io.EOF && errors.Is(c.error, target) }
func (c cause) As(target any) bool   { return errors.As(c.error, target) }

// failCall returns err as a Connect error. Connect would strip any other error down to the cause of
// a *url.Error in it.
func failCall(err error) error {
	return connect.NewError(connect.CodeUnavailable, err.Error()).WithCause(err)
}

// unsentError is a failure before the request was sent, so the call had no effect.
type unsentError struct{ cause }

// credentialError means that there is no credential to send. The broker is not at fault.
type credentialError struct{ cause }

// describe converts e. Only ErrUnavailable and the end of the attempt are temporary.
func (e credentialError) describe(op string) *Error {
	out := &Error{
		Op: op, Code: connect.CodeUnauthenticated, Reason: malachiv1.Reason_UNAUTHENTICATED, Message: e.Error(),
		cause: e,
	}
	if errors.Is(e, ErrUnavailable) || errors.Is(e, context.DeadlineExceeded) || errors.Is(e, context.Canceled) {
		out.Code, out.Reason = connect.CodeUnavailable, malachiv1.Reason_UNAVAILABLE
	}
	return out
}

// withoutRedirects returns a copy of hc that refuses redirects. By default, net/http forwards
// Authorization to any port and subdomain of the same host.
func withoutRedirects(hc *http.Client) *http.Client {
	out := *hc
	out.CheckRedirect = func(req *http.Request, _ []*http.Request) error {
		return credentialError{cause{fmt.Errorf("the server redirects to %s: %w", req.URL.Host, errRedirected)}}
	}
	return &out
}

// authorizer adds the credential to the requests for one broker.
type authorizer struct {
	pin        *clusterPin
	credential func(context.Context) (string, error)
	base       string
	trusted    bool                      // the program named this address and no cluster
	confirmed  atomic.Pointer[time.Time] // the last response from the pinned cluster; nil after a failure
}

// Do implements connecthttp.HTTPClient.
func (a *authorizer) Do(req *http.Request) (*http.Response, error) {
	ctx := req.Context()
	if ctx.Value(anonymousCall{}) != nil {
		return a.send(req)
	}
	secret, err := a.getCredential(ctx)
	if err != nil {
		return nil, failCall(credentialError{cause{fmt.Errorf("get the credential: %w", err)}})
	}
	if secret == "" {
		return a.send(req)
	}
	if err := a.confirmCluster(ctx); err != nil {
		return nil, failCall(unsentError{cause{err}})
	}
	req.Header.Set("Authorization", "Bearer "+secret)
	res, err := a.send(req)
	if err == nil && res.StatusCode == http.StatusUnauthorized {
		if again := a.withNewCredential(req, secret); again != nil {
			_ = res.Body.Close() // the second response replaces it
			return a.send(again)
		}
	}
	return res, err
}

// withNewCredential returns a copy of a rejected request, or nil unless the credential has changed
// since it was sent. A key can be rotated and revoked while a long poll waits.
func (a *authorizer) withNewCredential(req *http.Request, rejected string) *http.Request {
	secret, err := a.getCredential(req.Context())
	if err != nil || secret == "" || secret == rejected || req.GetBody == nil {
		return nil
	}
	again := req.Clone(req.Context())
	if again.Body, err = req.GetBody(); err != nil {
		return nil
	}
	again.Header.Set("Authorization", "Bearer "+secret)
	return again
}

// getCredential allows the function half of the attempt's time. If the attempt itself timed out,
// that would count against the broker.
func (a *authorizer) getCredential(ctx context.Context) (string, error) {
	if deadline, ok := ctx.Deadline(); ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Until(deadline)/2)
		defer cancel()
	}
	secret, err := a.credential(ctx)
	if err != nil {
		return "", err
	}
	return cleanCredential(secret)
}

// send makes a request and records whether the pinned cluster responded.
func (a *authorizer) send(req *http.Request) (*http.Response, error) {
	res, err := a.pin.Do(req)
	switch {
	case a.trusted:
	case err == nil && res.Header.Get(codec.ClusterHeader) != "":
		a.confirmed.Store(new(time.Now()))
	default:
		a.confirmed.Store(nil)
	}
	return res, err
}

// confirmCluster checks, without a credential, that the address leads to the pinned cluster.
func (a *authorizer) confirmCluster(ctx context.Context) error {
	if at := a.confirmed.Load(); a.trusted || (at != nil && time.Since(*at) < confirmationTTL) {
		return nil
	}
	address := a.base + malachiv1connect.AccessServiceWhoAmIProcedure
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, address, strings.NewReader("{}"))
	if err != nil {
		return err
	}
	req.Header.Set("Content-Type", "application/json")
	res, err := a.send(req)
	if err != nil {
		return err
	}
	_, err = io.Copy(io.Discard, io.LimitReader(res.Body, 64<<10)) // keeps the connection reusable
	if err = errors.Join(err, res.Body.Close()); err != nil || res.Header.Get(codec.ClusterHeader) != "" {
		return err
	}
	return errUnconfirmed
}

// renewingTransport repeats a unary call whose token had expired. Such a call had no effect.
type renewingTransport struct {
	next   connect.Transport
	client *Client
}

// NewClientStream implements connect.Transport.
func (t renewingTransport) NewClientStream(ctx context.Context, spec connect.Spec) (connect.ClientStream, error) {
	stream, err := t.next.NewClientStream(ctx, spec)
	if err != nil {
		return nil, err
	}
	s := &renewingStream{ClientStream: stream}
	s.renew = func(response any, err error) error {
		pause := t.client.backoff()
		for isTokenExpired(err) && pause.allowsRetry(AsError("call", err)) &&
			pause.wait(ctx, nil, time.Now().Add(t.client.cfg.DeliveryTimeout)) {
			err = connect.NewClient(t.next).CallUnary(ctx, spec, s.request, response)
		}
		return err
	}
	return s, nil
}

func isTokenExpired(err error) bool {
	return connect.CodeOf(err) == connect.CodeUnauthenticated && AsError("call", err).Is(ErrTokenExpired)
}

type renewingStream struct {
	connect.ClientStream
	request any
	renew   func(response any, err error) error
}

// Send implements connect.ClientStream.
func (s *renewingStream) Send(msg any) error {
	s.request = msg
	return s.ClientStream.Send(msg)
}

// Receive implements connect.ClientStream.
func (s *renewingStream) Receive(msg any) error { return s.renew(msg, s.ClientStream.Receive(msg)) }
