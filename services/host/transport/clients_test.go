package transport

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"slices"
	"strings"
	"testing"
	"time"
)

// signed is a certificate with its key.
type signed struct {
	*x509.Certificate
	key ed25519.PrivateKey
}

// sign issues a CA certificate, which is self-signed if the issuer is zero.
func (issuer signed) sign(t *testing.T, name string, names ...string) signed {
	public, key, _ := ed25519.GenerateKey(nil)
	template := &x509.Certificate{
		Subject: pkix.Name{CommonName: name}, DNSNames: names, NotAfter: time.Now().Add(time.Hour), IsCA: true,
		BasicConstraintsValid: true,
	}
	if issuer.Certificate == nil {
		issuer = signed{template, key}
	}
	raw, err := x509.CreateCertificate(rand.Reader, template, issuer.Certificate, public, issuer.key)
	if err != nil {
		t.Fatal(err)
	}
	parsed, err := x509.ParseCertificate(raw)
	if err != nil {
		t.Fatal(err)
	}
	return signed{parsed, key}
}

func TestClientChainIsBoundedAndCannotHideItsIssuer(t *testing.T) {
	root := signed{}.sign(t, "root")
	clients := root.sign(t, "clients")
	leaf, m := clients.sign(t, "app"), &material{roots: x509.NewCertPool(), clientRoots: x509.NewCertPool()}
	m.roots.AddCert(root.Certificate)
	m.clientRoots.AddCert(clients.Certificate)
	s := &Source{files: Files{ClientCA: "clients.pem"}, deps: Deps{Now: time.Now}}
	s.current.Store(m)
	for cause, chain := range map[string][]*x509.Certificate{
		"identifies a broker": {leaf.Certificate},
		"the same subject":    {leaf.Certificate, clients.Certificate, root.sign(t, "clients").Certificate},
	} {
		if _, err := s.VerifyClient(chain); err == nil || !strings.Contains(err.Error(), cause) {
			t.Errorf("got %v, want %s", err, cause)
		}
	}
	cfg, _ := s.IdentifyingServer().GetConfigForClient(&tls.ClientHelloInfo{})
	for names, fits := range map[int]bool{maxClientNames: true, maxClientNames + 1: false} {
		shown := []*x509.Certificate{clients.sign(t, "app", slices.Repeat([]string{"a"}, names)...).Certificate}
		if err := cfg.VerifyConnection(tls.ConnectionState{PeerCertificates: shown}); (err == nil) != fits {
			t.Errorf("%d names: %v", names, err)
		}
	}
}
