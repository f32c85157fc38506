package main

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	v4 "github.com/aws/aws-sdk-go-v2/aws/signer/v4"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// gateway checks the credentials for the catalog server, which checks none itself.
type gateway struct {
	catalog *httputil.ReverseProxy
	// The next outages requests fail, and the next lostCommits commits lose their responses.
	outages, lostCommits atomic.Int32
}

func (g *gateway) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	switch {
	case g.outages.Add(-1) >= 0:
		http.Error(w, "restarting", http.StatusBadGateway)
	case r.URL.Path == "/token" && r.PostFormValue("client_secret") == "right":
		w.Header().Set("Content-Type", "application/json")
		_, _ = io.WriteString(w, `{"access_token":"issued","token_type":"bearer","expires_in":3600}`)
	case r.Header.Get("Authorization") != "Bearer issued" && !isSigned(r):
		http.Error(w, `{"error":{"message":"who?","code":401}}`, http.StatusUnauthorized)
	case r.URL.Path == "/v1/config":
		_, _ = io.WriteString(w, `{"defaults":{},"overrides":{"snapshot-loading-mode":"refs"}}`)
	case r.URL.Query().Get("snapshots") == "refs":
		http.Error(w, "a sweep needs all snapshots", http.StatusBadRequest)
	case r.Method == http.MethodPost && strings.Contains(r.URL.Path, "/tables/") && g.lostCommits.Add(-1) >= 0:
		g.catalog.ServeHTTP(httptest.NewRecorder(), r)
		http.Error(w, "timeout", http.StatusGatewayTimeout)
	default:
		g.catalog.ServeHTTP(w, r)
	}
}

// isSigned signs the request again, as AWS does.
func isSigned(r *http.Request) bool {
	got := r.Header.Get("Authorization")
	_, names, _ := strings.Cut(got, "SignedHeaders=")
	names, _, _ = strings.Cut(names, ",")
	body, _ := io.ReadAll(r.Body)
	r.Body = io.NopCloser(bytes.NewReader(body))
	again, _ := http.NewRequestWithContext(r.Context(), r.Method, "http://"+r.Host+r.RequestURI, bytes.NewReader(body))
	for name := range strings.SplitSeq(names, ";") {
		if value := r.Header.Get(name); value != "" {
			again.Header.Set(name, value)
		}
	}
	at, _ := time.Parse("20060102T150405Z", r.Header.Get("X-Amz-Date"))
	sum := sha256.Sum256(body)
	err := v4.NewSigner().SignHTTP(r.Context(), aws.Credentials{AccessKeyID: "id", SecretAccessKey: "right"}, again,
		hex.EncodeToString(sum[:]), "glue", "eu-west-1", at)
	return err == nil && again.Header.Get("Authorization") == got
}

func startCatalog(t *testing.T) (address string) {
	jars := findTool(t, "iceberg-catalog")
	address = testport.Reserve(t, 1)[0]
	_, port, _ := net.SplitHostPort(address)
	server := exec.CommandContext(t.Context(), "java", "-XX:TieredStopAtLevel=1", "-cp", jars+"/*",
		"testdata/Catalog.java", port, t.TempDir())
	server.Stderr = t.Output()
	check(t, server.Start())
	t.Cleanup(func() { _ = server.Wait() }) // the end of the test has killed it
	testwait.NoError(t, "the catalog starts", func() error { return getJSON(t, address, "/v1/config", new(any)) })
	return address
}

func getJSON(t *testing.T, address, path string, into any) error {
	body, err := get(t, "http://"+address+path)
	if err != nil {
		return err
	}
	return json.Unmarshal(body, into)
}

func TestRESTCatalog(t *testing.T) {
	inv.Covers(t, "INV-I1")
	address := startCatalog(t)
	g := &gateway{catalog: httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: address})}
	front := httptest.NewServer(g)
	defer front.Close()
	f := newFixture(t)
	f.malachi("", "topic", "create", "orders")
	sync := []string{"sync", "orders", "--catalog", front.URL, "--to", f.lake, "--oauth-url", front.URL + "/token"}

	f.produce("orders", 10)
	f.env = []string{credentialVariable + "=writer:wrong"}
	f.want(exit.Denied, credentialVariable, sync...)
	f.env = []string{credentialVariable + "=writer:right\n"}
	g.outages.Store(3)
	g.lostCommits.Store(1)
	f.want(exit.OK, "added 10 rows", sync...)

	f.produce("orders", 10)
	f.env = []string{"AWS_ACCESS_KEY_ID=id", "AWS_SECRET_ACCESS_KEY=wrong", "AWS_REGION=eu-west-1"}
	f.want(exit.Denied, "AWS credentials", append(sync, "--sigv4", "glue")...)
	f.env = append(f.env, "AWS_SECRET_ACCESS_KEY=right")
	f.want(exit.OK, "added 10 rows", append(sync, "--sigv4", "glue")...)

	f.env = []string{tokenVariable + "=issued"}
	f.malachi("", "topic", "erase", "orders", "--key", "3", "--yes")
	f.want(exit.OK, "removed 2 rows", sync...)
	var loaded struct {
		Location string `json:"metadata-location"`
	}
	check(t, getJSON(t, address, "/v1/namespaces/malachi/tables/orders", &loaded))
	f.wantEachRecordOnce(loaded.Location, 18)

	f.want(exit.Conflict, "not below", "sync", "orders", "--catalog", front.URL, "--to", t.TempDir())
	f.want(exit.Conflict, "already has other files", "sync", "orders", "--to", filepath.Join(f.lake, "malachi"))
}
