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
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/apache/iceberg-go"
	"github.com/aws/aws-sdk-go-v2/aws"
	v4 "github.com/aws/aws-sdk-go-v2/aws/signer/v4"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// gateway checks the credentials for the catalog server, which checks none itself.
type gateway struct {
	catalog http.Handler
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
	case r.Header.Get("X-Iceberg-Access-Delegation") != "":
		http.Error(w, "no credentials to vend", http.StatusBadRequest)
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
		for _, value := range r.Header.Values(name) {
			again.Header.Add(name, value)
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

func TestCatalogsRefusalsHaveTheirExitCodes(t *testing.T) {
	front := httptest.NewServer(&gateway{catalog: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPost {
			http.Error(w, "the location is taken", http.StatusConflict)
		} else {
			http.NotFound(w, r)
		}
	})})
	defer front.Close()
	f := newFixture(t)
	f.malachi("", "topic", "create", "orders")
	f.env = []string{"AWS_ACCESS_KEY_ID=id", "AWS_SECRET_ACCESS_KEY=right", "AWS_REGION=eu-west-1"}
	where := []string{"--catalog", front.URL, "--to", f.lake, "--sigv4", "glue"}
	f.want(exit.Conflict, "the location is taken", append([]string{"sync", "order*"}, where...)...)
	f.want(exit.NotFound, "the table does not exist", append([]string{"erase", "orders"}, where...)...)
	f.want(exit.NotFound, "the table does not exist", "erase", "orders", "--to", f.lake)
}

func TestBucketIsReachedAsTheCatalogSays(t *testing.T) {
	var last atomic.Pointer[http.Request]
	store := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		last.Store(r)
		w.WriteHeader(http.StatusNotFound)
	}))
	defer store.Close()
	t.Setenv("AWS_ACCESS_KEY_ID", "id")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "secret")
	t.Setenv("AWS_REGION", "us-east-1")
	// The variables would override the catalog, so a file keeps the default endpoint on this machine.
	profiles := filepath.Join(t.TempDir(), "config")
	check(t, os.WriteFile(profiles, []byte("[default]\nendpoint_url = "+store.URL+"/default\n"), 0o600))
	t.Setenv("AWS_CONFIG_FILE", profiles)
	t.Setenv("AWS_ENDPOINT_URL", "")
	t.Setenv("AWS_ENDPOINT_URL_S3", "")
	var d destination
	defer d.close()
	endpoint := strings.Replace(store.URL, "127.0.0.1", "localhost", 1) + "/" // an address implies the path style
	for _, key := range []string{"s3.region", "client.region"} {
		config := iceberg.Properties{"s3.endpoint": endpoint, "s3.path-style-access": "true", key: "eu-north-1"}
		place, err := d.openLocation(t.Context(), "s3://lake/orders", config)
		check(t, err)
		if _, _, err := place.Bucket.Get(t.Context(), "file", objectstore.Whole); last.Load() == nil {
			t.Fatalf("got %v, want a request to the endpoint", err)
		}
		r := last.Swap(nil)
		signature := r.Header.Get("Authorization")
		if r.URL.Path != "/lake/orders/file" || !strings.Contains(signature, "/eu-north-1/") {
			t.Errorf("got %s with %s, want /lake/orders/file in eu-north-1", r.URL, signature)
		}
	}
	_, err := d.openLocation(t.Context(), "s3://lake/orders", iceberg.Properties{"s3.endpoint": "localhost"})
	if err == nil || !strings.Contains(err.Error(), "--to") {
		t.Errorf("an endpoint without a scheme: got %v, want the advice to pass --to", err)
	}
}
