package client

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"connectrpc.com/connect/v2"
	"go.uber.org/goleak"

	"github.com/malachilog/malachi/e2e/inv"
	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/process"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testseed"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/storage"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// open makes a client that retries fast, and closes it with the test.
func open(t testing.TB, url string, edit func(*Config)) *Client {
	t.Helper()
	cfg := Config{Servers: []string{url}, MinBackoff: time.Millisecond, MaxBackoff: 5 * time.Millisecond}
	if edit != nil {
		edit(&cfg)
	}
	c, err := New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
		defer cancel()
		if err := c.Close(ctx); err != nil {
			t.Errorf("close: %v", err)
		}
	})
	return c
}

// readAll reads the whole topic and returns each key's values in order.
func readAll(t testing.TB, c *Client) map[string][]string {
	t.Helper()
	con, err := c.Consume("t", ConsumeConfig{ExitAtEnd: true})
	if err != nil {
		t.Fatal(err)
	}
	out := map[string][]string{}
	for r, err := range con.Records(t.Context()) {
		if err != nil {
			t.Fatal(err)
		}
		out[string(r.Key)] = append(out[string(r.Key)], string(r.Value))
	}
	return out
}

// Each key's records are stored once and in order, with concurrent producers, every retryable
// fault, and both more and fewer ranges than lanes.
func TestOrderPerKeyAcrossRetries(t *testing.T) {
	for _, depth := range []uint8{0, 3, 7} {
		for _, compression := range []string{CompressionNone, CompressionS2, CompressionZstd} {
			t.Run(fmt.Sprintf("%d ranges, %s", 1<<depth, compression), func(t *testing.T) {
				seed := testseed.For(t)
				t.Logf("seed %d", seed)
				rng := rand.New(rand.NewPCG(seed, 0))
				f := newFake(depth)
				f.faults = func(int) fault { // called under the fake's lock
					return []fault{fine, fine, fine, refuse, refuseInResult, loseReply, cutReply}[rng.IntN(7)]
				}
				c := open(t, f.serve(t), func(cfg *Config) { cfg.Compression, cfg.MaxBatchRecords = compression, 50 })
				const keys, each = 20, 100
				var failed atomic.Int64
				var group sync.WaitGroup
				for k := range keys {
					group.Go(func() {
						for i := range each {
							r := Record{Key: fmt.Appendf(nil, "key-%d", k), Value: fmt.Appendf(nil, "%d", i)}
							then := func(r Result) {
								if r.Err != nil || r.AppendTime.IsZero() {
									failed.Add(1)
								}
							}
							if err := c.ProduceAsync(t.Context(), "t", r, then); err != nil {
								t.Error(err)
							}
						}
					})
				}
				group.Wait()
				if err := c.Flush(t.Context()); err != nil {
					t.Fatal(err)
				}
				if failed.Load() > 0 {
					t.Fatalf("%d records failed", failed.Load())
				}
				want := map[string][]string{}
				for k := range keys {
					for i := range each {
						key := fmt.Sprintf("key-%d", k)
						want[key] = append(want[key], fmt.Sprint(i))
					}
				}
				if got := readAll(t, c); !maps.EqualFunc(want, got, slices.Equal) {
					t.Errorf("got %v", got)
				}
			})
		}
	}
}

// A batch of keyed records never straddles ranges when the lanes are cut by the topic's routes.
func TestLanesAlignWithRanges(t *testing.T) {
	f := newFake(4)
	c := open(t, f.serve(t), func(cfg *Config) { cfg.Lanes = 1 })
	var records []Record
	for i := range 500 {
		records = append(records, Record{Key: fmt.Append(nil, i)}, Record{Value: []byte("keyless")})
	}
	if err := c.Produce(t.Context(), "t", records...); err != nil {
		t.Fatal(err)
	}
	sent, stored := len(f.sent()), 0
	for _, r := range f.ranges {
		stored += len(r.batches)
	}
	if stored != sent {
		t.Errorf("%d batches were sent and cut into %d", sent, stored)
	}
	if sent > 17 {
		t.Errorf("%d batches for 16 ranges and the keyless records", sent)
	}
}

