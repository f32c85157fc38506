package provider

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/services/host/keyfile"
)

// prepareLocalModule returns the required arguments of the module, and the first of six free ports.
func prepareLocalModule(t *testing.T) (_ *workspace, arguments string, _ uint16) {
	t.Helper()
	if testing.Short() {
		t.Skip("it takes seconds")
	}
	module := t.TempDir()
	if err := os.CopyFS(module, os.DirFS("../modules/local")); err != nil {
		// Read by the test itself, so a change runs it again.
		t.Fatal(err)
	}
	port := netip.MustParseAddrPort(testport.Reserve(t, 6)[0]).Port()
	w := newWorkspace(t, fmt.Sprintf("http://127.0.0.1:%d", port))
	malachi, folder := testhost.Binary(t), filepath.Join(w.folder, "run")
	testhost.TakeSlot(t)
	t.Cleanup(func() { // if the test has failed
		stop := exec.CommandContext(context.WithoutCancel(t.Context()), "sh", filepath.Join(module, "processes.sh"),
			"stop")
		stop.Env = append(os.Environ(), "FOLDER="+folder)
		if out, err := stop.CombinedOutput(); err != nil {
			t.Errorf("stop: %v: %s", err, out)
		}
	})
	return w, fmt.Sprintf("source = %q\nfolder = %q\nmalachi = %q\nport = %d", module, folder, malachi, port), port
}

// TestLocalModule: one apply starts a broker and an S3 server, and creates a topic there; one
// destroy ends all that.
func TestLocalModule(t *testing.T) {
	w, arguments, port := prepareLocalModule(t)
	gateway, err := filepath.Abs("../../.tools/versitygw")
	if _, missing := os.Stat(gateway); err != nil || missing != nil {
		t.Log("there is no S3 server: make .tools/versitygw")
		gateway = ""
	}
	w.configure(fmt.Sprintf(`
module "local" {
  %s
  versitygw = %q
  s3_port   = %d
}
provider "malachi" {
  server = module.local.server
}
resource "malachi_topic" "orders" {
  name                = "orders"
  deletion_protection = false
}`, arguments, gateway, port+5))
	w.terraform(0, "get")
	w.wants(w.terraform(0, "apply", "-no-color", "-auto-approve"), "2 added")
	w.plan(nothing)
	w.wants(w.terraform(0, "destroy", "-no-color", "-auto-approve"), "2 destroyed")
	if l, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", port)); err != nil {
		t.Errorf("a process is left behind: %v", err)
	} else if err := l.Close(); err != nil {
		t.Error(err)
	}
}

// writeCertificate writes a self-signed certificate for loopback to NAME.pem and NAME.key.
func (w *workspace) writeCertificate(name string) tls.Certificate {
	w.Helper()
	public, private, keyErr := ed25519.GenerateKey(nil)
	template := &x509.Certificate{
		Subject: pkix.Name{CommonName: name}, IPAddresses: []net.IP{{127, 0, 0, 1}},
		NotAfter: time.Now().AddDate(1, 0, 0),
	}
	cert, certErr := x509.CreateCertificate(rand.Reader, template, template, public, private)
	key, err := x509.MarshalPKCS8PrivateKey(private)
	if err := errors.Join(keyErr, certErr, err); err != nil {
		w.Fatal(err)
	}
	w.file(name+".pem", string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert})))
	w.file(name+".key", string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})))
	return tls.Certificate{Certificate: [][]byte{cert}, PrivateKey: private}
}

func TestLocalModuleServesKafkaAndAsksForClientCertificates(t *testing.T) {
	w, arguments, port := prepareLocalModule(t)
	const hcl = `
module "local" {
  %s
  kafka      = true
  kafka_port = %d
  settings   = %s
}
provider "malachi" {
  server = module.local.server
}
resource "malachi_topic" "orders" {
  name                = "orders"
  deletion_protection = false
}
output "kafka" {
  value = module.local.kafka_bootstrap_servers
}`
	kafka := fmt.Sprintf("127.0.0.1:%d", port+5)
	w.configure(fmt.Sprintf(hcl, arguments, port+5, "{}"))
	w.terraform(0, "get")
	w.wants(w.terraform(0, "apply", "-no-color", "-auto-approve"), fmt.Sprintf("kafka = %q", kafka))
	conn, err := new(net.Dialer).DialContext(t.Context(), "tcp", kafka)
	if err != nil {
		t.Fatal(err)
	}
	_ = conn.Close()

	w.writeCertificate("broker")
	billing, ca := w.writeCertificate("billing"), filepath.Join(w.folder, "broker.pem")
	w.env = append(w.env, "MALACHI_TLS_CA=only-for-clients.pem")
	w.configure(fmt.Sprintf(hcl, arguments, port+5,
		`{ tls_cert = "broker.pem", tls_key = "broker.key", tls_client_ca = "billing.pem" }`))
	w.terraform(0, "apply", "-auto-approve", "-target=module.local")
	t.Setenv("MALACHI_TLS_CA", ca)
	w.plan(nothing) // the topic is still there

	roots, err := keyfile.LoadCAs(ca)
	if err != nil {
		t.Fatal(err)
	}
	wasAsked := false
	dialer := tls.Dialer{Config: &tls.Config{
		MinVersion: tls.VersionTLS12, RootCAs: roots,
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			wasAsked = true
			return &billing, nil
		},
	}}
	if conn, err = dialer.DialContext(t.Context(), "tcp", kafka); err != nil || !wasAsked {
		t.Fatalf("asked for a certificate: %t, %v", wasAsked, err)
	}
	_ = conn.Close()
	w.terraform(0, "destroy", "-auto-approve")
	if _, err := dialer.DialContext(t.Context(), "tcp", kafka); err == nil {
		t.Error("a broker is left behind")
	}
}
