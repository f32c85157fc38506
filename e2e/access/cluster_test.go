// Package access tests authentication, authorization, limits and the audit log on real brokers.
package access

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"io"
	"log/slog"
	"net/http"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/testport"
	"github.com/malachilog/malachi/services/access"
	"github.com/malachilog/malachi/services/broker"
)

// cluster runs brokers in this process. It was bootstrapped with adminKey.
type cluster struct {
	t         testing.TB
	dir       string
	adminKey  string
	adminHash access.KeyHash
	configs   []broker.Config
	stops     []func()
	http      *http.Transport // HTTP/2, which all protocols can use
	level     slog.LevelVar

	mu  sync.Mutex
	log bytes.Buffer
}

func (c *cluster) Write(b []byte) (int, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.log.Write(b)
}

func (c *cluster) logs() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.log.String()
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

// startCluster starts brokers in zone a. More can join with addBroker.
func startCluster(t testing.TB, brokers int) *cluster {
	key, hash := newKey(t)
	c := &cluster{t: t, adminKey: key, adminHash: hash, http: &http.Transport{Protocols: &http.Protocols{}}}
	c.http.Protocols.SetUnencryptedHTTP2(true)
	c.dir = t.TempDir()
	var founders []string
	for i := range brokers {
		c.addBroker("a")
		founders = append(founders, c.configs[i].RPC)
	}
	for i := range brokers {
		if cfg := &c.configs[i]; brokers == 1 {
			cfg.Bootstrap, cfg.ElectionTimeout = true, 200*time.Millisecond
		} else {
			cfg.BootstrapExpect, cfg.Founders, cfg.Join = brokers, founders, founders
		}
	}
	t.Cleanup(func() {
		c.http.CloseIdleConnections()
		var stopping sync.WaitGroup
		for _, stop := range c.stops {
			stopping.Go(stop)
		}
		stopping.Wait()
	})
	for i := range brokers {
		c.start(i)
	}
	for i := range brokers {
		c.awaitReady(i)
	}
	return c
}

// addBroker configures a broker, and returns its index.
func (c *cluster) addBroker(zone string, join ...string) int {
	p, i := testport.Reserve(c.t, 5), len(c.configs)
	c.configs, c.stops = append(c.configs, broker.Config{
		Data: filepath.Join(c.dir, strconv.Itoa(i)), API: p[0], Ops: p[1], RPC: p[2], Raft: p[3], Gossip: p[4],
		Vnodes: 1, DiskReserve: 64 << 20, JournalFileBytes: 16 << 20, JournalMaxBytes: 128 << 20, Join: join,
		DrainGrace: time.Second, AdminKeys: []access.KeyHash{c.adminHash}, Attributes: map[string]string{"zone": zone},
	}), append(c.stops, func() {})
	return i
}

// start runs a broker without waiting for it.
func (c *cluster) start(i int) {
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	c.stops[i] = func() { cancel(); <-done }
	go func() {
		defer close(done)
		b, err := broker.Open(
			ctx,
			c.configs[i],
			slog.New(slog.NewTextHandler(c, &slog.HandlerOptions{Level: &c.level})),
		)
		if err == nil {
			err = b.Run(ctx)
		}
		if ctx.Err() == nil {
			c.t.Errorf("broker %d: %v", i, err)
		}
	}()
}

func (c *cluster) awaitReady(i int) {
	c.eventually(func() error {
		if status, body := c.get("http://"+c.configs[i].Ops+"/readyz", ""); status != http.StatusOK {
			return errors.New(body)
		}
		return nil
	})
}

func (c *cluster) eventually(try func() error) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), 2*time.Minute)
	defer cancel()
	for err := try(); err != nil; err = try() {
		if pause.For(ctx, 20*time.Millisecond) != nil {
			c.t.Fatal(err)
		}
	}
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
}

func (c *cluster) as(credential string, broker int, options ...connecthttp.Option) caller {
	cc := connect.NewClient(connecthttp.NewTransport(&http.Client{Transport: bearer{c.http, credential}},
		"http://"+c.configs[broker].API, options...))
	return caller{
		cc, api.NewProduceServiceClient(cc), api.NewFetchServiceClient(cc), api.NewGroupServiceClient(cc),
		api.NewAdminServiceClient(cc), api.NewAccessServiceClient(cc),
	}
}

// sdk returns a client of all brokers.
func (c *cluster) sdk(credential string) *client.Client {
	cfg := client.Config{Credential: client.StaticCredential(credential)}
	for _, b := range c.configs {
		cfg.Servers = append(cfg.Servers, b.API)
	}
	sdk, err := client.New(cfg)
	check(c.t, err)
	c.t.Cleanup(func() { _ = sdk.Close(context.Background()) })
	return sdk
}

// asAdmin repeats an idempotent call until it succeeds: an election can fail any one attempt.
func asAdmin[Request, Response any](
	c *cluster, method func(caller, context.Context, Request) (Response, error), request Request,
) (response Response) {
	c.t.Helper()
	c.eventually(func() (err error) {
		response, err = method(c.as(c.adminKey, 0), c.t.Context(), request)
		return err
	})
	return response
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
