package broker_test

import (
	"bytes"
	"context"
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
	"log/slog"
	"math/big"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/testport"
	"github.com/malachilog/malachi/internal/testrace"
	"github.com/malachilog/malachi/services/access"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/services/transport"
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

// logs collects broker logs.
type logs struct {
	mu  sync.Mutex
	buf bytes.Buffer
}

func (l *logs) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.buf.Write(b)
}

func (l *logs) has(text string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return strings.Contains(l.buf.String(), text)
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

// startSecureCluster bootstraps three brokers with the given security settings and one key file
// each.
func startSecureCluster(
	t *testing.T, files transport.Files, keys []string, said *logs, adminKeys ...access.KeyHash,
) (brokers []*broker.Broker, rpc []string) {
	t.Helper()
	ports := testport.Reserve(t, 15)
	rpc = []string{ports[2], ports[7], ports[12]}
	log := slog.New(slog.NewTextHandler(said, nil))
	ctx, cancel := context.WithCancel(context.WithoutCancel(t.Context()))
	var running sync.WaitGroup
	t.Cleanup(func() { cancel(); running.Wait() })
	var opening sync.WaitGroup
	brokers = make([]*broker.Broker, 3)
	opening.Add(3)
	for i := range 3 {
		p := ports[5*i:]
		cfg := config(t.TempDir())
		cfg.Bootstrap, cfg.BootstrapExpect, cfg.Founders, cfg.Join = false, 3, rpc, rpc
		for j, to := range []*string{&cfg.API, &cfg.Ops, &cfg.RPC, &cfg.Raft, &cfg.Gossip} {
			_, port, err := net.SplitHostPort(p[j])
			if err != nil {
				t.Fatal(err)
			}
			*to = "0.0.0.0:" + port // as on machines of their own
		}
		cfg.Advertise = "127.0.0.1"
		cfg.TLS, cfg.GossipKeys, cfg.DrainGrace = files, keys[i], time.Second
		cfg.AdminKeys, cfg.ElectionTimeout = adminKeys, testrace.ElectionTimeout()
		running.Go(func() {
			b, err := broker.Open(ctx, cfg, log)
			brokers[i] = b
			opening.Done()
			if err != nil {
				t.Errorf("open: %v", err)
				cancel() // the others would wait for it
				return
			}
			if err := b.Run(ctx); err != nil {
				t.Errorf("run: %v", err)
			}
		})
	}
	opening.Wait()
	if slices.Contains(brokers, nil) {
		t.Fatal("not all brokers opened")
	}
	return brokers, rpc
}

// createInCluster creates a topic, and repeats the request while an election makes it fail.
func createInCluster(ctx context.Context, c *client.Client, name string, ranges int32) error {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	for {
		_, err := c.Admin().CreateTopic(ctx, &v1.CreateTopicRequest{Name: name, InitialRanges: ranges, Nonce: name})
		transient := err != nil && (connect.CodeOf(err) == connect.CodeUnavailable ||
			client.AsError("create", err).OutcomeUnknown)
		if !transient || pause.For(ctx, 50*time.Millisecond) != nil {
			return err
		}
	}
}

// Clients and peers without certificates are rejected.
func TestClusterOverTLS(t *testing.T) {
	t.Parallel()
	files, pool := certificates(t)
	keys := keyFile(t, 7)
	said := &logs{}
	brokers, rpc := startSecureCluster(t, files, []string{keys, keys, keys}, said)
	if !said.has(openWarning) {
		t.Error("no warning that the cluster is open")
	}
	hc := &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: pool}}}
	var servers []string
	for _, b := range brokers {
		api, _ := b.URLs()
		servers = append(servers, api)
	}
	c, err := client.New(client.Config{Servers: servers, HTTPClient: hc})
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := c.Close(context.WithoutCancel(t.Context())); err != nil {
			t.Error(err)
		}
	}()
	if err := createInCluster(t.Context(), c, "t", 4); err != nil {
		t.Fatal(err)
	}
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

	_, ops := brokers[0].URLs()
	res, err := hc.Get(ops + "/metrics")
	if err != nil {
		t.Fatal(err)
	}
	metrics, err := io.ReadAll(res.Body)
	if err := errors.Join(err, res.Body.Close()); err != nil ||
		!bytes.Contains(metrics, []byte("\nmalachi_tls_certificate_end_seconds ")) {
		t.Errorf("the end of the certificate is no metric: %v", err)
	}

	// Plaintext is rejected with a one-line explanation.
	if res, err := http.Get("http://" + brokers[0].APIAddr() + "/"); err == nil {
		_ = res.Body.Close()
		if res.StatusCode != http.StatusBadRequest {
			t.Errorf("a plaintext client is answered %s", res.Status)
		}
	}
	if !said.has("without TLS") && !said.has("plaintext") && !said.has("no TLS") {
		t.Error("the plaintext client was not reported")
	}
	// A client without a certificate at a port for brokers.
	conn, err := tls.Dial("tcp", rpc[0], &tls.Config{RootCAs: pool})
	if err == nil {
		_, err = conn.Read(make([]byte, 1))
		_ = conn.Close()
	}
	if err == nil {
		t.Error("a caller without a certificate is taken for a broker")
	}
}
