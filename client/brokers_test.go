package client

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/e2e/inv"
	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// away refuses calls to one host, from when it is set.
type away struct{ host atomic.Value }

func (a *away) RoundTrip(r *http.Request) (*http.Response, error) {
	if r.URL.Host == a.host.Load() {
		return nil, errors.New("no answer")
	}
	return http.DefaultTransport.RoundTrip(r)
}

// advertising adds a broker to the responses of the calls that ask for it.
type advertising struct {
	away
	server string
}

func (a *advertising) RoundTrip(r *http.Request) (*http.Response, error) {
	res, err := a.away.RoundTrip(r)
	if err == nil && r.Header.Get("Malachi-Discover") != "" {
		res.Header.Set("Malachi-Servers", a.server)
	}
	return res, err
}

func TestAnyCallDiscoversBrokers(t *testing.T) {
	f := newFake(0)
	given, a := f.serve(t), &advertising{server: f.serve(t)}
	defer http.DefaultClient.CloseIdleConnections()
	c := open(t, given, func(cfg *Config) { cfg.HTTPClient = &http.Client{Transport: a} })
	// The fake has no groups, so Unimplemented shows that it was reached.
	for i, want := range []connect.Code{connect.CodeUnimplemented, connect.CodeUnavailable, connect.CodeUnimplemented} {
		if _, err := c.Groups().ListGroups(t.Context(), &malachiv1.ListGroupsRequest{}); connect.CodeOf(err) != want {
			t.Errorf("call %d: got %v, want %v", i, err, want)
		}
		a.host.Store(strings.TrimPrefix(given, "http://"))
	}
}

// The only configured broker dies. The client must continue, and log both failover and recovery.
func TestFailoverToDiscoveredBroker(t *testing.T) {
	inv.Covers(t, "INV-C14")
	f, a := newFake(0), &away{}
	given, other := f.serve(t), f.serve(t)
	f.servers = []string{given, other}
	defer http.DefaultClient.CloseIdleConnections()
	changes := make(chan ServerChange, 10)
	c := open(t, given, func(cfg *Config) {
		cfg.HTTPClient = &http.Client{Transport: a}
		cfg.OnServerChange = func(s ServerChange) { changes <- s }
	})
	write := func(value string) {
		t.Helper()
		if err := c.Produce(t.Context(), "t", Record{Key: []byte("k"), Value: []byte(value)}); err != nil {
			t.Fatal(err)
		}
	}
	write("1")
	a.host.Store(strings.TrimPrefix(given, "http://"))
	write("2")
	if s := <-changes; s.Server != given || s.Next != other || s.Err == nil {
		t.Errorf("reported: %+v", s)
	}
	if got := readAll(t, c); len(got["k"]) != 2 {
		t.Errorf("read: %v", got)
	}
	a.host.Store("")
	for back := false; !back; { // it is asked whether it is back when calls are made
		write("more")
		select {
		case s := <-changes:
			back = s.Err == nil
			if s.Server != given {
				t.Errorf("reported: %+v", s)
			}
		default:
		}
	}
}

// A consumer that starts at a cursor makes no call before reading, except to discover brokers.
func TestConsumerDiscoversBrokers(t *testing.T) {
	inv.Covers(t, "INV-C14")
	f, a := newFake(0), &away{}
	given, other := f.serve(t), f.serve(t)
	f.servers = []string{given, other}
	defer http.DefaultClient.CloseIdleConnections()
	c := open(t, given, func(cfg *Config) { cfg.HTTPClient = &http.Client{Transport: a} })
	k, err := c.Consume("t", ConsumeConfig{From: Cursor(place{Next: []uint64{0}}.token())})
	if err != nil {
		t.Fatal(err)
	}
	writer := open(t, other, nil)
	write := func() {
		if err := writer.Produce(t.Context(), "t", Record{}); err != nil {
			t.Fatal(err)
		}
	}
	write()
	n := 0
	for _, err := range k.Records(t.Context()) {
		if err != nil {
			t.Fatal(err)
		}
		if n++; n == 2 {
			break
		}
		a.host.Store(strings.TrimPrefix(given, "http://"))
		write()
	}
}