func TestProduceKeepsEveryPartOfARecord(t *testing.T) {
	f := newFake(0)
	c := open(t, f.serve(t), nil)
	at := time.Unix(1_700_000_000, 123_456_789)
	want := []Record{
		{
			Key: []byte("k"), Value: []byte("v"),
			Headers: []Header{{"a", []byte("1")}, {"a", nil}, {"größe", []byte{0xff}}}, Time: at,
		},
		{Key: []byte{}, Value: []byte("empty key"), Time: at.Add(-time.Hour)},
		{Value: []byte("no key"), Time: time.Unix(0, -5)},
		{Key: []byte("now")},
	}
	before := time.Now()
	for i, r := range want {
		if err := c.Produce(t.Context(), "t", r); err != nil {
			t.Fatalf("record %d: %v", i, err)
		}
	}
	con, err := c.Consume("t", ConsumeConfig{ExitAtEnd: true})
	if err != nil {
		t.Fatal(err)
	}
	i := 0
	for got, err := range con.Records(t.Context()) {
		if err != nil {
			t.Fatal(err)
		}
		w := want[i]
		if w.Time.IsZero() {
			if got.Time.Before(before) || got.Time.After(time.Now()) {
				t.Errorf("record %d: time %s, not now", i, got.Time)
			}
		} else if !got.Time.Equal(w.Time) {
			t.Errorf("record %d: time %s, want %s", i, got.Time, w.Time)
		}
		if (got.Key == nil) != (w.Key == nil) || string(got.Key) != string(w.Key) ||
			string(got.Value) != string(w.Value) ||
			got.AppendTime.Before(before.Add(-time.Second)) ||
			fmt.Sprint(got.Headers) != fmt.Sprint(append([]Header(nil), w.Headers...)) {
			t.Errorf("record %d: %+v, want %+v", i, got, w)
		}
		i++
	}
	if i != len(want) {
		t.Errorf("%d records, want %d", i, len(want))
	}
}

// waitFor receives n times.
func waitFor(t testing.TB, ch <-chan struct{}, n int) {
	t.Helper()
	for range n {
		select {
		case <-ch:
		case <-time.After(testwait.Limit):
			t.Fatal("timed out waiting to receive from a channel")
		}
	}
}

func TestBackPressureBlocksAndReleases(t *testing.T) {
	f := newFake(0)
	f.hold = make(chan struct{})
	c := open(t, f.serve(t), func(cfg *Config) { cfg.MaxBufferedRecords, cfg.Lanes = 10, 1 })
	var done atomic.Int64
	for range 10 {
		if err := c.ProduceAsync(t.Context(), "t", Record{Key: []byte("k")}, func(Result) { done.Add(1) }); err != nil {
			t.Fatal(err)
		}
	}
	waitFor(t, f.arrived, 1)
	short, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
	defer cancel()
	if err := c.ProduceAsync(short, "t", Record{Key: []byte("k")}, nil); !errors.Is(err, context.DeadlineExceeded) ||
		errors.Is(err, ErrOutcomeUnknown) {
		t.Fatalf("the 11th record of 10: %v", err)
	}
	blocked := make(chan error, 1)
	go func() { blocked <- c.Produce(t.Context(), "t", make([]Record, 25)...) }() // more than fits at once
	select {
	case err := <-blocked:
		t.Fatalf("Produce did not wait: %v", err)
	case <-short.Done():
	}
	close(f.hold)
	if err := <-blocked; err != nil {
		t.Fatal(err)
	}
	if err := c.Flush(t.Context()); err != nil || done.Load() != 10 {
		t.Fatalf("%d results, %v", done.Load(), err)
	}
	if !c.records.TryAcquire(10) || !c.bytes.TryAcquire(int64(c.cfg.MaxBufferedBytes)) {
		t.Error("the buffer was not given back whole")
	}
}

