package kafka

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/services/host/transport"
)

// identity is a certificate with its key. One file holds the certificate, and the other both.
type identity struct {
	tls.Certificate
	public, private string
}

// issue returns a certificate for loopback, or a CA if there is no issuer.
func issue(t testing.TB, issuer *identity, name string, lifetime time.Duration, uses ...x509.ExtKeyUsage) *identity {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	check(t, err)
	template := &x509.Certificate{
		Subject: pkix.Name{CommonName: name, Organization: []string{"Acme, Inc."}}, ExtKeyUsage: uses,
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(lifetime),
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}, IsCA: issuer == nil, BasicConstraintsValid: true,
	}
	if issuer == nil {
		issuer = &identity{Certificate: tls.Certificate{Leaf: template, PrivateKey: key}}
	}
	der, err := x509.CreateCertificate(rand.Reader, template, issuer.Leaf, &key.PublicKey, issuer.PrivateKey)
	check(t, err)
	keyDER, err := x509.MarshalPKCS8PrivateKey(key)
	check(t, err)
	public := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
	private := slices.Concat(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: keyDER}), public)
	pair, err := tls.X509KeyPair(public, private)
	check(t, err)
	return &identity{pair, writeSecret(t, string(public)), writeSecret(t, string(private))}
}

func writeSecret(t testing.TB, text string) string {
	path := filepath.Join(t.TempDir(), "file")
	check(t, os.WriteFile(path, []byte(text), 0o600))
	return path
}

// secureCluster has TLS, and the topic t, which the user app can write with its certificate.
type secureCluster struct {
	*cluster
	ca, app *identity
	key     string // of app
}

func startSecure(t testing.TB, acceptsCertificates bool, listeners ...string) secureCluster {
	base, c := testcluster.New(t, 1), secureCluster{ca: issue(t, nil, "ca", 24*time.Hour)}
	c.app = issue(t, c.ca, "app", time.Hour, x509.ExtKeyUsageClientAuth)
	own, b := issue(t, c.ca, "broker", time.Hour), base.Brokers[0]
	key, hash := newKey("admin")
	b.AdminKeys, b.TLS = []access.KeyHash{hash}, transport.Files{Cert: own.public, Key: own.private, CA: c.ca.public}
	b.KafkaListeners = listeners
	if acceptsCertificates {
		b.TLS.ClientCA = c.ca.public
	}
	base.ClientConfig = client.Config{HTTPClient: c.httpClient(t, nil), Credential: client.StaticCredential(key)}
	c.cluster = start(t, base, "t")
	c.key = c.addUser(&v1.User{
		Name: "app", Grants: &v1.Grants{Write: []string{"t*"}},
		Certificates: &v1.Certificates{Subjects: []string{`CN=app,O=Acme\, Inc.`}},
	})
	return c
}

// configure presents a certificate whichever CAs the broker asks for, as librdkafka does.
func (c secureCluster) configure(id *identity) *tls.Config {
	cfg := &tls.Config{RootCAs: x509.NewCertPool()}
	cfg.RootCAs.AddCert(c.ca.Leaf)
	if id != nil {
		cfg.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return &id.Certificate, nil
		}
	}
	return cfg
}

func (c secureCluster) httpClient(t testing.TB, id *identity) *http.Client {
	hc := &http.Client{Transport: &http.Transport{TLSClientConfig: c.configure(id), ForceAttemptHTTP2: true}}
	t.Cleanup(hc.CloseIdleConnections)
	return hc
}

// post makes an HTTP call, and returns its status and body. headers are names and values.
func (c secureCluster) post(hc *http.Client, path string, headers ...string) string {
	req, err := http.NewRequestWithContext(c.t.Context(), http.MethodPost, "https://"+c.Brokers[0].API+path,
		strings.NewReader("{}"))
	check(c.t, err)
	req.Header.Set("Content-Type", "application/json")
	for pair := range slices.Chunk(headers, 2) {
		req.Header.Set(pair[0], pair[1])
	}
	res, err := hc.Do(req)
	check(c.t, err)
	defer res.Body.Close()
	body, _ := io.ReadAll(res.Body)
	return fmt.Sprint(res.StatusCode, " ", string(body))
}

func (c secureCluster) dialWith(id *identity) wire {
	conn, err := (&tls.Dialer{Config: c.configure(id)}).DialContext(c.t.Context(), "tcp", c.seeds[0])
	check(c.t, err)
	c.t.Cleanup(func() { conn.Close() })
	w := wire{conn, c.t}
	w.call(&kmsg.ApiVersionsRequest{})
	return w
}

func wantParts(t testing.TB, got string, want ...string) {
	t.Helper()
	if slices.ContainsFunc(want, func(part string) bool { return !strings.Contains(got, part) }) {
		t.Errorf("got %s, want %q", got, want)
	}
}

