package rpc

import (
	"crypto/x509"
	"net/http"
	"time"
)

// reconnectMargin is how long before a client certificate expires its connections are closed.
const reconnectMargin = time.Minute

// takeCertificates returns the client certificates that may identify a request.
//
// A browser presents its certificate for any page that makes a request, so it never counts. Not
// even for allowed origins, which were allowed on the terms that they bring their own token.
func takeCertificates(w http.ResponseWriter, r *http.Request) []*x509.Certificate {
	if r.TLS == nil || len(r.TLS.PeerCertificates) == 0 || r.Header.Get("Authorization") != "" {
		return nil
	}
	if r.Header.Get("Origin") != "" || r.Header.Get("Sec-Fetch-Site") != "" {
		return nil
	}
	if time.Until(r.TLS.PeerCertificates[0].NotAfter) < reconnectMargin {
		// Only a new connection can present the renewed one. HTTP/2 sends this as GOAWAY.
		w.Header().Set("Connection", "close")
	}
	return r.TLS.PeerCertificates
}