// A callback that produces while the buffer is full must not wait for its own record.
func TestResultMayProduce(t *testing.T) {
	f := newFake(0)
	c := open(t, f.serve(t), func(cfg *Config) { cfg.MaxBufferedRecords = 1 })
	again := make(chan error, 1)
	err := c.ProduceAsync(t.Context(), "t", Record{Key: []byte("k")}, func(r Result) {
		again <- errors.Join(r.Err, c.ProduceAsync(t.Context(), "t", Record{Key: []byte("k")}, nil))
	})
	if err := errors.Join(err, <-again, c.Flush(t.Context())); err != nil {
		t.Fatal(err)
	}
}

func TestCloseFlushesAndRefuses(t *testing.T) {
	f := newFake(2)
	c := open(t, f.serve(t), func(cfg *Config) { cfg.Linger, cfg.DeliveryTimeout = time.Hour, 2*time.Hour })
	var good atomic.Int64
	for i := range 100 {
		err := c.ProduceAsync(t.Context(), "t", Record{Key: fmt.Append(nil, i)}, func(r Result) {
			if r.Err == nil {
				good.Add(1)
			}
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	if err := c.Close(t.Context()); err != nil {
		t.Fatal(err)
	}
	if good.Load() != 100 {
		t.Errorf("%d of 100 records were written by Close", good.Load())
	}
	if got := f.sent(); len(got) != 4 {
		t.Errorf("lingering records went in %d batches, want one for each of 4 lanes", len(got))
	}
	if err := c.Produce(t.Context(), "t", Record{}); !errors.Is(err, ErrClosed) {
		t.Errorf("produce after Close: %v", err)
	}
	if err := c.Produce(t.Context(), "other", Record{}); !errors.Is(err, ErrClosed) {
		t.Errorf("produce to a new topic after Close: %v", err)
	}
	if err := c.Close(t.Context()); err != nil {
		t.Errorf("second Close: %v", err)
	}
}

func TestCloseFailsRecordsAtDeadline(t *testing.T) {
	f := newFake(0)
	f.hold = make(chan struct{})
	c := open(t, f.serve(t), func(cfg *Config) { cfg.MaxBatchRecords, cfg.Lanes = 1, 1 })
	results := make(chan Result, 2)
	for range 2 {
		if err := c.ProduceAsync(t.Context(), "t", Record{Key: []byte("k")},
			func(r Result) { results <- r }); err != nil {
			t.Fatal(err)
		}
	}
	waitFor(t, f.arrived, 1)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := c.Close(ctx); !errors.Is(err, context.Canceled) {
		t.Fatalf("close: %v", err)
	}
	flying, waiting := <-results, <-results
	if !errors.Is(flying.Err, ErrClosed) || !errors.Is(flying.Err, ErrOutcomeUnknown) {
		t.Errorf("record in flight: %v", flying.Err)
	}
	if !errors.Is(waiting.Err, ErrClosed) || errors.Is(waiting.Err, ErrOutcomeUnknown) {
		t.Errorf("record that waited: %v", waiting.Err)
	}
}

func TestProduceContextEnds(t *testing.T) {
	f := newFake(0)
	f.hold = make(chan struct{})
	c := open(t, f.serve(t), nil)
	ctx, cancel := context.WithCancel(t.Context())
	out := make(chan error, 1)
	go func() { out <- c.Produce(ctx, "t", Record{Key: []byte("k")}) }()
	waitFor(t, f.arrived, 1)
	cancel()
	if err := <-out; !errors.Is(err, ErrOutcomeUnknown) || !errors.Is(err, context.Canceled) {
		t.Errorf("got %v, want ErrOutcomeUnknown and Canceled", err)
	}
	if err := c.Produce(ctx, "t", Record{}); !errors.Is(err, context.Canceled) || errors.Is(err, ErrOutcomeUnknown) {
		t.Errorf("with a context that has ended: %v", err)
	}
	close(f.hold)
}

func TestPermanentErrorsAreNotRetried(t *testing.T) { synctest.Test(t, testPermanentErrors) }

func testPermanentErrors(t *testing.T) {
	f := newFake(0)
	web := httptest.NewTestServer(t, f.newHandler(t, f))
	c := open(t, "http://127.0.0.1:1", func(cfg *Config) {
		cfg.HTTPClient = web.Client() // its network is in memory
		cfg.DeliveryTimeout = 300 * time.Millisecond
		cfg.MinBackoff = 20 * time.Millisecond
		cfg.MaxBackoff = 40 * time.Millisecond
	})
	one := func() error { return c.Produce(t.Context(), "t", Record{Key: []byte("k")}) }

	var e *Error
	err := c.Produce(t.Context(), "no-such-topic", Record{})
	if !errors.As(err, &e) || e.Reason != malachiv1.Reason_TOPIC_NOT_FOUND ||
		!errors.Is(err, storage.ErrTopicNotFound) || e.OutcomeUnknown ||
		e.Metadata["topic"] != "t" {
		t.Errorf("unknown topic: %#v", err)
	}
	f.set(func() { f.faults = func(int) fault { return invalid } })
	if err := one(); !errors.Is(err, storage.ErrInvalid) || errors.Is(err, ErrOutcomeUnknown) {
		t.Errorf("invalid: %v", err)
	}
	err = c.Produce(t.Context(), "t", make([]Record, 3)...)
	var fs *Failures
	if !errors.As(err, &fs) || fs.Of != 3 || len(fs.Failed) != 3 || fs.Failed[2].Index != 2 ||
		!errors.Is(err, storage.ErrInvalid) {
		t.Errorf("three invalid records: %v", err)
	}
	f.set(func() { f.faults = func(int) fault { return refuse } })
	if err := one(); !errors.Is(err, storage.ErrUnavailable) || errors.Is(err, ErrOutcomeUnknown) {
		t.Errorf("refused until the time was over: %v", err)
	}
	for _, what := range []fault{loseReply, cutReply, lieCount, noResult} {
		f.set(func() { f.faults = func(int) fault { return what } })
		if err := one(); !errors.Is(err, ErrOutcomeUnknown) || !errors.As(err, &e) {
			t.Errorf("fault %d: %v", what, err)
		}
	}
	// An unknown outcome stays unknown even if a retry is rejected.
	f.set(func() {
		first := f.calls
		f.faults = func(n int) fault {
			if n == first {
				return loseReply
			}
			return invalid
		}
	})
	if err := one(); !errors.Is(err, ErrOutcomeUnknown) || !errors.Is(err, storage.ErrInvalid) {
		t.Errorf("lost, then refused: %v", err)
	}
	f.set(func() { f.faults = nil })
	if err := one(); err != nil {
		t.Errorf("after all that: %v", err)
	}
}

func TestRequestTimeoutIsRetried(t *testing.T) {
	f := newFake(0)
	f.hold = make(chan struct{})
	c := open(t, f.serve(t), func(cfg *Config) { cfg.RequestTimeout = 30 * time.Millisecond })
	out := make(chan error, 1)
	go func() { out <- c.Produce(t.Context(), "t", Record{Key: []byte("k"), Value: []byte("v")}) }()
	waitFor(t, f.arrived, 3) // two timed out
	f.set(func() {
		close(f.hold)
		f.hold = nil
	})
	if err := <-out; err != nil {
		t.Fatal(err)
	}
	if got := readAll(t, c); len(got["k"]) != 1 {
		t.Errorf("stored %v", got)
	}
}

// A record's timeout starts when the client accepts it, so records queued after a stuck batch fail
// together with it.
func TestDeliveryTimeoutIncludesQueueing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const timeout, batches = 5 * time.Second, 20
		c, err := New(Config{Servers: []string{"http://full"}, Lanes: 1, MaxBatchRecords: 1, DeliveryTimeout: timeout})
		if err != nil {
			t.Fatal(err)
		}
		full := &fullServer{}
		c.brokers.all = []*server{{produce: full, access: malachiv1connect.UnimplementedAccessServiceHandler{}}}
		began, results := time.Now(), make(chan Result, batches)
		for range batches {
			if err := c.ProduceAsync(t.Context(), "t", Record{Key: []byte("k")},
				func(r Result) { results <- r }); err != nil {
				t.Fatal(err)
			}
		}
		if err := c.Close(t.Context()); err != nil {
			t.Fatal(err)
		}
		if took := time.Since(began); took > timeout {
			t.Errorf("the last of %d records had its result after %v, with a timeout of %v", batches, took, timeout)
		}
		for i := range batches {
			if r := <-results; r.Err == nil || errors.Is(r.Err, ErrOutcomeUnknown) ||
				(i == 0 && !errors.Is(r.Err, storage.ErrDiskFull)) {
				t.Errorf("record %d: %v", i, r.Err)
			}
		}
		if full.calls < 2 {
			t.Errorf("%d attempts", full.calls)
		}
	})
}

