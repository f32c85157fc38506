// Package transport provides transport security: TLS for clients, mutual TLS (mTLS) between
// brokers, and gossip encryption keys. Its Dialer makes connections between brokers follow DNS.
//
// Run polls the files every few seconds. New connections use the changed files, and existing ones
// continue unless their CA was removed. An invalid file is logged once, and the last valid one
// stays in use.
//
// Source and KeyFile are safe for concurrent use and start no goroutines. Key material never
// appears in logs or errors.
package transport

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/services/host/keyfile"
	"github.com/malachilog/malachi/storage"
)

const (
	// reloadInterval is how often files are checked for changes.
	reloadInterval = 3 * time.Second
	// expiryWarning is how long before a certificate expires the daily warning starts.
	expiryWarning = 7 * 24 * time.Hour
	// handshakeTimeout limits outgoing handshakes.
	handshakeTimeout = 5 * time.Second
)

// Files holds the paths of PEM files: a certificate chain, its private key, and the CAs for
// verifying peers.
type Files struct {
	Cert, Key string
	// CA is optional for serving clients, and required for mTLS between brokers.
	CA string
	// ClientCA is optional. It has the CAs whose certificates identify users.
	ClientCA string
	// PublicCert and PublicKey are optional. Clients get this certificate if they ask for one of
	// its names. It needs no relation to the CAs, and brokers never use it with each other.
	PublicCert, PublicKey string
}

// Deps are the collaborators of a Source or KeyFile.
type Deps struct {
	// Logger receives reload events. Default: none.
	Logger *slog.Logger
	// Now is the clock for certificate validity. Default time.Now.
	Now func() time.Time
	// Dial opens the TCP connections of Source.Dial. Default: a net.Dialer.
	Dial func(ctx context.Context, network, addr string) (net.Conn, error)
}

func (d Deps) withDefaults() Deps {
	if d.Logger == nil {
		d.Logger = slog.New(slog.DiscardHandler)
	}
	if d.Now == nil {
		d.Now = time.Now
	}
	if d.Dial == nil {
		d.Dial = (&net.Dialer{}).DialContext
	}
	return d
}

// material is an immutable snapshot of the loaded files.
type material struct {
	cert        tls.Certificate
	roots       *x509.CertPool // nil: no CA file
	clientRoots *x509.CertPool // nil: no ClientCA file
	expiry      expiry
}

// Source holds a broker's current certificate, key and CAs.
type Source struct {
	files   Files
	deps    Deps
	current atomic.Pointer[material]

	public   *Source // nil without a public certificate
	isPublic bool

	mu                sync.Mutex // serializes Reload and RequireHost
	stamps            stamps
	host              string   // required name of this certificate, if set
	names             []string // allowed broker names, or nil for any; set before serving
	lastExpiryWarning time.Time
}

// Open reads the files. Errors: *keyfile.Error.
func Open(files Files, deps Deps) (*Source, error) {
	s := &Source{files: files, deps: deps.withDefaults()}
	err := s.loadFirst()
	if err == nil && files.PublicCert != "" {
		s.public, err = openPublic(files, s.deps)
	}
	if err != nil {
		return nil, err
	}
	return s, nil
}

func (s *Source) loadFirst() error {
	s.stamps = statFiles(s.files.Cert, s.files.Key, s.files.CA, s.files.ClientCA)
	m, err := s.load()
	if err != nil {
		return err
	}
	s.current.Store(m)
	warnIfWorldReadable(s.deps, "private key", s.files.Key)
	return nil
}

