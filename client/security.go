package client

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
)

// TLS configuration errors, to compare with errors.Is.
var (
	// ErrWantsTLS: the broker requires TLS, but its URL is http.
	ErrWantsTLS = errors.New("the server speaks TLS: call it with https://")
	// ErrSpeaksNoTLS: the broker does not use TLS, but its URL is https.
	ErrSpeaksNoTLS = errors.New("the server does not speak TLS: call it with http://")
	// ErrUntrusted: the broker's certificate is not signed by a CA that Config.TLS trusts.
	ErrUntrusted = errors.New("the server's certificate is not trusted")
	// ErrOtherName: the broker's certificate does not match the host name in its URL.
	ErrOtherName = errors.New("the server's certificate is for another name")
)

// errHalfRead: the broker timed out before reading the request line, as happens after its process
// was paused. It applied nothing, so the call is retried.
var errHalfRead = errors.New("the broker closed the connection before it read the request")

// diagnosingTransport turns TLS mismatches and plain-text HTTP errors into errors that name the
// cause.
type diagnosingTransport struct{ next http.RoundTripper }

// RoundTrip implements http.RoundTripper.
func (t diagnosingTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	res, err := t.next.RoundTrip(r)
	if err != nil {
		return nil, classifyTLSError(err)
	}
	if res.StatusCode == http.StatusForbidden && strings.HasPrefix(res.Header.Get("Content-Type"), "text/plain") {
		// The host guard says what to configure, and Connect would drop that text.
		text, err := io.ReadAll(io.LimitReader(res.Body, 1<<10))
		res.Status += ": " + strings.TrimSpace(string(text))
		if err != nil {
			return nil, errors.Join(err, res.Body.Close())
		}
	}
	if kind := res.Header.Get("Content-Type"); res.StatusCode == http.StatusBadRequest &&
		(kind == "" || strings.HasPrefix(kind, "text/plain")) {
		// This response comes from net/http itself: API responses always have another content type.
		b, rerr := io.ReadAll(io.LimitReader(res.Body, 1<<10))
		if err := errors.Join(rerr, res.Body.Close()); err != nil {
			return nil, err
		}
		if strings.Contains(string(b), "HTTPS server") {
			return nil, ErrWantsTLS
		}
		if string(b) == "400 Bad Request" {
			return nil, errHalfRead
		}
		res.Body = io.NopCloser(strings.NewReader(string(b)))
	}
	return res, nil
}

// classifyTLSError wraps a handshake error in the matching sentinel.
func classifyTLSError(err error) error {
	var verify *tls.CertificateVerificationError
	var unknown x509.UnknownAuthorityError
	var name x509.HostnameError
	switch {
	case errors.Is(err, http.ErrSchemeMismatch), errors.As(err, new(tls.RecordHeaderError)):
		return fmt.Errorf("%w (%w)", ErrSpeaksNoTLS, err)
	case errors.As(err, &name): // first, because a verification error wraps it
		return fmt.Errorf("%w: %w", ErrOtherName, err)
	case errors.As(err, &verify), errors.As(err, &unknown):
		return fmt.Errorf("%w: %w", ErrUntrusted, err)
	}
	return err
}
