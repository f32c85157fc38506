// Package access tests authentication, authorization, limits and the audit log on real brokers.
package access

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// cluster is bootstrapped with adminKey.
type cluster struct {
	*testcluster.Cluster
	t         testing.TB
	adminKey  string
	adminHash access.KeyHash
	http      *http.Transport // HTTP/2, which all protocols can use
}

func newKey(t testing.TB) (string, access.KeyHash) {
	var random [32]byte
	_, _ = rand.Read(random[:])
	key := access.NewKey(random)
	hash, err := access.HashKey(key)
	check(t, err)
	return key, hash
}

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// newCluster configures the brokers of base for zone a, without starting them.
func newCluster(t testing.TB, base *testcluster.Cluster) *cluster {
	key, hash := newKey(t)
	c := &cluster{base, t, key, hash, &http.Transport{Protocols: &http.Protocols{}}}
	c.http.Protocols.SetUnencryptedHTTP2(true)
	t.Cleanup(c.http.CloseIdleConnections)
	c.ClientConfig.Credential = client.StaticCredential(key)
	for _, b := range c.Brokers {
		c.configure(b, "a")
	}
	return c
}

func (c *cluster) configure(b *testcluster.Broker, zone string) {
	b.Vnodes, b.AdminKeys, b.Attributes = 1, []access.KeyHash{c.adminHash}, map[string]string{"zone": zone}
}

// startCluster starts brokers in this process.
func startCluster(t testing.TB, brokers int) *cluster {
	c := newCluster(t, testcluster.New(t, brokers))
	c.Start()
	return c
}

// get returns status 0 if there is no response.
func (c *cluster) get(url, credential string) (status int, body string) {
	req, err := http.NewRequestWithContext(c.t.Context(), http.MethodGet, url, nil)
	check(c.t, err)
	req.Close = true
	res, err := bearer{http.DefaultTransport, credential}.RoundTrip(req)
	if err != nil {
		return 0, err.Error()
	}
	defer res.Body.Close()
	text, _ := io.ReadAll(res.Body)
	return res.StatusCode, string(text)
}

type bearer struct {
	next       http.RoundTripper
	credential string
}

func (b bearer) RoundTrip(r *http.Request) (*http.Response, error) {
	if b.credential != "" {
		r = r.Clone(r.Context())
		r.Header.Set("Authorization", "Bearer "+b.credential)
	}
	return b.next.RoundTrip(r)
}

// caller calls one broker, and never retries.
type caller struct {
	*connect.Client
	api.ProduceServiceClient
	api.FetchServiceClient
	api.GroupServiceClient
	api.AdminServiceClient
	api.AccessServiceClient
	api.TransactionServiceClient
}

func (c *cluster) as(credential string, broker int, options ...connecthttp.Option) caller {
	cc := connect.NewClient(connecthttp.NewTransport(&http.Client{Transport: bearer{c.http, credential}},
		c.Brokers[broker].URL(), options...))
	return caller{
		cc, api.NewProduceServiceClient(cc), api.NewFetchServiceClient(cc), api.NewGroupServiceClient(cc),
		api.NewAdminServiceClient(cc), api.NewAccessServiceClient(cc), api.NewTransactionServiceClient(cc),
	}
}

// sdk returns a client of all brokers.
func (c *cluster) sdk(credential string) *client.Client {
	return testcluster.OpenClient(
		c.t,
		client.Config{Servers: c.URLs(), Credential: client.StaticCredential(credential)},
	)
}

// asAdmin repeats an idempotent call until it succeeds: an election can fail any one attempt.
func asAdmin[Request, Response any](
	c *cluster, method func(caller, context.Context, Request) (Response, error), request Request,
) Response {
	c.t.Helper()
	return testwait.Value(c.t, fmt.Sprintf("%T succeeds", request), func() (Response, error) {
		return method(c.as(c.adminKey, 0), c.t.Context(), request)
	})
}

// addUser creates a user with a new key, and returns the key.
func (c *cluster) addUser(u *v1.User) string {
	c.t.Helper()
	key, hash := newKey(c.t)
	u.Keys = []*v1.ApiKey{{Hash: hash.String()}}
	asAdmin(c, caller.PutUser, &v1.PutUserRequest{User: u})
	return key
}

func (c *cluster) addTopics(names ...string) {
	c.t.Helper()
	for _, name := range names {
		asAdmin(c, caller.CreateTopic, &v1.CreateTopicRequest{Name: name, Nonce: strings.ToLower(rand.Text())})
	}
}

func (c *cluster) setMode(mode v1.AccessMode) {
	c.t.Helper()
	asAdmin(c, caller.SetAccess, &v1.SetAccessRequest{Mode: mode})
}

func record(topic, value string) *v1.ProduceRequest {
	text := func(s string) *v1.Payload { return &v1.Payload{Form: &v1.Payload_Text{Text: s}} }
	traced := &v1.Header{Key: "traceparent", Value: text("00-0123456789abcdef0123456789abcdef-0123456789abcdef-01")}
	return &v1.ProduceRequest{Topic: topic, Records: []*v1.Record{{Value: text(value), Headers: []*v1.Header{traced}}}}
}

func wantCode(t testing.TB, err error, want connect.Code) {
	t.Helper()
	if err == nil || connect.CodeOf(err) != want {
		t.Fatalf("got %v, want %v", err, want)
	}
}

func failure[T any](_ T, err error) error { return err }
