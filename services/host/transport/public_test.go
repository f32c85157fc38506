package transport

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/services/host/keyfile"
)

const publicName = "feeds.example.com"

// issueWithPublic returns a broker's files, with a public certificate from another CA.
func issueWithPublic(t *testing.T, private, public *authority, w want) Files {
	t.Helper()
	w.serverOnly = true
	files, other := issue(t, private, want{name: "broker"}), issue(t, public, w)
	files.PublicCert, files.PublicKey = other.Cert, other.Key
	return files
}

// requireServed connects by a name, trusts only one CA, and checks the certificate's common name.
func requireServed(t *testing.T, addr, name string, trusted *authority, commonName string) {
	t.Helper()
	roots := x509.NewCertPool()
	roots.AddCert(trusted.cert)
	dialer := tls.Dialer{Config: &tls.Config{ServerName: name, RootCAs: roots}}
	c, err := dialer.DialContext(t.Context(), "tcp", addr)
	if err != nil {
		t.Fatalf("connect to %s: %v", name, err)
	}
	defer func() { _ = c.Close() }()
	if got := c.(*tls.Conn).ConnectionState().PeerCertificates[0].Subject.CommonName; got != commonName {
		t.Errorf("%s has the certificate %q, want %q", name, got, commonName)
	}
}

func TestPublicCertificateIsServedForItsNames(t *testing.T) {
	private, public := newAuthority(t), newAuthority(t)
	s := mustOpen(t, issueWithPublic(t, private, public, want{name: "public", hosts: []string{publicName}}), Deps{})
	addr := serve(t, s.IdentifyingServer())
	requireServed(t, addr, publicName, public, "public")
	requireServed(t, addr, "localhost", private, "broker")
	requireServed(t, addr, "127.0.0.1", private, "broker")
}

func TestBrokersAndMonitorsNeverGetThePublicCertificate(t *testing.T) {
	private, public := newAuthority(t), newAuthority(t)
	s := mustOpen(t, issueWithPublic(t, private, public, want{name: "public"}), Deps{}) // both have localhost
	requireServed(t, serve(t, s.IdentifyingServer()), "localhost", public, "public")
	requireServed(t, serve(t, s.Server()), "localhost", private, "broker")
	peers := serve(t, s.mutualServer(func(tls.ConnectionState) error { return nil }))
	if name, err := call(t, s.Transport(), strings.Replace(peers, "127.0.0.1", "localhost", 1)); name != "broker" {
		t.Errorf("a broker is identified as %q: %v", name, err)
	}
}

func TestEachCertificateIsRenewedWhileTheOtherIsInvalid(t *testing.T) {
	private, public, hosts := newAuthority(t), newAuthority(t), []string{publicName}
	files := issueWithPublic(t, private, public, want{name: "public", hosts: hosts})
	s := mustOpen(t, files, Deps{})
	addr := serve(t, s.IdentifyingServer())
	reload := func(invalid string) {
		t.Helper()
		put(t, invalid, []byte("truncated"))
		changed, err := s.Reload()
		if fault, _ := errors.AsType[*keyfile.Error](err); !changed || fault == nil || fault.Path != invalid {
			t.Fatalf("the reload returns %t and %v, want an error about %s", changed, err, invalid)
		}
	}

	cert, key := private.sign(want{name: "broker 2"})
	put(t, files.Cert, cert)
	put(t, files.Key, key)
	reload(files.PublicCert)
	requireServed(t, addr, "localhost", private, "broker 2")
	requireServed(t, addr, publicName, public, "public")

	cert, key = public.sign(want{name: "public 2", hosts: hosts, serverOnly: true})
	put(t, files.PublicCert, cert)
	put(t, files.PublicKey, key)
	reload(files.Cert)
	requireServed(t, addr, "localhost", private, "broker 2")
	requireServed(t, addr, publicName, public, "public 2")
}

func TestExpiredPublicCertificateIsReportedButStopsNoBroker(t *testing.T) {
	private, end := newAuthority(t), longAgo.Add(time.Hour)
	s := mustOpen(t, issueWithPublic(t, private, newAuthority(t), want{hosts: []string{publicName}, to: end}), Deps{})
	requireServed(t, serve(t, s.IdentifyingServer()), "localhost", private, "broker")
	if !s.NotAfter().Equal(end) || !strings.Contains(s.FirstToExpire(), "the public certificate") {
		t.Errorf("%s expires on %v", s.FirstToExpire(), s.NotAfter())
	}
}