// load reads and checks the files against each other.
func (s *Source) load() (*material, error) {
	certPEM, err := keyfile.Read("certificate", s.files.Cert)
	if err != nil {
		return nil, err
	}
	keyPEM, err := keyfile.Read("private key", s.files.Key)
	if err != nil {
		return nil, err
	}
	if !hasBlock(certPEM, "CERTIFICATE") {
		return nil, &keyfile.Error{
			What:   "certificate",
			Path:   s.files.Cert,
			Fault:  "it holds no PEM certificate",
			Advice: "name a file with -----BEGIN CERTIFICATE-----",
		}
	}
	pair, err := tls.X509KeyPair(certPEM, keyPEM)
	if err != nil { // the library's error contains no key material
		return nil, &keyfile.Error{
			What: "private key", Path: s.files.Key, Fault: "it does not match certificate " + s.files.Cert,
			Advice: "use the certificate's key, as unencrypted PEM", Cause: err,
		}
	}
	if pair.Leaf == nil {
		if pair.Leaf, err = x509.ParseCertificate(pair.Certificate[0]); err != nil {
			return nil, &keyfile.Error{
				What: "certificate", Path: s.files.Cert, Fault: "it does not parse", Advice: "reissue it", Cause: err,
			}
		}
	}
	m := &material{cert: pair}
	// A missed renewal of the public certificate must not keep the cluster from starting.
	mayBeExpired := s.isPublic && s.current.Load() == nil
	if now := s.deps.Now(); now.After(pair.Leaf.NotAfter) && !mayBeExpired {
		return nil, &keyfile.Error{
			What:   "certificate",
			Path:   s.files.Cert,
			Fault:  "it expired on " + pair.Leaf.NotAfter.UTC().Format(time.RFC3339),
			Advice: "renew it",
		}
	} else if now.Before(pair.Leaf.NotBefore) {
		return nil, &keyfile.Error{
			What:   "certificate",
			Path:   s.files.Cert,
			Fault:  "it is not valid before " + pair.Leaf.NotBefore.UTC().Format(time.RFC3339),
			Advice: "check this machine's clock, or the certificate",
		}
	}
	var clientCAs []byte
	if s.files.ClientCA != "" {
		if m.clientRoots, clientCAs, err = keyfile.ReadCAs(s.files.ClientCA, "clients"); err != nil {
			return nil, err
		}
	}
	if err := cmp.Or(s.checkHostname(m), s.checkSelectable(m)); err != nil {
		return nil, err
	}
	if s.files.CA != "" {
		if err := s.loadAndVerifyCAs(m); err != nil {
			return nil, err
		}
	}
	m.expiry = s.findExpiry(m, clientCAs)
	return m, nil
}

// RequireHost requires the current and all reloaded certificates to be valid for host, a name or IP
// address. Errors: *keyfile.Error.
func (s *Source) RequireHost(host string) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.host = host
	return s.checkHostname(s.current.Load())
}

// checkHostname checks that the certificate is valid for the advertised host.
func (s *Source) checkHostname(m *material) error {
	if s.host == "" {
		return nil
	}
	err := m.cert.Leaf.VerifyHostname(s.host)
	if err == nil {
		return nil
	}
	return &keyfile.Error{
		What:   "certificate",
		Path:   s.files.Cert,
		Fault:  fmt.Sprintf("it is not valid for %s, this broker's advertised host (%v)", s.host, err),
		Advice: "add the host to its subjectAltName, or correct advertise",
		Cause:  err,
	}
}

// loadAndVerifyCAs loads the CA file and checks that peers with the same CAs will accept this
// certificate.
func (s *Source) loadAndVerifyCAs(m *material) error {
	roots, err := keyfile.LoadCAs(s.files.CA)
	if err != nil {
		return err
	}
	m.roots = roots
	_, between := m.parseChain()
	for _, use := range []struct {
		key  x509.ExtKeyUsage
		name string
	}{{x509.ExtKeyUsageServerAuth, "server"}, {x509.ExtKeyUsageClientAuth, "client"}} {
		_, err := m.cert.Leaf.Verify(x509.VerifyOptions{
			Roots: m.roots, Intermediates: between, CurrentTime: s.deps.Now(), KeyUsages: []x509.ExtKeyUsage{use.key},
		})
		if err != nil {
			return &keyfile.Error{
				What: "certificate",
				Path: s.files.Cert,
				Fault: fmt.Sprintf("as a %s certificate it is not accepted by the CAs in %s (%v)",
					use.name, s.files.CA, err),
				Advice: "have it signed by one of them, for use as server and as client",
				Cause:  err,
			}
		}
	}
	return nil
}

// Reload adopts the files if they changed and are valid, and reports whether it did. An error is
// returned and logged once per change.
func (s *Source) Reload() (bool, error) {
	changed, err := s.reloadOwn()
	if s.public == nil {
		return changed, err
	}
	publicChanged, publicErr := s.public.reloadOwn()
	return changed || publicChanged, errors.Join(err, publicErr)
}

func (s *Source) reloadOwn() (bool, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.warnIfExpiring()
	// Stat first, so that a concurrent change is seen next time.
	stamps := statFiles(s.files.Cert, s.files.Key, s.files.CA, s.files.ClientCA)
	if stamps.same(s.stamps) {
		return false, nil
	}
	s.stamps = stamps
	m, err := s.load()
	if err != nil {
		s.deps.Logger.Warn("failed to reload TLS files; keeping the previous ones", "error", err)
		return false, err
	}
	s.current.Store(m)
	warnIfWorldReadable(s.deps, "private key", s.files.Key)
	s.deps.Logger.Info("TLS files reloaded",
		"certificate", s.files.Cert, "until", m.expiry.at.UTC().Format(time.RFC3339))
	return true, nil
}