const whoAmI, ingest = "/malachi.v1.AccessService/WhoAmI", "/v1/topics/t/records"

func TestClientsSignInWithCertificates(t *testing.T) {
	inv.Covers(t, "INV-W6")
	t.Parallel()
	c, record := startSecure(t, true), request("t", 0, 0, kmsg.Record{Value: []byte("v")})
	check(t, c.connect(kgo.DialTLSConfig(c.configure(c.app))).ProduceSync(t.Context(), numbered("t", 0)).FirstErr())
	t.Run("kcat", func(t *testing.T) {
		c.produceWithKcat(t, "security.protocol=SSL", "ssl.ca.location="+c.ca.public,
			"ssl.certificate.location="+c.app.public, "ssl.key.location="+c.app.private)
	})
	hc := c.httpClient(t, c.app)
	wantParts(t, c.post(hc, whoAmI), "200 ", `"CERTIFICATE"`, `["app"]`)
	wantParts(t, c.post(hc, ingest), "200 ")
	wantParts(t, c.post(hc, "/malachi.v1.AccessService/CreateToken"), "403 ")

	// Any other credential takes precedence, whether it is valid or not.
	other := c.addUser(&v1.User{Name: "other"})
	wantParts(t, c.post(hc, ingest, "Authorization", "Bearer "+other), "403 ")
	wantParts(t, c.post(hc, ingest, "Authorization", "Bearer wrong"), "401 ")
	w := c.dialWith(c.app)
	check(t, w.authenticate(listMechanisms("any", other)[2]))
	wantError(t, w.produce(record), kerr.TopicAuthorizationFailed)
	wantError(t, c.dialWith(c.app).authenticate(listMechanisms("app", "wrong")[0]), kerr.SaslAuthenticationFailed)

	// The origin is allowed, but its pages must not act with the certificate of their visitor.
	wantParts(t, c.post(hc, ingest, "Origin", "http://localhost:3000"), "401 ")
	wantParts(t, c.post(hc, ingest, "Sec-Fetch-Site", "same-origin"), "401 ")

	w = c.dialWith(c.app)
	check(t, w.produce(record))
	c.addUser(&v1.User{Name: "app", Grants: &v1.Grants{Write: []string{"t"}}, Certificates: &v1.Certificates{}})
	wantError(t, w.produce(record), io.EOF)
	wantParts(t, c.post(hc, ingest), "401 ", "belongs to no user")
}

func TestFurtherListenersEnforceAccessControl(t *testing.T) {
	t.Parallel()
	ports, record := testport.Reserve(t, 2), request("t", 0, 0, kmsg.Record{Value: []byte("v")})
	c := startSecure(t, true, "secure://"+ports[0], "plain://"+ports[1]+"?tls=off")
	c.seeds = ports[:1]
	check(t, c.connect(kgo.DialTLSConfig(c.configure(c.app))).ProduceSync(t.Context(), numbered("t", 0)).FirstErr())
	wantError(t, c.dialWith(nil).produce(record), io.EOF)

	c.seeds = ports[1:]
	wantError(t, c.dial(0).produce(record), io.EOF)
	w := c.dial(0)
	check(t, w.authenticate(listMechanisms("any", c.addUser(&v1.User{Name: "other"}))[2]))
	wantError(t, w.produce(record), kerr.TopicAuthorizationFailed)
	check(t, c.connect(withKey(c.key)).ProduceSync(t.Context(), numbered("t", 1)).FirstErr())
	c.wantCount("t", 2)
}

func TestFurtherListenersShareTheConnectionLimit(t *testing.T) {
	t.Parallel()
	base, ports := testcluster.New(t, 1), testport.Reserve(t, 1)
	base.Brokers[0].KafkaListeners = []string{"outside://" + ports[0]}
	c := start(t, base)
	c.seeds = ports
	const opened = 20
	for range opened {
		c.dial(0).call(&kmsg.ApiVersionsRequest{})
	}
	if n := c.readMetric(`client_connections\b`); n < opened {
		t.Errorf("%v connections count against the limit, want at least %d", n, opened)
	}
}