// fullServer has no room.
type fullServer struct {
	malachiv1connect.ProduceServiceClient
	calls int
}

func (*fullServer) GetRoutes(context.Context, *malachiv1.GetRoutesRequest) (*malachiv1.GetRoutesResponse, error) {
	return &malachiv1.GetRoutesResponse{Level: floorLevel}, nil
}

func (f *fullServer) Produce(context.Context, *malachiv1.ProduceRequest) (*malachiv1.ProduceResponse, error) {
	f.calls++
	return nil, detailed(connect.CodeResourceExhausted, malachiv1.Reason_DISK_FULL)
}

func TestFailoverFromDeadBroker(t *testing.T) {
	inv.Covers(t, "INV-C14")
	dead := "http://" + testport.Reserve(t, 1)[0]
	f := newFake(0)
	c := open(t, f.serve(t), func(cfg *Config) { cfg.Servers = []string{dead, cfg.Servers[0]} })
	if err := c.Produce(t.Context(), "t", Record{Key: []byte("a")}, Record{Key: []byte("b")},
		Record{Key: []byte("c")}); err != nil {
		t.Fatal(err)
	}
	alone := open(t, dead, func(cfg *Config) { cfg.DeliveryTimeout = 20 * time.Millisecond })
	if err := alone.Produce(t.Context(), "t", Record{}); err == nil || errors.Is(err, ErrOutcomeUnknown) {
		t.Errorf("unreachable peer: %v", err)
	}
}

