package sdk

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/client/clienttest"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
)

// startOrders starts a broker whose topic has the records 0 to n-1.
func startOrders(t *testing.T, ranges, n int) (*clienttest.Server, *client.Client) {
	t.Helper()
	s := clienttest.Start(t)
	c := s.Client(t)
	topicOf(t, c, ranges)
	write(t, c, 1+96*(ranges-1), 0, n)
	return s, c
}

func newMember(t testing.TB, c *client.Client, group string, cfg client.GroupConfig) *client.Member {
	t.Helper()
	m, err := c.ConsumeGroup("orders", group, cfg)
	requireOK(t, err)
	return m
}

func requireOK(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// expectValues reads until the loop ends or, if limit is positive, breaks at that many records.
func expectValues(t *testing.T, m *client.Member, limit int, want string) {
	t.Helper()
	var got []string
	for r, err := range m.Records(t.Context()) {
		requireOK(t, err)
		if got = append(got, string(r.Value)); len(got) == limit {
			break
		}
	}
	if strings.Join(got, " ") != want {
		t.Errorf("read %v, want [%s]", got, want)
	}
}

func TestUnfinishedRecordIsRedelivered(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-G12")
	_, c := startOrders(t, 1, 6)
	for _, fault := range []string{"panic", "return", "cancel"} {
		func() {
			defer func() { _ = recover() }()
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			m := newMember(t, c, fault, client.GroupConfig{ExitAtEnd: true})
			defer func() { requireOK(t, errors.Join(m.Commit(t.Context()), m.Leave(t.Context()))) }()
			for r, err := range m.Records(ctx) {
				switch {
				case !errors.Is(err, ctx.Err()):
					t.Errorf("%s: got %q, %v; want the error %v", fault, r.Value, err, ctx.Err())
				case string(r.Value) != "3":
				case fault == "panic":
					panic("in the handler")
				case fault == "return":
					return
				default:
					cancel()
				}
			}
		}()
		expectValues(t, newMember(t, c, fault, client.GroupConfig{ExitAtEnd: true}), 0, "3 4 5")
	}
}

func TestConsumerStopsWhenCancelled(t *testing.T) {
	t.Parallel()
	_, c := startOrders(t, 1, 4)
	consumer, err := c.Consume("orders", client.ConsumeConfig{})
	requireOK(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	for r, err := range consumer.Records(ctx) {
		if !errors.Is(err, ctx.Err()) {
			t.Fatalf("got %q, %v after the cancellation", r.Value, err)
		}
		cancel()
	}
	from := client.GroupConfig{From: client.Cursor(consumer.Cursor()), ExitAtEnd: true, Name: "job"}
	expectValues(t, newMember(t, c, "bills", from), 0, "1 2 3")
	expectValues(t, newMember(t, c, "bills", from), 0, "") // From does not move an existing group
}

func TestExplicitCommitLeavesOutTheRecordOfTheBreak(t *testing.T) {
	t.Parallel()
	_, c := startOrders(t, 1, 6)
	cfg := client.GroupConfig{Commit: client.CommitExplicit}
	for _, want := range []string{"0 1 2", "2 3 4"} {
		m := newMember(t, c, "bills", cfg)
		expectValues(t, m, 3, want)
		requireOK(t, m.Commit(t.Context()))
		requireOK(t, m.Leave(t.Context()))
	}
	// Inside the loop, a commit includes the current record. Nothing else commits.
	m := newMember(t, c, "bills", cfg)
	for r, err := range m.Records(t.Context()) {
		requireOK(t, err)
		if string(r.Value) == "5" {
			break
		}
		requireOK(t, m.Commit(t.Context()))
	}
	requireOK(t, m.Leave(t.Context()))
	expectValues(t, newMember(t, c, "bills", client.GroupConfig{ExitAtEnd: true}), 0, "5")
}

func TestCommitFinishedLeavesOutTheRecordOfTheBreak(t *testing.T) {
	t.Parallel()
	_, c := startOrders(t, 1, 6)
	for _, want := range []string{"0 1 2", "2 3 4"} {
		m := newMember(t, c, "bills", client.GroupConfig{Commit: client.CommitExplicit})
		expectValues(t, m, 3, want)
		requireOK(t, m.CommitFinished(t.Context()))
		requireOK(t, m.Leave(t.Context()))
	}
}

// cable is a network link that can be cut.
type cable struct {
	cut     atomic.Bool
	refused func()
}

func (c *cable) RoundTrip(r *http.Request) (*http.Response, error) {
	if c.cut.Load() {
		c.refused()
		return nil, errors.New("network is unreachable")
	}
	return http.DefaultTransport.RoundTrip(r)
}

func dialThrough(t *testing.T, transport http.RoundTripper, servers ...string) *client.Client {
	t.Helper()
	c, err := client.New(client.Config{Servers: servers, HTTPClient: &http.Client{Transport: transport}})
	requireOK(t, err)
	t.Cleanup(func() { _ = c.Close(context.WithoutCancel(t.Context())) })
	return c
}

func TestFailedFlushCommitsNothing(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-G12")
	s, c := startOrders(t, 1, 6)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	link := &cable{refused: cancel}
	var sink error
	cfg := client.GroupConfig{BeforeCommit: func() error { return sink }}
	m := newMember(t, dialThrough(t, link, s.URL()), "bills", cfg)
	expectValues(t, m, 3, "0 1 2")
	link.cut.Store(true)
	for _, err := range m.Records(ctx) { // flushes 0 and 1, and fails to commit them
		if err == nil {
			t.Fatal("got a record without a network")
		}
	}
	link.cut.Store(false)
	sink = errors.New("the database is down")
	expectValues(t, m, 4, "2 3 4 5")
	if err := m.Leave(t.Context()); !errors.Is(err, sink) {
		t.Errorf("Leave returned %v, want the error of the flush", err)
	}
	expectValues(t, newMember(t, c, "bills", client.GroupConfig{ExitAtEnd: true}), 0, "2 3 4 5")
}

// TestLossIsReported: another member takes over while the handler runs. It has
// no range at first, and must not take that for the end of the topic.
func TestLossIsReported(t *testing.T) {
	t.Parallel()
	s, c := startOrders(t, 1, 2)
	for i, cfg := range []client.GroupConfig{{Session: time.Second}, {WorkTimeout: time.Second}} {
		group, link := fmt.Sprint("g", i), &cable{refused: func() {}}
		var events []string
		cfg.CommitEvery = time.Hour
		cfg.BeforeCommit = func() error { events = append(events, "flush"); return nil }
		cfg.OnLost = func(cause error) {
			if errors.Is(cause, client.ErrWorkTimeout) == (cfg.WorkTimeout > 0) {
				events = append(events, "lost")
			}
		}
		cfg.ExitAtEnd = true
		m := newMember(t, dialThrough(t, link, s.URL()), group, cfg)
		for r, err := range m.Records(t.Context()) {
			requireOK(t, err)
			events = []string{string(r.Value)}
			link.cut.Store(cfg.WorkTimeout == 0)
			other := newMember(t, c, group, client.GroupConfig{ExitAtEnd: true})
			expectValues(t, other, 0, "0 1")
			link.cut.Store(false)
			if err := client.AsError("", m.Commit(t.Context())); err == nil || err.Reason != v1.Reason_MEMBER_GONE {
				t.Errorf("Commit returned %v, want MEMBER_GONE", err)
			}
		}
		if got := strings.Join(events, " "); !strings.HasPrefix(got, "0 lost") || strings.Contains(got, "flush") {
			t.Errorf("%s: events %q, want a record, the loss and no flush", group, got)
		}
	}
}

func TestRebalanceAfterOneRecord(t *testing.T) {
	t.Parallel()
	_, c := startOrders(t, 4, 200)
	all := &shared{got: map[string]int{}}
	poll := &v1.PollRequest{Topic: "orders", Group: "bills", MaxRecords: 200}
	pollOther := func() *v1.Assignment {
		resp, err := c.Groups().Poll(t.Context(), poll)
		requireOK(t, err)
		poll.Member, poll.Cursor = resp.GetMember(), resp.GetPage().GetCursor()
		for _, r := range resp.GetPage().GetRecords() {
			all.add(string(r.GetValue().GetData()))
		}
		return resp.GetAssignment()
	}
	m := newMember(t, c, "bills", client.GroupConfig{CommitEvery: time.Nanosecond, ExitAtEnd: true})
	for r, err := range m.Records(t.Context()) {
		requireOK(t, err)
		all.add(string(r.Value))
		switch all.len() {
		case 1:
			pollOther()
		case 2:
			if a := pollOther(); len(a.GetRanges()) != 2 {
				t.Fatalf("one record after it joined, the new member has %v", a)
			}
		}
	}
	pollOther()
	all.once(t, 200)
}

func TestGroupEndIsFixedAtStart(t *testing.T) {
	t.Parallel()
	_, c := startOrders(t, 1, 3)
	n := 0
	for r, err := range newMember(t, c, "bills", client.GroupConfig{ExitAtEnd: true}).Records(t.Context()) {
		if n++; err != nil || n > 3 {
			t.Fatalf("got %q, %v", r.Value, err)
		}
		write(t, c, 1, 10+n, 11+n)
	}
	if n != 3 {
		t.Errorf("read %d of 3 records", n)
	}
}

func TestOffsetBeyondEndIsRefused(t *testing.T) {
	t.Parallel()
	_, c := startOrders(t, 1, 3)
	ctx, api := t.Context(), c.Groups()
	j, err := api.Join(ctx, &v1.JoinRequest{Topic: "orders", Group: "bills", Name: "job"})
	requireOK(t, err)
	id, at, far := j.GetMember(), j.GetCursor(), []*v1.Delivered{{Offset: 10}}
	errs := map[string]error{}
	_, errs["commit"] = api.Commit(ctx,
		&v1.CommitRequest{Topic: "orders", Group: "bills", Member: id, Cursor: at, Delivered: far})
	_, errs["poll"] = api.Poll(ctx,
		&v1.PollRequest{Topic: "orders", Group: "bills", Member: id, Worked: at, Delivered: far})
	_, errs["leave"] = api.Leave(ctx,
		&v1.LeaveRequest{Topic: "orders", Group: "bills", Member: id, Cursor: at, Delivered: far})
	for call, err := range errs {
		if e := client.AsError(call, err); e == nil || e.Reason != v1.Reason_BEYOND_END {
			t.Errorf("%s: %v, want BEYOND_END", call, err)
		}
	}
	expectValues(t, newMember(t, c, "bills", client.GroupConfig{ExitAtEnd: true, Name: "job"}), 0, "0 1 2")
}

// isolatedBroker stands for a broker that names its peers, and refuses reads
// because it has no contact with the metadata leader.
type isolatedBroker struct{ peer string }

func (b isolatedBroker) RoundTrip(r *http.Request) (*http.Response, error) {
	if r.URL.Host == "isolated" && !strings.Contains(r.URL.Path, "/Get") {
		return &http.Response{
			StatusCode: http.StatusServiceUnavailable, Header: http.Header{"Content-Type": {"application/json"}},
			Body: io.NopCloser(strings.NewReader(`{"code":"unavailable"}`)), Request: r,
		}, nil
	}
	r = r.Clone(r.Context())
	r.URL.Host, r.Host = b.peer, b.peer
	return http.DefaultTransport.RoundTrip(r)
}

func TestReadersLeaveIsolatedBroker(t *testing.T) {
	t.Parallel()
	s, _ := startOrders(t, 1, 1)
	link := isolatedBroker{strings.TrimPrefix(s.URL(), "http://")}
	expectValues(t, newMember(t, dialThrough(t, link, "http://isolated"), "bills", client.GroupConfig{}), 1, "0")
	consumer, err := dialThrough(t, link, "http://isolated").Consume("orders", client.ConsumeConfig{})
	requireOK(t, err)
	for _, err := range consumer.Records(t.Context()) {
		requireOK(t, err)
		break
	}
}

// BenchmarkJoinBesideSlowMember measures the time to a new member's first
// record, beside a member with a backlog that takes 100 ms per record.
func BenchmarkJoinBesideSlowMember(b *testing.B) {
	c := clienttest.Start(b).Client(b)
	topicOf(b, c, 4)
	write(b, c, 97, 0, 5000)
	for i := 0; b.Loop(); i++ {
		slow := newMember(b, c, fmt.Sprint("g", i), client.GroupConfig{})
		joiner := newMember(b, c, fmt.Sprint("g", i), client.GroupConfig{})
		ctx, stop := context.WithCancelCause(b.Context())
		join := sync.OnceFunc(func() {
			go joiner.Records(ctx)(func(_ client.Record, err error) bool { stop(err); return false })
		})
		for range slow.Records(ctx) {
			join()
			_ = pause.For(ctx, 100*time.Millisecond)
		}
		if err := context.Cause(ctx); !errors.Is(err, context.Canceled) {
			b.Fatal(err)
		}
	}
}

func TestEachIterationHasItsOwnEnd(t *testing.T) {
	t.Parallel()
	_, c := startOrders(t, 1, 3)
	m := newMember(t, c, "bills", client.GroupConfig{ExitAtEnd: true})
	expectValues(t, m, 2, "0 1")
	write(t, c, 1, 3, 5)
	expectValues(t, m, 0, "1 2 3 4")
}

func TestPortableCursorIsExactWithinAPage(t *testing.T) {
	t.Parallel()
	_, c := startOrders(t, 1, 3)
	consumer, err := c.Consume("orders", client.ConsumeConfig{})
	requireOK(t, err)
	for range consumer.Records(t.Context()) {
		break
	}
	cursor, err := consumer.PortableCursor(t.Context())
	requireOK(t, err)
	_, err = c.Groups().ResetGroup(t.Context(), &v1.ResetGroupRequest{
		Topic: "orders", Group: "bills", To: &v1.ResetGroupRequest_Cursor{Cursor: cursor},
	})
	requireOK(t, err)
	expectValues(t, newMember(t, c, "bills", client.GroupConfig{ExitAtEnd: true}), 2, "1 2")
}
