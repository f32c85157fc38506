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

// Errors of a client and a server that disagree on transport security, to compare with errors.Is.
var (
	// ErrWantsTLS: the server speaks TLS, and its URL says http.
	ErrWantsTLS = errors.New("the server speaks TLS: call it with https://")
	// ErrSpeaksNoTLS: the server does not speak TLS, and its URL says https.
	ErrSpeaksNoTLS = errors.New("the server does not speak TLS: call it with http://")
	// ErrUntrusted: the server's certificate is not of an authority that this client knows (Config.TLS).
	ErrUntrusted = errors.New("the server's certificate is not trusted")
	// ErrOtherName: the server's certificate is not for the host that its URL names.
	ErrOtherName = errors.New("the server's certificate is for another name")
)

// errHalfRead: the server ran out of time before it had read the first line of a request, as one that was stopped for a while does on a connection that was made
// before. It has done nothing, and the connection is closed: the call is tried again as after any that broke.
var errHalfRead = errors.New("the server gave the connection up before it had read the request")

// diagnosingTransport says in plain words what else shows as a connection that breaks or an answer that makes no sense.
type diagnosingTransport struct{ next *http.Transport }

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
	if kind := res.Header.Get("Content-Type"); res.StatusCode == http.StatusBadRequest && (kind == "" || strings.HasPrefix(kind, "text/plain")) {
		// So do Go's servers answer, on a connection that they close. No answer of a broker has this type, or none.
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

// classifyTLSError adds to an error of a handshake what it means.
func classifyTLSError(err error) error {
	var verify *tls.CertificateVerificationError
	var unknown x509.UnknownAuthorityError
	var name x509.HostnameError
	switch {
	case errors.Is(err, http.ErrSchemeMismatch), errors.As(err, new(tls.RecordHeaderError)):
		return fmt.Errorf("%w (%w)", ErrSpeaksNoTLS, err)
	case errors.As(err, &name): // first: a verification error holds it
		return fmt.Errorf("%w: %w", ErrOtherName, err)
	case errors.As(err, &verify), errors.As(err, &unknown):
		return fmt.Errorf("%w: %w", ErrUntrusted, err)
	}
	return err
}
