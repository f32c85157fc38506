package sdk

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/client/clienttest"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

func readTopic(t *testing.T, c *client.Client, topic string) (all []client.Record) {
	t.Helper()
	consumer, err := c.Consume(topic, client.ConsumeConfig{ExitAtEnd: true})
	requireOK(t, err)
	for r, err := range consumer.Records(t.Context()) {
		requireOK(t, err)
		all = append(all, r)
	}
	return all
}

func expectTopic(t *testing.T, c *client.Client, topic, want string) {
	t.Helper()
	var got []string
	for _, r := range readTopic(t, c, topic) {
		got = append(got, string(r.Value))
	}
	if strings.Join(got, " ") != want {
		t.Errorf("%s has %v, want [%s]", topic, got, want)
	}
}

func writeTo(topic, value string) client.Write {
	return client.Write{Topic: topic, Records: []client.Record{{Key: []byte("k"), Value: []byte(value)}}}
}

// lossyLink loses the responses of some Transact calls, after the broker has served them.
type lossyLink struct{ loses func() bool }

func (l lossyLink) RoundTrip(r *http.Request) (*http.Response, error) {
	res, err := http.DefaultTransport.RoundTrip(r)
	if err == nil && r.URL.Path == api.TransactionServiceTransactProcedure && l.loses() {
		return nil, errors.Join(errors.New("connection reset"), res.Body.Close())
	}
	return res, err
}

// dialLossy returns a client that retries for timeout.
func dialLossy(t *testing.T, s *clienttest.Server, timeout time.Duration, loses func() bool) *client.Client {
	t.Helper()
	c, err := client.New(client.Config{
		Servers: []string{s.URL()}, HTTPClient: &http.Client{Transport: lossyLink{loses}}, DeliveryTimeout: timeout,
		Logger: slog.New(slog.DiscardHandler),
	})
	requireOK(t, err)
	t.Cleanup(func() { _ = c.Close(context.WithoutCancel(t.Context())) })
	return c
}

// noRetries is a DeliveryTimeout that allows one attempt.
const noRetries = time.Nanosecond

func TestTransactStoresAllOrNothing(t *testing.T) {
	t.Parallel()
	c := clienttest.Start(t).Client(t, "a", "b")
	err := c.Transact(t.Context(), writeTo("a", "lost"), writeTo("missing", "lost"))
	if !errors.Is(err, client.ErrTopicNotFound) || errors.Is(err, client.ErrOutcomeUnknown) {
		t.Errorf("with a missing topic: %v", err)
	}
	large := slices.Repeat([]client.Record{{Value: make([]byte, client.MaxRecordBytes)}}, 9)
	err = c.Transact(t.Context(), client.Write{Topic: "a", Records: large})
	if !errors.Is(err, client.ErrTooLarge) || errors.Is(err, client.ErrOutcomeUnknown) {
		t.Errorf("with 9 MiB: %v", err)
	}
	requireOK(t, c.Transact(t.Context()))
	requireOK(t, c.Transact(t.Context(),
		writeTo("a", "1"), writeTo("b", "2"), client.Write{Topic: "empty"}, writeTo("a", "3")))
	expectTopic(t, c, "a", "1 3")
	expectTopic(t, c, "b", "2")
}

func TestConcurrentTransactionsSurviveLostResponses(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	direct := s.Client(t, "a")
	var calls atomic.Int32
	c := dialLossy(t, s, 0, func() bool { return calls.Add(1)%2 == 1 })
	const writers = 4
	var running sync.WaitGroup
	for range writers {
		running.Go(func() {
			for range 3 {
				if err := c.Transact(t.Context(), writeTo("a", "same")); err != nil {
					t.Error(err)
				}
			}
		})
	}
	running.Wait()
	if n := len(readTopic(t, direct, "a")); n != 3*writers {
		t.Errorf("%d records, want %d", n, 3*writers)
	}
	ids, err := direct.Transactions().ListTransactions(t.Context(), &v1.ListTransactionsRequest{All: true})
	if n := len(ids.GetTransactions()); err != nil || n > writers {
		t.Errorf("%d producers for %d writers: %v", n, writers, err)
	}
}