// This holds for any cancellation cause.
func TestCancellationAffectsOnlyItsCaller(t *testing.T) {
	inv.Covers(t, "INV-C14")
	f := newFake(0)
	h := &held{came: make(chan struct{}), on: make(chan struct{})}
	defer http.DefaultClient.CloseIdleConnections()
	c := open(t, f.serve(t), func(cfg *Config) { cfg.HTTPClient = &http.Client{Transport: h} })
	ctx, cancel := context.WithCancelCause(t.Context())
	mine, results := errors.New("the user has left"), make(chan error, 2)
	go func() { results <- c.Produce(ctx, "t", Record{Value: []byte("1")}) }()
	<-h.came
	go func() { results <- c.Produce(t.Context(), "t", Record{Value: []byte("2")}) }()
	cancel(mine)
	if err := <-results; !errors.Is(err, mine) {
		t.Errorf("who gave up: %v", err)
	}
	close(h.on)
	if err := <-results; err != nil {
		t.Errorf("who did not: %v", err)
	}
}

// held blocks calls until on is closed, and signals the first one.
type held struct {
	came, on chan struct{}
	once     sync.Once
}

func (h *held) RoundTrip(r *http.Request) (*http.Response, error) {
	h.once.Do(func() { close(h.came) })
	select {
	case <-h.on:
		return http.DefaultTransport.RoundTrip(r)
	case <-r.Context().Done():
		return nil, r.Context().Err()
	}
}

// TestReplacedDefaultTransport: programs wrap it for tracing.
func TestReplacedDefaultTransport(t *testing.T) {
	before := http.DefaultTransport
	defer func() { http.DefaultTransport = before }()
	http.DefaultTransport = &gone{}
	c := open(t, newFake(0).serve(t), nil)
	if err := c.Produce(t.Context(), "t", Record{}); err != nil {
		t.Error(err)
	}
}

// naming is a broker whose responses point to another broker as the primary.
type naming struct {
	*fake
	near string
}