func TestInvalidCertificateIdentifiesNobody(t *testing.T) {
	t.Parallel()
	c, record := startSecure(t, true), request("t", 0, 0, kmsg.Record{Value: []byte("v")})
	testcluster.Call(t, c.native.Access().PutUser, &v1.PutUserRequest{
		User: &v1.User{Name: "anonymous", Grants: &v1.Grants{Write: []string{"t"}}},
	})
	for cause, id := range map[string]*identity{
		"unknown authority":   issue(t, issue(t, nil, "ca", time.Hour), "app", time.Hour, x509.ExtKeyUsageClientAuth),
		"expired":             issue(t, c.ca, "app", -time.Minute, x509.ExtKeyUsageClientAuth),
		"key usage":           issue(t, c.ca, "app", time.Hour, x509.ExtKeyUsageServerAuth),
		"identifies a broker": issue(t, c.ca, "app", time.Hour),
		"CN=unknown":          issue(t, c.ca, "unknown", time.Hour, x509.ExtKeyUsageClientAuth),
	} {
		hc := c.httpClient(t, id)
		wantParts(t, c.post(hc, ingest), "401 ", cause)
		wantError(t, c.dialWith(id).produce(record), io.EOF)

		// A client with a key is not affected by the certificate that it happens to have.
		wantParts(t, c.post(hc, whoAmI, "Authorization", "Bearer "+c.key), "200 ", `"KEY"`)
		check(t, c.dialWith(id).authenticate(listMechanisms("any", c.key)[2]))
	}
	c.wantCount("t", 0)
}

func TestClientReconnectsBeforeItsCertificateExpires(t *testing.T) {
	t.Parallel()
	c := startSecure(t, true)
	id := issue(t, c.ca, "app", 55*time.Second, x509.ExtKeyUsageClientAuth)
	hc, handshakes := c.httpClient(t, id), make(chan struct{}, 1000)
	hc.Transport.(*http.Transport).TLSClientConfig.VerifyConnection = func(tls.ConnectionState) error {
		handshakes <- struct{}{}
		return nil
	}
	for range 10 {
		c.post(hc, whoAmI)
	}
	if len(handshakes) < 2 {
		t.Error("the client cannot present a renewed certificate, because its connection stays open")
	}
}

func TestCertificatesAreIgnoredWithoutTheSetting(t *testing.T) {
	t.Parallel()
	c := startSecure(t, false)
	wantParts(t, c.post(c.httpClient(t, c.app), ingest), "401 ", "needs a credential")
	wantError(t, c.dialWith(c.app).produce(request("t", 0, 0, kmsg.Record{})), io.EOF)
	status := testcluster.Call(t, c.native.Access().GetAccessStatus, &v1.GetAccessStatusRequest{})
	wantParts(t, fmt.Sprint(status.GetWarnings()), "set tls_client_ca")
}

func TestJavaManagesPasswordsAndSignsIn(t *testing.T) {
	java := findJava(t, "kafka-java")
	c := startSecure(t, true)
	c.createPartitioned("t.listed", 1)
	configure := func(lines ...string) string {
		return " --command-config " + writeSecret(t, strings.Join(
			append(lines, "ssl.truststore.type=PEM", "ssl.truststore.location="+c.ca.public), "\n"))
	}
	withSASL := func(mechanism, module, name, password string) string {
		return configure("security.protocol=SASL_SSL", "sasl.mechanism="+mechanism, fmt.Sprintf(
			"sasl.jaas.config=org.apache.kafka.common.security.%s required username=%q password=%q;",
			module, name, password))
	}
	key, _ := newKey("admin")
	const users, topics = "ConfigCommand --entity-type users ", "TopicCommand --list"
	admin := withSASL("PLAIN", "plain.PlainLoginModule", "any", key)
	withCertificate := configure("security.protocol=SSL", "ssl.keystore.type=PEM",
		"ssl.keystore.location="+c.app.private)
	steps := [][2]string{
		{users + "--alter --entity-name app --add-config SCRAM-SHA-256=[password=one]" + admin, "Completed"},
		{
			users + "--alter --entity-name app --add-config SCRAM-SHA-512=[iterations=8192,password=two]" + admin,
			"Completed",
		},
		{users + "--describe" + admin, "SCRAM-SHA-512=iterations=8192"},
		{topics + withSASL("SCRAM-SHA-256", "scram.ScramLoginModule", "app", "one"), "t.listed"},
		{topics + withSASL("SCRAM-SHA-512", "scram.ScramLoginModule", "app", "two"), "t.listed"},
		{topics + withSASL("PLAIN", "plain.PlainLoginModule", "app", "two"), "t.listed"},
		{topics + withCertificate, "t.listed"},
		{users + "--alter --entity-name app --delete-config SCRAM-SHA-512" + admin, "Completed"},
		{users + "--describe --entity-name app" + admin, "are SCRAM-SHA-256=iterations=4096\n"},
	}
	args := []string{"testdata/Tools.java"}
	for _, step := range steps {
		words := append(strings.Fields(step[0]), "--bootstrap-server", c.seeds[0])
		args = append(args, "org.apache.kafka.tools."+strings.Join(words, "\t"))
	}
	rest := launch(t, java, args...).finish(t)
	for _, step := range steps {
		out, after, finished := strings.Cut(rest, "\f")
		rest = after
		if !finished || !strings.Contains(out, step[1]) || strings.Contains(out, "Error") {
			t.Errorf("%s printed %s", step[0], out)
		}
	}
}
