package transport

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"time"
)

// The limits of the certificates that a client presents. A connection keeps them in memory before
// any of them is verified.
const (
	maxClientChain = 6
	maxClientBytes = 24 << 10
	maxClientNames = 500 // alternative names, which take the most memory for their size
)

// limitClientChain ends a handshake whose certificates exceed the limits.
func limitClientChain(state tls.ConnectionState) error {
	var size, names int
	for _, c := range state.PeerCertificates {
		size += len(c.Raw)
		names += len(c.URIs) + len(c.DNSNames) + len(c.EmailAddresses) + len(c.IPAddresses)
	}
	if size > maxClientBytes || names > maxClientNames {
		return fmt.Errorf("the client's certificates exceed %d bytes or %d alternative names",
			maxClientBytes, maxClientNames)
	}
	return nil
}

// IdentifyingServer is Server, but also serves the public certificate, and asks for a client
// certificate if there is a ClientCA file. The handshake proves only that the client has the key,
// and VerifyClient must check the rest. A client with another credential thus connects whatever
// certificate it has.
func (s *Source) IdentifyingServer() *tls.Config { return s.newServer(true) }

// VerifyClient checks the certificates that a client has presented, and returns when the first of
// them expires. Its errors are for that client.
func (s *Source) VerifyClient(shown []*x509.Certificate) (expires time.Time, _ error) {
	m := s.current.Load()
	if m.clientRoots == nil || len(shown) == 0 || len(shown) > maxClientChain {
		return expires, fmt.Errorf("want a chain of 1 to %d certificates from tls_client_ca", maxClientChain)
	}
	options := x509.VerifyOptions{
		Roots: m.clientRoots, Intermediates: x509.NewCertPool(), CurrentTime: s.deps.Now(),
		KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}
	for i, c := range shown[1:] {
		// With several candidates for an issuer, a caller could make Verify check 100 signatures.
		if slices.ContainsFunc(shown[1:i+1], func(earlier *x509.Certificate) bool {
			return bytes.Equal(earlier.RawSubject, c.RawSubject) && !earlier.Equal(c)
		}) {
			return expires, errors.New("two of its issuers have the same subject: send only one chain")
		}
		options.Intermediates.AddCert(c)
	}
	chains, err := shown[0].Verify(options)
	if err != nil {
		return expires, fmt.Errorf("tls_client_ca does not accept it: %w", err)
	}
	for _, c := range slices.Concat(chains...) { // its holder can send these issuers too
		options.Intermediates.AddCert(c)
	}
	// Its holder could bypass all grants at the rpc port, so it must not pass for a limited user.
	options.Roots = m.roots
	if m.roots != nil && s.verifyBrokerCert(shown) == nil {
		if _, err := shown[0].Verify(options); err == nil {
			return expires, errors.New("it also identifies a broker: issue it for clientAuth only, or from " +
				"another CA than tls_ca, or set broker_names")
		}
	}
	expires = shown[0].NotAfter
	for _, c := range chains[0] {
		if c.NotAfter.Before(expires) {
			expires = c.NotAfter
		}
	}
	return expires, nil
}