func (n naming) Produce(ctx context.Context, r *malachiv1.ProduceRequest) (*malachiv1.ProduceResponse, error) {
	resp, err := n.fake.Produce(ctx, r)
	for _, x := range resp.GetResults() {
		x.Server = n.near
	}
	return resp, err
}

// gone counts the calls to a host that does not answer.
type gone struct {
	host  string
	calls atomic.Int32
}

func (g *gone) RoundTrip(r *http.Request) (*http.Response, error) {
	if r.URL.Host == g.host {
		if r.URL.Path == malachiv1connect.ProduceServiceProduceProcedure {
			g.calls.Add(1)
		}
		return nil, errors.New("no answer")
	}
	return http.DefaultTransport.RoundTrip(r)
}

// An unreachable primary costs one attempt in total, not one per batch.
func TestUnreachablePrimaryIsTriedOnce(t *testing.T) {
	inv.Covers(t, "INV-C14")
	f, g := newFake(0), &gone{host: "broker2.invalid:4040"}
	url := f.serveAs(t, naming{f, "http://" + g.host})
	defer http.DefaultClient.CloseIdleConnections()
	c := open(t, url, func(cfg *Config) { cfg.HTTPClient = &http.Client{Transport: g} })
	for i := range 20 {
		if err := c.Produce(t.Context(), "t", Record{Key: []byte("k"), Value: fmt.Append(nil, i)}); err != nil {
			t.Fatal(err)
		}
	}
	if n := g.calls.Load(); n != 1 {
		t.Errorf("it was called %d times", n)
	}
}

// The client fails over from a partitioned broker that rejects requests.
func TestFailoverFromBrokerWithoutQuorum(t *testing.T) {
	inv.Covers(t, "INV-C14")
	alone, f := newFake(0), newFake(0)
	alone.faults = func(int) fault { return refuse }
	alone.fetchErr = func(int) error { return detailed(connect.CodeUnavailable, malachiv1.Reason_UNAVAILABLE) }
	c := open(t, alone.serve(t), func(cfg *Config) { cfg.Servers = append(cfg.Servers, f.serve(t)) })
	if err := c.Produce(t.Context(), "t", Record{Key: []byte("a")}, Record{Key: []byte("b")},
		Record{Key: []byte("c")}); err != nil {
		t.Fatal(err)
	}
	if got := readAll(t, c); len(got) != 3 {
		t.Errorf("read: %v", got)
	}
}

func TestBatching(t *testing.T) {
	f := newFake(0)
	c := open(t, f.serve(t), func(cfg *Config) { cfg.Lanes, cfg.MaxBatchRecords, cfg.MaxBatchBytes = 1, 100, 64<<10 })
	records := make([]Record, 250)
	for i := range records {
		records[i].Key = []byte("k")
	}
	if err := c.Produce(t.Context(), "t", records...); err != nil {
		t.Fatal(err)
	}
	if got := f.sent(); !slices.Equal(got, []int{100, 100, 50}) {
		t.Errorf("250 records in batches of 100 went as %v", got)
	}
	for i := range records[:10] {
		records[i].Value = make([]byte, 20<<10)
	}
	if err := c.Produce(t.Context(), "t", records[:10]...); err != nil {
		t.Fatal(err)
	}
	if got := f.sent(); !slices.Equal(got, []int{3, 3, 3, 1}) {
		t.Errorf("10 records of 20 KiB in batches of 64 KiB went as %v", got)
	}
	if err := c.Produce(t.Context(), "t", Record{
		Key: []byte("k"), Value: make([]byte, storage.MaxRecordBytes-1),
	}); err != nil {
		t.Errorf("a record larger than MaxBatchBytes: %v", err)
	}
}