// Run calls Reload every few seconds until ctx is done. It returns nil.
func (s *Source) Run(ctx context.Context) error {
	return reloadLoop(ctx, func() { _, _ = s.Reload() }) // Reload has logged it
}

func reloadLoop(ctx context.Context, do func()) error {
	tick := time.NewTicker(reloadInterval)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
			do()
		}
	}
}

// Server returns a server configuration that uses the current certificate and no client
// authentication. It offers HTTP/2 and HTTP/1.1, so the http.Server must enable both.
func (s *Source) Server() *tls.Config { return s.newServer(false) }

func (s *Source) newServer(isForUsers bool) *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS12, GetConfigForClient: func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
			m := s.current.Load()
			cfg := &tls.Config{
				MinVersion:   tls.VersionTLS12,
				Certificates: []tls.Certificate{m.cert},
				NextProtos:   []string{"h2", "http/1.1"},
			}
			if isForUsers {
				cfg.Certificates[0] = s.chooseCertificate(hello.ServerName)
			}
			if isForUsers && s.files.ClientCA != "" {
				cfg.ClientAuth, cfg.ClientCAs = tls.RequestClientCert, m.clientRoots
				cfg.VerifyConnection = limitClientChain
			}
			return cfg, nil
		},
	}
}

// mutualServer returns an mTLS server configuration for calls between brokers, using the current
// certificate and CAs. It offers only HTTP/1.1. It calls accepted for a valid peer.
func (s *Source) mutualServer(accepted func(tls.ConnectionState) error) *tls.Config {
	s.mustBeMutual()
	return &tls.Config{
		MinVersion: tls.VersionTLS13, GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
			m := s.current.Load()
			auth := tls.RequireAndVerifyClientCert
			return &tls.Config{
				MinVersion:   tls.VersionTLS13,
				Certificates: []tls.Certificate{m.cert},
				ClientCAs:    m.roots,
				ClientAuth:   auth,
				NextProtos:   []string{"http/1.1"}, // the faster one for the large calls between brokers
				VerifyConnection: func(c tls.ConnectionState) error {
					if err := s.verifyBrokerCert(c.PeerCertificates); err != nil {
						return err
					}
					return accepted(c)
				},
			}, nil
		},
	}
}

// RequireBrokerNames accepts only peers whose certificate has one of these names or addresses, such
// as *.brokers.example.net. An empty list allows any. Call it before the first connection. It
// returns a *keyfile.Error if this broker's certificate has none.
func (s *Source) RequireBrokerNames(names []string) error {
	s.names = names
	if leaf := s.current.Load().cert.Leaf; len(names) > 0 && !hasName(leaf, names) {
		return &keyfile.Error{
			What:   "certificate",
			Path:   s.files.Cert,
			Fault:  "it has none of the broker_names " + strings.Join(names, ", "),
			Advice: "correct the list, or add one of them to its subjectAltName",
		}
	}
	return nil
}

// verifyBrokerCert rejects a CA-signed certificate that is for client use only or has none of the
// broker names.
func (s *Source) verifyBrokerCert(shown []*x509.Certificate) error {
	if len(shown) == 0 {
		return nil
	}
	leaf := shown[0]
	anyUse := len(leaf.ExtKeyUsage)+len(leaf.UnknownExtKeyUsage) == 0
	if !anyUse && !slices.Contains(leaf.ExtKeyUsage, x509.ExtKeyUsageAny) &&
		!slices.Contains(leaf.ExtKeyUsage, x509.ExtKeyUsageServerAuth) {
		return fmt.Errorf("the certificate of %.100q is for clients only; brokers also need serverAuth",
			leaf.Subject.CommonName)
	}
	if len(s.names) > 0 && !hasName(leaf, s.names) {
		return fmt.Errorf("the certificate of %.100q has none of the broker_names", leaf.Subject.CommonName)
	}
	return nil
}

// hasName reports whether a certificate is for one of these names or addresses. A * stands for one
// label.
func hasName(leaf *x509.Certificate, names []string) bool {
	return slices.ContainsFunc(names, func(want string) bool {
		if ip := net.ParseIP(want); ip != nil {
			return slices.ContainsFunc(leaf.IPAddresses, ip.Equal)
		}
		return slices.ContainsFunc(leaf.DNSNames, func(has string) bool {
			if _, below, ok := strings.Cut(has, "."); ok && strings.HasPrefix(want, "*.") {
				return strings.EqualFold(below, want[2:])
			}
			return strings.EqualFold(has, want)
		})
	})
}

