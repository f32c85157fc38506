package broker_test

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/base64"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"math/big"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/host/transport"
)

// certificates writes an authority and one certificate that it has signed for loopback.
func certificates(t *testing.T) (files transport.Files, pool *x509.CertPool) {
	t.Helper()
	dir := t.TempDir()
	file := func(name, kind string, der []byte) string {
		path := filepath.Join(dir, name)
		if err := os.WriteFile(path, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	key := func() *ecdsa.PrivateKey {
		k, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
		if err != nil {
			t.Fatal(err)
		}
		return k
	}
	caKey, leafKey := key(), key()
	ca := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "ca"}, NotBefore: time.Now().Add(-time.Hour),
		NotAfter: time.Now().Add(time.Hour), IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
	}
	leaf := &x509.Certificate{
		SerialNumber: big.NewInt(2), Subject: pkix.Name{CommonName: "broker"}, NotBefore: ca.NotBefore,
		NotAfter: ca.NotAfter, IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}, DNSNames: []string{"localhost"},
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}
	caDER, err := x509.CreateCertificate(rand.Reader, ca, ca, &caKey.PublicKey, caKey)
	if err != nil {
		t.Fatal(err)
	}
	leafDER, err := x509.CreateCertificate(rand.Reader, leaf, ca, &leafKey.PublicKey, caKey)
	if err != nil {
		t.Fatal(err)
	}
	keyDER, err := x509.MarshalPKCS8PrivateKey(leafKey)
	if err != nil {
		t.Fatal(err)
	}
	root, err := x509.ParseCertificate(caDER)
	if err != nil {
		t.Fatal(err)
	}
	pool = x509.NewCertPool()
	pool.AddCert(root)
	return transport.Files{
		Cert: file("leaf.pem", "CERTIFICATE", leafDER), Key: file("leaf.key", "PRIVATE KEY", keyDER),
		CA: file("ca.pem", "CERTIFICATE", caDER),
	}, pool
}

// keyFile is a file with one gossip key.
func keyFile(t *testing.T, key byte) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "keys")
	if err := os.WriteFile(path, []byte(base64.StdEncoding.EncodeToString(bytes.Repeat([]byte{key}, 32))+"\n"),
		0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// startSecureCluster starts three brokers with the given security settings and one key file each.
// Its clients send adminKey, which may be empty.
func startSecureCluster(t *testing.T, keys []string, adminKey string) *testcluster.Cluster {
	t.Helper()
	c := testcluster.New(t, 3)
	files, pool := certificates(t)
	for i, b := range c.Brokers {
		for _, listener := range []*string{&b.API, &b.Ops, &b.RPC, &b.Raft, &b.Gossip} {
			*listener = strings.Replace(*listener, b.Host, "0.0.0.0", 1) // as on machines of their own
		}
		b.Advertise, b.Vnodes, b.TLS, b.GossipKeys = b.Host, 1, files, keys[i]
		if hash, err := access.HashKey(adminKey); err == nil {
			b.AdminKeys = []access.KeyHash{hash}
		}
	}
	hc := &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: pool}}}
	t.Cleanup(hc.CloseIdleConnections)
	c.ClientConfig = client.Config{HTTPClient: hc, Credential: client.StaticCredential(adminKey)}
	c.Start()
	return c
}

// logged reports whether any broker has logged the text.
func logged(c *testcluster.Cluster, text string) bool {
	return slices.ContainsFunc(c.Brokers, func(b *testcluster.Broker) bool {
		return strings.Contains(b.Log.String(), text)
	})
}

// Clients and peers without certificates are rejected.
func TestClusterOverTLS(t *testing.T) {
	t.Parallel()
	keys := keyFile(t, 7)
	cluster := startSecureCluster(t, []string{keys, keys, keys}, "")
	if !logged(cluster, openWarning) {
		t.Error("no warning that the cluster is open")
	}
	c, hc, first := cluster.Client(), cluster.ClientConfig.HTTPClient, cluster.Brokers[0]
	testcluster.Call(t, c.Admin().CreateTopic, &v1.CreateTopicRequest{Name: "t", InitialRanges: 4, Nonce: "t"})
	for i := range 40 {
		if err := c.Produce(t.Context(), "t", client.Record{Key: fmt.Append(nil, i), Value: []byte("x")}); err != nil {
			t.Fatal(err)
		}
	}
	consumer, err := c.Consume("t", client.ConsumeConfig{ExitAtEnd: true})
	if err != nil {
		t.Fatal(err)
	}
	n := 0
	for _, err := range consumer.Records(t.Context()) {
		if err != nil {
			t.Fatal(err)
		}
		n++
	}
	if n != 40 {
		t.Errorf("read %d records of 40", n)
	}

	res, err := hc.Get(first.OpsURL() + "/metrics")
	if err != nil {
		t.Fatal(err)
	}
	metrics, err := io.ReadAll(res.Body)
	if err := errors.Join(err, res.Body.Close()); err != nil ||
		!bytes.Contains(metrics, []byte("\nmalachi_tls_certificate_end_seconds ")) {
		t.Errorf("the end of the certificate is no metric: %v", err)
	}

	// Plaintext is rejected with a one-line explanation.
	if res, err := http.Get(strings.Replace(first.URL(), "https", "http", 1)); err == nil {
		_ = res.Body.Close()
		if res.StatusCode != http.StatusBadRequest {
			t.Errorf("a plaintext client is answered %s", res.Status)
		}
	}
	if !logged(cluster, "without TLS") && !logged(cluster, "plaintext") && !logged(cluster, "no TLS") {
		t.Error("the plaintext client was not reported")
	}
	// A client without a certificate at a port for brokers.
	trust := hc.Transport.(*http.Transport).TLSClientConfig
	conn, err := tls.Dial("tcp", first.Founders[0], trust)
	if err == nil {
		_, err = conn.Read(make([]byte, 1))
		_ = conn.Close()
	}
	if err == nil {
		t.Error("a caller without a certificate is taken for a broker")
	}
}