func TestLingerCollects(t *testing.T) {
	f := newFake(0)
	c := open(t, f.serve(t), func(cfg *Config) {
		cfg.Linger, cfg.DeliveryTimeout, cfg.Lanes, cfg.MaxBatchRecords = time.Hour, 2*time.Hour, 1, 10
	})
	var done sync.WaitGroup
	add := func() {
		done.Add(1)
		if err := c.ProduceAsync(t.Context(), "t", Record{Key: []byte("k")}, func(Result) { done.Done() }); err != nil {
			t.Fatal(err)
		}
	}
	for range 10 {
		add()
	}
	done.Wait() // full: it goes although the hour is not over
	for range 7 {
		add()
	}
	if err := c.Flush(t.Context()); err != nil {
		t.Fatal(err)
	}
	done.Wait()
	if got := f.sent(); !slices.Equal(got, []int{10, 7}) {
		t.Errorf("batches %v, want 10 and 7", got)
	}
	c = open(t, f.serve(t), func(cfg *Config) { cfg.Linger = time.Millisecond })
	add()
	done.Wait() // sent by the timer, without a flush
}

func TestRecordLimits(t *testing.T) {
	f := newFake(0)
	c := open(t, f.serve(t), nil)
	for name, r := range map[string]Record{
		"value":      {Value: make([]byte, storage.MaxRecordBytes+1)},
		"key":        {Key: make([]byte, storage.MaxKeyBytes+1)},
		"headers":    {Headers: make([]Header, storage.MaxHeaders+1)},
		"header key": {Headers: []Header{{Key: strings.Repeat("h", storage.MaxHeaderKey+1)}}},
		"all together": {
			Key: make([]byte, 10), Value: make([]byte, storage.MaxRecordBytes-10), Headers: []Header{{Key: "h"}},
		},
		"time too far":  {Time: time.Date(3000, 1, 1, 0, 0, 0, 0, time.UTC)},
		"time too long": {Time: time.Date(1, 1, 2, 0, 0, 0, 0, time.UTC)},
		"no UTF-8":      {Headers: []Header{{Key: "\xff"}}},
	} {
		want := storage.ErrTooLarge
		if strings.HasPrefix(name, "time") || name == "no UTF-8" {
			want = storage.ErrInvalid
		}
		if err := c.Produce(t.Context(), "t", Record{Value: []byte("good")}, r); !errors.Is(err, want) {
			t.Errorf("%s: %v, want %v", name, err, want)
		}
		if err := c.ProduceAsync(t.Context(), "t", r, func(Result) {
			t.Errorf("%s: result of a refused record", name)
		}); !errors.Is(err, want) {
			t.Errorf("%s: async: %v, want %v", name, err, want)
		}
	}
	if f.calls != 0 {
		t.Errorf("%d calls were made for calls with a bad record", f.calls)
	}
}

func TestLargeRecordIsSentOnceItsTopicAllowsIt(t *testing.T) {
	f := newFake(0)
	c := open(t, f.serve(t), func(cfg *Config) { cfg.MaxBufferedBytes = 2 << 20 }) // less than the record
	large := Record{Value: make([]byte, 3<<20)}
	f.set(func() { f.maxBytes = 3<<20 - 1 })
	err := c.Produce(t.Context(), "t", large)
	if !errors.Is(err, ErrTooLarge) || !strings.Contains(err.Error(), "limit 3145727: raise") {
		t.Errorf("one byte above the limit: %v", err)
	}
	f.set(func() { f.maxBytes = 3 << 20 })
	if err := c.Produce(t.Context(), "t", large, large); err != nil || !slices.Equal(f.sent(), []int{1, 1}) {
		t.Errorf("at the limit: sent %v, %v", f.sent(), err)
	}
}

