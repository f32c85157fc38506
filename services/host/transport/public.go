package transport

import (
	"crypto/tls"

	"github.com/malachilog/malachi/services/host/keyfile"
)

// openPublic opens the public certificate as a source of its own, so that a fault in either
// certificate cannot hold up the renewal of the other.
func openPublic(files Files, deps Deps) (*Source, error) {
	s := &Source{files: Files{Cert: files.PublicCert, Key: files.PublicKey}, deps: deps, isPublic: true}
	return s, s.loadFirst()
}

// checkSelectable rejects a public certificate that no client would get.
func (s *Source) checkSelectable(m *material) error {
	if !s.isPublic || len(m.cert.Leaf.DNSNames) > 0 {
		return nil
	}
	return &keyfile.Error{
		What:   "certificate",
		Path:   s.files.Cert,
		Fault:  "it has no DNS name, and clients select the public certificate by name",
		Advice: "add the name that clients use to its subjectAltName",
	}
}

// chooseCertificate returns the public certificate if it is valid for the name that a client asks
// for. Clients that use another name or an address keep getting the broker's certificate.
func (s *Source) chooseCertificate(serverName string) tls.Certificate {
	if s.public != nil {
		if cert := s.public.current.Load().cert; cert.Leaf.VerifyHostname(serverName) == nil {
			return cert
		}
	}
	return s.current.Load().cert
}