func TestTransactReportsAnUnknownOutcome(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	direct := s.Client(t, "a")
	requireOK(t, direct.Transact(t.Context(), writeTo("a", "0")))
	var lose atomic.Bool
	c := dialLossy(t, s, noRetries, func() bool { return lose.Swap(false) })
	lose.Store(true)
	if err := c.Transact(t.Context(), writeTo("a", "1")); !errors.Is(err, client.ErrOutcomeUnknown) {
		t.Errorf("after a lost response: %v", err)
	}
	requireOK(t, c.Transact(t.Context(), writeTo("a", "1"))) // another transaction, not a retry

	relay, err := c.OpenProducer(t.Context(), "relay")
	requireOK(t, err)
	lose.Store(true)
	if err := relay.Transact(t.Context(), writeTo("a", "2")); !errors.Is(err, client.ErrOutcomeUnknown) {
		t.Errorf("after a lost response: %v", err)
	}
	requireOK(t, relay.Transact(t.Context(), writeTo("a", "2"))) // a retry
	expectTopic(t, direct, "a", "0 1 1 2")
}

func TestNamedProducerResumesAndFencesItsPredecessor(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	c := s.Client(t, "a")
	first, err := c.OpenProducer(t.Context(), "relay")
	requireOK(t, err)
	requireOK(t, first.Transact(t.Context(), writeTo("a", "1")))
	requireOK(t, first.Transact(t.Context(), writeTo("a", "2")))
	requireOK(t, s.Restart())
	second, err := c.OpenProducer(t.Context(), "relay")
	if err != nil || second.Sequence() != 2 {
		t.Fatalf("want sequence 2: %+v, %v", second, err)
	}
	requireOK(t, second.Transact(t.Context(), writeTo("a", "3")))
	for range 2 {
		if err := first.Transact(t.Context(), writeTo("a", "zombie")); !errors.Is(err, client.ErrStaleSequence) {
			t.Errorf("the first instance got %v", err)
		}
	}
	expectTopic(t, c, "a", "1 2 3")
}

func copyToInvoices(_ context.Context, batch []client.Record, out *client.Output) error {
	out.Add("invoices", batch...)
	return nil
}

func TestProcessCommitsNothingOfAFailedBatch(t *testing.T) {
	t.Parallel()
	s, _ := startOrders(t, 1, 6)
	c := s.Client(t, "invoices", "dead")
	m := newMember(t, c, "bills", client.GroupConfig{ExitAtEnd: true, MaxRecords: 2})
	broken := errors.New("broken")
	for topic, want := range map[string]error{"dead": broken, "missing": client.ErrTopicNotFound} {
		err := m.Process(t.Context(), func(_ context.Context, batch []client.Record, out *client.Output) error {
			out.Add("invoices", batch...)
			if string(batch[0].Value) != "2" {
				return nil
			}
			if err := m.Commit(t.Context()); !errors.Is(err, client.ErrInvalid) {
				t.Errorf("Commit returned %v", err)
			}
			out.AddDeadLetter(topic, batch[0], broken)
			if topic == "dead" {
				return broken
			}
			return nil
		})
		if !errors.Is(err, want) {
			t.Errorf("Process returned %v, want %v", err, want)
		}
		expectTopic(t, c, "invoices", "0 1")
	}
	requireOK(t, m.Process(t.Context(), func(_ context.Context, batch []client.Record, out *client.Output) error {
		out.AddDeadLetter("dead", batch[0], broken)
		batch[1].Value = slices.Clone(batch[1].Value)
		out.Add("invoices", batch[1])
		clear(batch[1].Value) // Add has copied it
		return nil
	}))
	expectTopic(t, c, "invoices", "0 1 3 5")
	expectTopic(t, c, "dead", "2 4")
	if h := readTopic(t, c, "dead")[0].Headers; len(h) != 5 || len(h[2].Value) == 0 || string(h[4].Value) != "broken" {
		t.Errorf("headers %q", h)
	}
}

func TestProcessRejoinsAfterAnUnknownOutcome(t *testing.T) {
	t.Parallel()
	s, _ := startOrders(t, 1, 6)
	direct := s.Client(t, "invoices")
	calls, losses := 0, 0
	c := dialLossy(t, s, noRetries, func() bool { calls++; return calls == 2 })
	m := newMember(t, c, "bills", client.GroupConfig{
		Name: "static", ExitAtEnd: true, MaxRecords: 2, OnLost: func(cause error) {
			if errors.Is(cause, client.ErrOutcomeUnknown) {
				losses++
			}
		},
	})
	requireOK(t, m.Process(t.Context(), copyToInvoices))
	expectTopic(t, direct, "invoices", "0 1 2 3 4 5")
	if losses == 0 {
		t.Error("the member has not rejoined")
	}
}