// warnIfWorldReadable warns of a file with a key that every user of this machine can read.
func warnIfWorldReadable(deps Deps, what, path string) {
	if info, err := os.Stat(path); err == nil && info.Mode().Perm()&0o004 != 0 {
		deps.Logger.Warn("every user of this machine can read a file with a secret: chmod o-r",
			"what", what, "file", path)
	}
}

// Mutual reports whether there is a CA file, which calls between brokers need.
func (s *Source) Mutual() bool { return s.files.CA != "" }

func (s *Source) mustBeMutual() {
	if !s.Mutual() {
		panic("transport: mutual TLS without a CA file")
	}
}

// Client returns an mTLS client configuration that verifies serverName, a host name or IP address.
// It does not see later CA changes, but Dial does. It panics without a CA file.
func (s *Source) Client(serverName string) *tls.Config {
	s.mustBeMutual()
	return &tls.Config{
		MinVersion: tls.VersionTLS12, RootCAs: s.current.Load().roots, ServerName: serverName,
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return &s.current.Load().cert, nil
		},
	}
}

// Dial opens an mTLS connection to addr with the current files. It can be used as
// http.Transport.DialTLSContext.
func (s *Source) Dial(ctx context.Context, network, addr string) (net.Conn, error) {
	host, _, err := net.SplitHostPort(addr)
	if err != nil {
		return nil, fmt.Errorf("address %q: %w", addr, storage.ErrInvalid)
	}
	ctx, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()
	raw, err := s.deps.Dial(ctx, network, addr)
	if err != nil {
		return nil, err
	}
	cfg := s.Client(host)
	cfg.NextProtos = []string{"http/1.1"}
	peer := &peerConn{Conn: raw, source: s}
	cfg.VerifyConnection = peer.recordChain
	c := tls.Client(peer, cfg)
	if err := c.HandshakeContext(ctx); err != nil {
		return nil, errors.Join(explainHandshakeError(addr, err), raw.Close())
	}
	return c, nil
}

// explainHandshakeError adds the likely cause to a handshake error.
func explainHandshakeError(addr string, err error) error {
	var plain tls.RecordHeaderError
	var unknown x509.UnknownAuthorityError
	var name x509.HostnameError
	switch {
	case errors.As(err, &plain):
		return fmt.Errorf("%s responded without TLS: configure TLS on both sides or on neither: %w: %w",
			addr, storage.ErrUnavailable, err)
	case errors.As(err, &unknown):
		return fmt.Errorf("%s presented a certificate signed by an unknown CA: %w: %w",
			addr, storage.ErrUnavailable, err)
	case errors.As(err, &name):
		return fmt.Errorf("%s presented a certificate for another name: %w: %w", addr, storage.ErrUnavailable, err)
	}
	return fmt.Errorf("TLS handshake with %s: %w: %w", addr, storage.ErrUnavailable, err)
}

// Transport returns an HTTP transport for calls between brokers, over Dial. The caller may set its
// other fields. It panics without a CA file.
func (s *Source) Transport() *http.Transport {
	s.mustBeMutual()
	return &http.Transport{DialTLSContext: s.Dial, TLSClientConfig: &tls.Config{MinVersion: tls.VersionTLS12}}
}

func hasBlock(b []byte, kind string) bool {
	for p, rest := pem.Decode(b); p != nil; p, rest = pem.Decode(rest) {
		if p.Type == kind {
			return true
		}
	}
	return false
}

// stamps holds file metadata for change detection. Missing files are nil.
type stamps []os.FileInfo

func statFiles(paths ...string) stamps {
	out := make(stamps, len(paths))
	for i, p := range paths {
		if info, err := os.Stat(p); err == nil {
			out[i] = info
		}
	}
	return out
}

func (s stamps) same(o stamps) bool {
	for i := range s {
		if (s[i] == nil) != (o[i] == nil) {
			return false
		}
		if s[i] != nil && (!os.SameFile(s[i], o[i]) || s[i].Size() != o[i].Size() ||
			!s[i].ModTime().Equal(o[i].ModTime())) {
			return false
		}
	}
	return true
}

// equalKeys reports whether two rings are the same.
func equalKeys(a, b [][]byte) bool {
	if len(a) != len(b) {
		return false
	}
	for i := range a {
		if !bytes.Equal(a[i], b[i]) {
			return false
		}
	}
	return true
}