func TestValidateReportsAllProblems(t *testing.T) {
	err := Config{
		Servers: []string{"ftp://x", "http://"}, Lanes: -1, MaxBatchRecords: 1 << 20, MaxBatchBytes: 1,
		Compression: "gzip", MaxBufferedBytes: 5, MaxBufferedRecords: -1, Linger: -1, RequestTimeout: -1,
		DeliveryTimeout: -1, MinBackoff: time.Hour,
		MaxBackoff: time.Second,
	}.Validate()
	if !errors.Is(err, storage.ErrInvalid) {
		t.Fatal(err)
	}
	for _, part := range []string{
		`"ftp://x"`, `"http://"`, "Lanes", "MaxBatchRecords", "MaxBatchBytes", "Compression", "MaxBufferedBytes",
		"MaxBufferedRecords", "Linger", "RequestTimeout", "DeliveryTimeout", "MinBackoff",
	} {
		if !strings.Contains(err.Error(), part) {
			t.Errorf("not reported: %s in\n%v", part, err)
		}
	}
	if _, err := New(Config{}); !errors.Is(err, storage.ErrInvalid) {
		t.Errorf("no servers: %v", err)
	}
	if err := (Config{
		Servers: []string{"http://h:1"}, Linger: time.Second, DeliveryTimeout: time.Second,
	}).Validate(); !errors.Is(err, storage.ErrInvalid) {
		t.Errorf("a linger that takes all the time: %v", err)
	}
	if err := (Config{Servers: []string{"http://127.0.0.1:4040"}}).Validate(); err != nil {
		t.Errorf("defaults: %v", err)
	}
}

// A record that joins a queued batch must not inherit its deadline.
func TestEachRecordGetsItsOwnTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const timeout = 10 * time.Second
		var log process.Log
		c, err := New(Config{
			Servers: []string{"http://full"}, Lanes: 1, DeliveryTimeout: timeout,
			Logger: slog.New(slog.NewTextHandler(&log, nil)),
		})
		if err != nil {
			t.Fatal(err)
		}
		c.brokers.all = []*server{
			{produce: &fullServer{}, access: malachiv1connect.UnimplementedAccessServiceHandler{}},
		}
		for range 60 {
			added := time.Now()
			if err := c.ProduceAsync(t.Context(), "t", Record{Key: []byte("k")}, func(Result) {
				if took := time.Since(added); took < timeout*8/10 || took > timeout*17/16 {
					t.Errorf("a record failed after %v, with a timeout of %v", took, timeout)
				}
			}); err != nil {
				t.Fatal(err)
			}
			<-time.After(timeout / 40) // on the fake clock
		}
		if err := c.Close(t.Context()); err != nil {
			t.Errorf("the callbacks had the failures, but Close returned %v", err)
		}
		if n := strings.Count(log.String(), "is being retried"); n < 1 || n > 3 {
			t.Errorf("want a few warnings about the retries, got:\n%s", &log)
		}
	})
}

func TestFlushFailsUntilAnUnobservedFailureIsCleared(t *testing.T) {
	inv.Covers(t, "INV-P12")
	for name, produce := range map[string]func(context.Context, *Client){
		"no callback": func(ctx context.Context, c *Client) { _ = c.ProduceAsync(ctx, "t", Record{}, nil) },
		"abandoned": func(ctx context.Context, c *Client) {
			ctx, cancel := context.WithTimeout(ctx, time.Millisecond)
			defer cancel()
			_ = c.Produce(ctx, "t", Record{})
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			var log process.Log
			c, err := New(Config{
				Servers: []string{"http://full"}, DeliveryTimeout: 3 * time.Second,
				Logger: slog.New(slog.NewTextHandler(&log, nil)),
			})
			if err != nil {
				t.Fatal(err)
			}
			c.brokers.all = []*server{
				{produce: &fullServer{}, access: malachiv1connect.UnimplementedAccessServiceHandler{}},
			}
			mustFail := func() {
				if err := c.Flush(t.Context()); !errors.Is(err, ErrRecordFailed) || !errors.Is(err, ErrDiskFull) {
					t.Errorf("%s: got %v, want ErrRecordFailed and ErrDiskFull", name, err)
				}
			}
			for range 2 {
				produce(t.Context(), c)
				var flushes sync.WaitGroup
				for range 10 {
					flushes.Go(mustFail)
				}
				flushes.Wait()
				mustFail()
				if c.ClearFailure() == nil || c.Flush(t.Context()) != nil {
					t.Errorf("%s: the failure was not cleared", name)
				}
			}
			if err := c.Close(t.Context()); err != nil || strings.Count(log.String(), "have failed") != 2 {
				t.Errorf("%s: %v, and logged:\n%s", name, err, &log)
			}
		})
	}
}
