package client

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/codec"
)

const testKey = "mlk_0123456789abcdefghijklmnopqrstuvwxyz"

// front is a proxy before a fake. It identifies a cluster, records credentials and injects errors.
type front struct {
	*httptest.Server
	mu      sync.Mutex
	secrets []string
}

// newFront starts a front. refuse, if not nil, gets the RPC's name and the credential.
func newFront(t *testing.T, f *fake, cluster string, refuse func(rpc, secret string) error) *front {
	t.Helper()
	target, err := url.Parse(f.serve(t))
	if err != nil {
		t.Fatal(err)
	}
	proxy := httputil.NewSingleHostReverseProxy(target)
	proxy.Transport = &http.Transport{DisableKeepAlives: true}
	proxy.ErrorHandler = func(http.ResponseWriter, *http.Request, error) { panic(http.ErrAbortHandler) }
	out := &front{}
	out.Server = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if cluster != "" {
			w.Header().Set(codec.ClusterHeader, cluster)
		}
		secret := strings.TrimPrefix(r.Header.Get("Authorization"), "Bearer ")
		var err error
		out.mu.Lock()
		if secret != "" {
			out.secrets = append(out.secrets, secret)
		}
		if refuse != nil {
			err = refuse(filepath.Base(r.URL.Path), secret)
		}
		out.mu.Unlock()
		if err != nil {
			_ = connecthttp.NewErrorWriter().Write(w, r, err)
			return
		}
		proxy.ServeHTTP(w, r)
	}))
	t.Cleanup(out.Close)
	return out
}

func (f *front) received() []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Clone(f.secrets)
}

func newKeyedClient(t *testing.T, cfg Config) *Client {
	t.Helper()
	if cfg.Credential == nil {
		cfg.Credential = StaticCredential(testKey + "\n")
	}
	cfg.MinBackoff, cfg.Lanes = time.Millisecond, 1
	c, err := New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close(t.Context()) })
	return c
}

func refuseRPC(name string, code connect.Code, reason malachiv1.Reason) func(string, string) error {
	return func(rpc, _ string) error {
		if rpc == name {
			return detailed(code, reason)
		}
		return nil
	}
}

func TestExpiredTokensAreRenewedWithoutLossOrReordering(t *testing.T) {
	var issued atomic.Int64
	calls := map[string]int{}
	f := newFake(0)
	f.pageMax = 1
	server := newFront(t, f, "one", func(rpc, _ string) error {
		if calls[rpc]++; calls[rpc]%3 != 0 {
			return detailed(connect.CodeUnauthenticated, malachiv1.Reason_TOKEN_EXPIRED)
		}
		if rpc == "ListUsers" {
			return detailed(connect.CodeNotFound, malachiv1.Reason_USER_NOT_FOUND)
		}
		return nil
	})
	c := newKeyedClient(t, Config{
		Servers: []string{server.URL}, MaxBatchRecords: 1,
		Credential: func(context.Context) (string, error) { return strconv.FormatInt(issued.Add(1), 10), nil },
	})
	var want, got []string
	var records []Record
	for i := range 20 {
		want = append(want, strconv.Itoa(i))
		records = append(records, Record{Key: []byte("k"), Value: []byte(want[i])})
	}
	if err := c.Produce(t.Context(), "t", records...); err != nil {
		t.Fatal(err)
	}
	_, err := c.Access().ListUsers(t.Context(), &malachiv1.ListUsersRequest{})
	if !errors.Is(AsError("list users", err), ErrUserNotFound) {
		t.Errorf("ListUsers was not repeated: %v", err)
	}
	consumer, err := c.Consume("t", ConsumeConfig{ExitAtEnd: true})
	if err != nil {
		t.Fatal(err)
	}
	for r, err := range consumer.Records(t.Context()) {
		if err != nil {
			t.Fatal(err)
		}
		got = append(got, string(r.Value))
	}
	if !slices.Equal(got, want) {
		t.Errorf("read %v, want %v", got, want)
	}
	if sent := server.received(); len(slices.Compact(slices.Clone(sent))) != len(sent) {
		t.Errorf("an attempt reused a token: %v", sent)
	}
}

func TestCallIsRepeatedWithARotatedKey(t *testing.T) {
	for _, rotated := range []string{"new", "old"} {
		var key atomic.Value
		key.Store("old")
		server := newFront(t, newFake(0), "one", func(_, secret string) error {
			if secret != "old" {
				return nil
			}
			key.Store(rotated) // while the call is under way
			return detailed(connect.CodeUnauthenticated, malachiv1.Reason_UNAUTHENTICATED)
		})
		err := newKeyedClient(t, Config{
			Servers:    []string{server.URL},
			Credential: func(context.Context) (string, error) { return key.Load().(string), nil },
		}).Produce(t.Context(), "t", Record{})
		if sent := server.received(); (rotated == "new" && err != nil) ||
			(rotated == "old" && (!errors.Is(err, ErrUnauthenticated) || len(sent) != 1)) {
			t.Errorf("with the %s key: sent %v, got %v", rotated, sent, err)
		}
	}
}

