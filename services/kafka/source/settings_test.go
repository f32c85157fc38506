package source

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"io"
	"math/big"
	"net"
	"os"
	"strings"
	"sync"
	"testing"
	"time"
)

func TestSASLSettingsOfJavaAndKcat(t *testing.T) {
	const head = "bootstrap.servers=a:1\nsecurity.protocol=sasl_plaintext\n"
	const jaas = "sasl.jaas.config=x.PlainLoginModule required \\\r\n  username='u' \\\r\n  password="
	for _, c := range []struct{ text, mechanism, first string }{
		{"sasl.mechanism=PLAIN\n" + jaas + `"a \\"b\\";=\\t";`, "PLAIN", "\x00u\x00a \"b\";=\t"},
		{"sasl.mechanisms=PLAIN\nsasl.password=a\\u\\\nsasl.username=u", "PLAIN", "\x00u\x00a\\u\\"},
		{"sasl.mechanism=SCRAM-SHA-256\n" + jaas + "p;", "SCRAM-SHA-256", "n,,n=u,r="},
		{"sasl.mechanism=scram-sha-512\nsasl.username=u\nsasl.password=p", "SCRAM-SHA-512", "n,,n=u,r="},
	} {
		s, err := ParseSettings([]byte(head+c.text), os.ReadFile)
		if err != nil {
			t.Fatalf("%q: got %v, want no error", c.text, err)
		}
		_, first, err := s.sasl.Authenticate(t.Context(), "a:1")
		if err != nil || s.sasl.Name() != c.mechanism || !strings.HasPrefix(string(first), c.first) {
			t.Errorf("%q: %s sends %q: %v", c.text, s.sasl.Name(), first, err)
		}
	}
}

// issueCertificate returns a self-signed certificate for the host "kafka" and its key, as PEM.
func issueCertificate(t *testing.T) []byte {
	public, private, err := ed25519.GenerateKey(nil)
	if err != nil {
		t.Fatal(err)
	}
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), DNSNames: []string{"kafka"}, NotAfter: time.Now().AddDate(1, 0, 0),
	}
	certificate, certificateErr := x509.CreateCertificate(rand.Reader, template, template, public, private)
	key, keyErr := x509.MarshalPKCS8PrivateKey(private)
	if err := errors.Join(certificateErr, keyErr); err != nil {
		t.Fatal(err)
	}
	return append(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate}),
		pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})...)
}

// shakeHands connects to a local server as if it were at an address.
func shakeHands(t *testing.T, s *Settings, address string, server tls.Certificate) error {
	listener, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	var serving sync.WaitGroup
	defer serving.Wait()
	defer listener.Close()
	serving.Go(func() {
		if conn, err := listener.Accept(); err == nil {
			defer conn.Close()
			// The client's result shows how the handshake went.
			_, _ = io.Copy(io.Discard, tls.Server(conn, &tls.Config{Certificates: []tls.Certificate{server}}))
		}
	})
	conn, err := s.secure(func(ctx context.Context, network, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, network, listener.Addr().String())
	})(t.Context(), "tcp", address)
	if err == nil {
		_ = conn.Close() // nothing was sent
	}
	return explain("connect", err)
}

func TestTLSVerifiesWhatTheSettingsAskFor(t *testing.T) {
	files := map[string][]byte{"ours": issueCertificate(t), "other": issueCertificate(t)}
	readFile := func(path string) ([]byte, error) { return files[path], nil }
	server, err := tls.X509KeyPair(files["ours"], files["ours"])
	if err != nil {
		t.Fatal(err)
	}
	const anyHost = "\nssl.endpoint.identification.algorithm="
	inline := strings.ReplaceAll(string(files["ours"]), "\n", " \\\n")
	for _, c := range []struct {
		text, address string
		want          error
	}{
		{"ssl.truststore.location=ours", "kafka:1", nil},
		{"ssl.truststore.certificates=" + inline, "kafka:1", nil},
		{"ssl.truststore.location=ours", "impostor:1", ErrHandshake},
		{"ssl.ca.location=other", "kafka:1", ErrHandshake},
		{"ssl.ca.location=ours" + anyHost, "impostor:1", nil},
		{"ssl.ca.location=other" + anyHost + "none", "kafka:1", ErrHandshake},
		{"ssl.ca.location=other\nenable.ssl.certificate.verification=false", "impostor:1", nil},
	} {
		const head = "bootstrap.servers=a:1\nsecurity.protocol=SSL\nssl.keystore.location=other\n"
		s, err := ParseSettings([]byte(head+c.text), readFile)
		if err != nil || len(s.tls.Certificates) != 1 {
			t.Fatalf("%.60q has no client certificate: %v", c.text, err)
		}
		if err := shakeHands(t, s, c.address, server); !errors.Is(err, c.want) {
			t.Errorf("%.60q at %s: got %v, want %v", c.text, c.address, err, c.want)
		}
	}
}

func TestBrokenJAASContinuationIsExplained(t *testing.T) {
	const head = "bootstrap.servers=a:1\nsecurity.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\n" +
		"sasl.jaas.config=x.PlainLoginModule required"
	for _, end := range []string{" \\ \n", "\n"} {
		_, err := ParseSettings([]byte(head+end+`username="u" password="p";`), os.ReadFile)
		if !errors.Is(err, errMalformedJAAS) {
			t.Errorf("%q: got %v, want errMalformedJAAS", end, err)
		}
	}
}

func TestPlaintextClientOfATLSListenerNamesTheSetting(t *testing.T) {
	var serving sync.WaitGroup
	defer serving.Wait()
	c, err := New(&Settings{Servers: []string{"kafka:1"}}, func(context.Context, string, string) (net.Conn, error) {
		ours, theirs := net.Pipe()
		serving.Go(func() { _, _ = io.Copy(io.Discard, theirs) })
		serving.Go(func() { _, _ = theirs.Write([]byte{21, 3, 3, 0, 2, 2, 80}) }) // a TLS alert
		return ours, nil
	})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	_, err = c.Describe(t.Context(), nil)
	if !errors.Is(err, ErrHandshake) || !strings.Contains(err.Error(), "security.protocol") {
		t.Error(err)
	}
}