// A client configured with https:// must ignore advertised plaintext addresses.
func TestNoBrokerWithoutTLS(t *testing.T) {
	c, err := New(Config{Servers: []string{"HTTPS://a:1"}})
	if err != nil {
		t.Fatal(err)
	}
	c.brokers.addDiscovered([]string{"http://b:1", "https://c:1", "ftp://d:1"})
	if c.brokers.findHealthy("http://b:1") != nil || c.brokers.findHealthy("https://c:1") == nil ||
		len(c.brokers.all) != 2 {
		t.Errorf("%d brokers are known", len(c.brokers.all))
	}
	if err := c.Close(t.Context()); err != nil {
		t.Error(err)
	}
}

// A consumer of new records that stops before its first response must resume at its start time, not
// at the oldest record.
func TestUnresolvedLatestResumesAtStartTime(t *testing.T) {
	f := newFake(0)
	a := &away{}
	url := f.serve(t)
	defer http.DefaultClient.CloseIdleConnections()
	c := open(t, url, func(cfg *Config) { cfg.HTTPClient = &http.Client{Transport: a} })
	if err := c.Produce(t.Context(), "t", Record{Value: []byte("old")}); err != nil {
		t.Fatal(err)
	}
	a.host.Store(strings.TrimPrefix(url, "http://"))
	k, err := c.Consume("t", ConsumeConfig{From: Latest()})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
	defer cancel()
	for _, err := range k.Records(ctx) {
		if !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("without a broker: %v", err)
		}
	}
	a.host.Store("")
	if err := c.Produce(t.Context(), "t", Record{Value: []byte("new")}); err != nil {
		t.Fatal(err)
	}
	again, err := c.Consume("t", ConsumeConfig{From: Cursor(k.Cursor()), ExitAtEnd: true})
	if err != nil {
		t.Fatal(err)
	}
	for r, err := range again.Records(t.Context()) {
		if err != nil || string(r.Value) != "new" {
			t.Errorf("got %q, %v; want %q", r.Value, err, "new")
		}
	}
	if _, err := c.Consume("t", ConsumeConfig{From: Cursor(strings.Replace(k.Cursor(), "t1", "t2", 1))}); err == nil {
		t.Error("a changed token was taken")
	}
}

// Data loss is logged even if the application does not handle gaps.
func TestDataLossIsLoggedByDefault(t *testing.T) {
	var log bytes.Buffer
	before := slog.Default()
	slog.SetDefault(slog.New(slog.NewTextHandler(&log, nil)))
	defer slog.SetDefault(before)
	c := &Consumer{client: &Client{}, topic: "orders"}
	c.client.warnings = newWarnings(c.client)
	c.reportGap(&malachiv1.Gap{Kind: malachiv1.Gap_TRIMMED, Offsets: new(uint64(5))})
	if !strings.Contains(log.String(), "count=5") {
		t.Errorf("did not report the expired records: %s", &log)
	}
	c.reportGap(&malachiv1.Gap{Kind: malachiv1.Gap_LOST, Range: "3"})
	c.reportGap(&malachiv1.Gap{Kind: malachiv1.Gap_TRIMMED, Range: "3"}) // of a lookup in Kafka partitions
	if strings.Count(log.String(), "topic=orders range=3") != 2 {
		t.Errorf("reported: %q", &log)
	}
}

// The only configured broker is partitioned and rejects requests. The client must use the peers
// that it advertised.
func TestFailoverFromUnavailableBroker(t *testing.T) {
	inv.Covers(t, "INV-C14")
	alone, f := newFake(0), newFake(0)
	alone.faults = func(int) fault { return refuse }
	alone.fetchErr = func(int) error { return detailed(connect.CodeUnavailable, malachiv1.Reason_UNAVAILABLE) }
	given := alone.serve(t)
	alone.servers = []string{given, f.serve(t)}
	c := open(t, given, nil)
	if err := c.Produce(t.Context(), "t", Record{Key: []byte("k")}); err != nil {
		t.Fatal(err)
	}
	if got := readAll(t, c); len(got) != 1 {
		t.Errorf("read: %v", got)
	}
}