func TestRenewalsAreBounded(t *testing.T) {
	server := newFront(t, newFake(0), "one",
		refuseRPC("Produce", connect.CodeUnauthenticated, malachiv1.Reason_TOKEN_EXPIRED))
	err := newKeyedClient(t, Config{Servers: []string{server.URL}}).Produce(t.Context(), "t", Record{})
	if !errors.Is(err, ErrTokenExpired) || !errors.Is(err, ErrUnauthenticated) || errors.Is(err, ErrOutcomeUnknown) {
		t.Errorf("got %v", err)
	}
	if got := len(server.received()); got != 2+maxRenewals { // with GetRoutes
		t.Errorf("%d calls", got)
	}
}

func TestDenialAfterLostResponseStaysUnknown(t *testing.T) {
	f := newFake(0)
	f.faults = func(int) fault { return loseReply }
	attempts := 0
	server := newFront(t, f, "one", func(rpc, _ string) error {
		if rpc == "Produce" {
			if attempts++; attempts > 1 {
				return detailed(connect.CodePermissionDenied, malachiv1.Reason_PERMISSION_DENIED)
			}
		}
		return nil
	})
	c := newKeyedClient(t, Config{Servers: []string{server.URL}})
	for _, unknown := range []bool{true, false} {
		err := c.Produce(t.Context(), "t", Record{})
		if !errors.Is(err, ErrPermissionDenied) || errors.Is(err, ErrOutcomeUnknown) != unknown {
			t.Errorf("got %v, want an unknown outcome: %v", err, unknown)
		}
	}
}

func TestRateLimitCausesNoFailover(t *testing.T) {
	f := newFake(0)
	refusals := 3
	limited := newFront(t, f, "one", func(string, string) error {
		if refusals--; refusals >= 0 {
			return detailed(connect.CodeResourceExhausted, malachiv1.Reason_OVERLOADED)
		}
		return nil
	})
	c := newKeyedClient(t, Config{Servers: []string{newFront(t, f, "one", nil).URL, limited.URL}})
	start := c.brokers.all[1]
	err := c.retryFrom(t.Context(), start, "get routes", time.Minute, func(ctx context.Context, s *server) error {
		_, err := s.produce.GetRoutes(ctx, &malachiv1.GetRoutesRequest{Topic: "t"})
		return err
	})
	if got := len(limited.received()); err != nil || got != 4 {
		t.Errorf("the limited broker got %d of 4 reads: %v", got, err)
	}
	topic, err := c.topicFor(t.Context(), "t")
	if err != nil {
		t.Fatal(err)
	}
	limited.mu.Lock()
	refusals, limited.secrets = 3, nil
	limited.mu.Unlock()
	topic.keyed[0].preferred = start
	err = c.Produce(t.Context(), "t", Record{Key: []byte("k")})
	if got := len(limited.received()); err != nil || got != 4 {
		t.Errorf("the limited broker got %d of 4 writes: %v", got, err)
	}
}

func TestCredentialGoesOnlyToConfirmedAddresses(t *testing.T) {
	for cluster, want := range map[string]int{"one": 1, "two": 0, "": 0} {
		f := newFake(0)
		other := newFront(t, f, cluster, nil)
		c := newKeyedClient(t, Config{Servers: []string{newFront(t, f, "one", nil).URL}})
		if _, err := c.fetchRoutes(t.Context(), "t"); err != nil {
			t.Fatal(err)
		}
		named := newKeyedClient(t, Config{Servers: []string{other.URL}, Cluster: "one"})
		for i, s := range []*server{c.brokers.findHealthy(other.URL), named.brokers.all[0]} {
			_, err := s.produce.GetRoutes(t.Context(), &malachiv1.GetRoutesRequest{Topic: "t"})
			if e := AsError(
				"call",
				err,
			); (e == nil) != (want == 1) ||
				(e != nil && (e.OutcomeUnknown || !e.Temporary())) {
				t.Errorf("cluster %q: %v", cluster, e)
			}
			if got := other.received(); !slices.Equal(got, slices.Repeat([]string{testKey}, want*(i+1))) {
				t.Errorf("cluster %q received %v", cluster, got)
			}
		}
	}
}