// Another member processes the batch while the first one's handler runs.
func TestProcessDiscardsTheOutputOfAReplacedMember(t *testing.T) {
	t.Parallel()
	s, _ := startOrders(t, 1, 3)
	c := s.Client(t, "invoices")
	cfg := client.GroupConfig{Name: "static", ExitAtEnd: true, OnLost: func(error) {}}
	zombie := newMember(t, c, "bills", cfg)
	requireOK(t, zombie.Process(t.Context(), func(ctx context.Context, b []client.Record, out *client.Output) error {
		out.Add("invoices", b...)
		return newMember(t, c, "bills", cfg).Process(ctx, copyToInvoices)
	}))
	expectTopic(t, c, "invoices", "0 1 2")
}

func TestProcessDividesABatchWhoseOutputIsTooLarge(t *testing.T) {
	t.Parallel()
	s, _ := startOrders(t, 1, 5)
	c := s.Client(t, "invoices")
	m := newMember(t, c, "bills", client.GroupConfig{ExitAtEnd: true})
	err := m.Process(t.Context(), func(_ context.Context, batch []client.Record, out *client.Output) error {
		out.Add("invoices", batch...)
		if len(batch) > 2 || string(batch[len(batch)-1].Value) == "3" {
			out.Add("invoices", make([]client.Record, 1<<16)...)
		}
		return nil
	})
	if !errors.Is(err, client.ErrTooLarge) {
		t.Errorf("for a record whose own output is too large, Process returned %v", err)
	}
	expectTopic(t, c, "invoices", "0 1 2")
	requireOK(t, m.Process(t.Context(), copyToInvoices))
	expectTopic(t, c, "invoices", "0 1 2 3 4")
}

func TestProcessIsExactThroughRebalancesSplitsAndMerges(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	direct := s.Client(t, "invoices")
	topicOf(t, direct, 2)
	var calls, handled atomic.Int32
	c := dialLossy(t, s, 0, func() bool { return calls.Add(1)%5 == 0 })
	start := func() (stop func()) {
		// A member that is cancelled while it joins stays in the group for its session.
		m := newMember(t, c, "bills", client.GroupConfig{MaxRecords: 7, Session: 3 * time.Second})
		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan error, 1)
		go func() {
			ended <- m.Process(ctx, func(ctx context.Context, batch []client.Record, out *client.Output) error {
				handled.Add(int32(len(batch)))
				return copyToInvoices(ctx, batch, out)
			})
		}()
		return func() {
			cancel() // perhaps during a commit
			if err := <-ended; !errors.Is(err, context.Canceled) {
				t.Errorf("Process returned %v", err)
			}
		}
	}
	const keys, step = 23, 60
	written, stops := 0, []func(){start(), start()}
	for _, ranges := range []int32{4, 2, 1, 4, 2} {
		write(t, direct, keys, written, written+step)
		testwait.Until(t, "the members are busy", func() bool { return int(handled.Load()) > written })
		_, err := direct.Admin().UpdateTopic(t.Context(), &v1.UpdateTopicRequest{Name: "orders", Ranges: &ranges})
		requireOK(t, err)
		write(t, direct, keys, written+step, written+2*step)
		stops[0]()
		written, stops = written+2*step, append(stops[1:], start())
	}
	testwait.NoError(t, "all orders are processed", func() error {
		if n := len(readTopic(t, direct, "invoices")); n < written {
			return fmt.Errorf("%d of %d", n, written)
		}
		return nil
	})
	stops[0]()
	stops[1]()
	requireOK(t, newMember(t, c, "bills", client.GroupConfig{ExitAtEnd: true}).Process(t.Context(), copyToInvoices))
	invoices, seen := readTopic(t, direct, "invoices"), map[string]int{}
	for _, r := range invoices {
		n, _ := strconv.Atoi(string(r.Value))
		if n/keys != seen[string(r.Key)] {
			t.Fatalf("order %d is invoice %d of its key", n, seen[string(r.Key)])
		}
		seen[string(r.Key)]++
	}
	if len(invoices) != written {
		t.Errorf("%d invoices for %d orders", len(invoices), written)
	}
}