// A fetch that went to the paused broker would wait for an hour.
func TestReadDoesNotFailOverToAPausedBroker(t *testing.T) {
	inv.Covers(t, "INV-C14")
	paused, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer paused.Close()
	f := newFake(0)
	f.servers = []string{"http://" + paused.Addr().String()}
	f.fetchErr = func(n int) error {
		if n < 2 {
			return detailed(connect.CodeUnavailable, malachiv1.Reason_RANGE_BLOCKED)
		}
		return nil
	}
	c := open(t, f.serve(t), func(cfg *Config) { cfg.RequestTimeout, cfg.DeliveryTimeout = time.Hour, time.Hour })
	if err := c.Produce(t.Context(), "t", Record{Key: []byte("k")}); err != nil {
		t.Fatal(err)
	}
	if got := readAll(t, c); len(got) != 1 {
		t.Errorf("read: %v", got)
	}
}

// A broker that accepts connections but never responds may delay only one administrative call.
func TestAdminCallsAvoidHungBroker(t *testing.T) {
	inv.Covers(t, "INV-C14")
	l, err := net.Listen("tcp", "127.0.0.1:0") // the kernel accepts connections, but nothing responds
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = l.Close() }()
	c := open(t, "http://"+l.Addr().String(), func(cfg *Config) {
		cfg.Servers = append(cfg.Servers, newFake(0).serve(t))
	})
	call := func() error {
		ctx, cancel := context.WithTimeout(t.Context(), hungAfter+100*time.Millisecond)
		defer cancel()
		_, err := c.Admin().ListTopics(ctx, &malachiv1.ListTopicsRequest{})
		return err
	}
	if err := call(); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("the first call: %v", err)
	}
	if err := call(); connect.CodeOf(err) != connect.CodeUnimplemented {
		// So says the other one, which has no such calls.
		t.Errorf("the second call: %v", err)
	}
}

func TestRetryAvoidsABrokerThatWasSlowToFail(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBrokers(Config{Servers: []string{"http://slow", "http://other"}}, http.DefaultClient, nil)
		slow := b.pick(0)
		call := &monitoredStream{brokers: b, server: slow, began: time.Now().Add(-10 * time.Second)}
		_ = call.recordResult(&Error{Code: connect.CodeUnavailable})
		<-time.After(5 * time.Second)
		if b.pick(0) == slow {
			t.Error("the retry goes to the same broker")
		}
		<-time.After(5 * time.Second)
		if b.pick(0) != slow {
			t.Error("the broker is not used again")
		}
		call.began = time.Now()
		_ = call.recordResult(&Error{Code: connect.CodeResourceExhausted, Reason: malachiv1.Reason_DISK_FULL})
		<-time.After(time.Second)
		if b.pick(0) == slow {
			t.Error("the retry goes to a broker whose disk is full")
		}
	})
}

// Each iteration determines its own end position, and Close interrupts a waiting one.
func TestConsumerIsUsedAgain(t *testing.T) {
	f := newFake(0)
	c := open(t, f.serve(t), nil)
	k, err := c.Consume("t", ConsumeConfig{ExitAtEnd: true})
	if err != nil {
		t.Fatal(err)
	}
	for round := range 3 {
		if err := c.Produce(t.Context(), "t", Record{}); err != nil {
			t.Fatal(err)
		}
		n := 0
		for _, err := range k.Records(t.Context()) {
			if err != nil {
				t.Fatal(err)
			}
			n++
		}
		if n != 1 {
			t.Errorf("round %d: %d records", round, n)
		}
	}
	waiting, err := c.Consume("t", ConsumeConfig{})
	if err != nil {
		t.Fatal(err)
	}
	n := 0
	for _, err := range waiting.Records(t.Context()) {
		if n++; n == 3 {
			go func() { _ = c.Close(context.WithoutCancel(t.Context())) }() // its result is the loop's end
		}
		if n > 3 && !errors.Is(err, ErrClosed) {
			t.Errorf("after Close: %v", err)
		}
	}
	if n != 4 {
		t.Errorf("%d turns", n)
	}
}