func TestFailedClusterCheckHasAKnownOutcome(t *testing.T) {
	broken := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
		panic(http.ErrAbortHandler)
	}))
	defer broken.Close()
	c := newKeyedClient(t, Config{Servers: []string{broken.URL}, Cluster: "one"})
	_, err := c.Admin().CreateTopic(t.Context(), &malachiv1.CreateTopicRequest{})
	if e := AsError("create topic", err); e == nil || e.OutcomeUnknown || !e.Temporary() {
		t.Errorf("got %v", e)
	}
}

// No request is made: the addresses are only validated.
func TestCredentialNeedsTLSBeyondLoopback(t *testing.T) {
	for server, safe := range map[string]bool{
		"127.0.0.1:1": true, "http://localhost:1": true, "[::1]:1": true, "https://broker.invalid": true,
		"broker.invalid:1": false, "HTTP://broker.invalid": false, "http://localhost.invalid": false,
	} {
		for _, allow := range []bool{false, true} {
			cfg := Config{Servers: []string{server}, Credential: StaticCredential(testKey), AllowPlaintext: allow}
			if err := cfg.Validate(); errors.Is(err, ErrPlaintext) == (safe || allow) {
				t.Errorf("%s, AllowPlaintext %v: %v", server, allow, err)
			}
		}
	}
	for _, allow := range []bool{false, true} {
		c := newKeyedClient(t, Config{Servers: []string{"127.0.0.1:1"}, Cluster: "one", AllowPlaintext: allow})
		if used := c.brokers.findHealthy("http://broker.invalid:1") != nil; used != allow {
			t.Errorf("AllowPlaintext %v: a discovered http address is used: %v", allow, used)
		}
	}
}

func TestCredentialDoesNotFollowRedirects(t *testing.T) {
	target := newFront(t, newFake(0), "one", nil)
	redirect := httptest.NewServer(http.RedirectHandler(
		target.URL+malachiv1connect.ProduceServiceGetRoutesProcedure, http.StatusTemporaryRedirect))
	defer redirect.Close()
	err := newKeyedClient(t, Config{Servers: []string{redirect.URL}}).Produce(t.Context(), "t", Record{})
	if !errors.Is(err, errRedirected) || len(target.received()) > 0 {
		t.Errorf("%v; the target received %v", err, target.received())
	}
}

func TestCredentialErrorsDoNotCountAgainstTheBroker(t *testing.T) {
	denied := errors.New("no login")
	results := make(chan error, 3)
	results <- fmt.Errorf("issuer: %w: %w", &url.Error{Err: io.EOF}, ErrUnavailable)
	results <- context.DeadlineExceeded
	results <- denied
	c := newKeyedClient(t, Config{
		Servers:        []string{newFront(t, newFake(0), "one", nil).URL},
		Credential:     func(context.Context) (string, error) { return "", <-results },
		OnServerChange: func(change ServerChange) { t.Errorf("reported %v", change) },
	})
	err := c.Produce(t.Context(), "t", Record{})
	if !errors.Is(err, denied) || !errors.Is(err, ErrUnauthenticated) || errors.Is(err, ErrOutcomeUnknown) {
		t.Errorf("got %v", err)
	}
}

func TestSlowCredentialFunctionEndsBeforeTheAttempt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newKeyedClient(
			t,
			Config{Servers: []string{"127.0.0.1:1"}, Credential: func(ctx context.Context) (string, error) {
				<-ctx.Done()
				return "", ctx.Err()
			}},
		)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		_, err := c.Admin().CreateTopic(ctx, &malachiv1.CreateTopicRequest{})
		if e := AsError("create topic", err); ctx.Err() != nil || !e.Temporary() || e.OutcomeUnknown || e.local {
			t.Errorf("got %v", e)
		}
	})
}

func TestReadKeyFile(t *testing.T) {
	wide := strings.Join(strings.Split(testKey+"\r\n", ""), "\x00")
	for text, want := range map[string]string{
		testKey: "", testKey + "\n": "", " " + testKey + "\r\n\r\n": "", "\ufeff" + testKey: "",
		"\xff\xfe" + wide + "\x00": "", "\xfe\xff\x00" + wide: "", wide: "",
		"\n": "is empty", "sha256:00\n": "hash of a key", testKey + "\n" + testKey: "no other text",
		strings.Repeat(testKey, 2000): "no other text",
	} {
		path := filepath.Join(t.TempDir(), "key")
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		key, err := ReadKeyFile(path)
		if message := fmt.Sprint(err); (key == testKey) != (want == "") || !strings.Contains(message, want) ||
			strings.Contains(message, testKey) {
			t.Errorf("%.60q: got %q, %v", text, key, err)
		}
	}
	if _, err := ReadKeyFile(testKey); !errors.Is(err, ErrInvalid) || strings.Contains(err.Error(), testKey) {
		t.Errorf("a key as the path: %v", err)
	}
}
