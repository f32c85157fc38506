package client

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/codec"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/storage/batch"
)

// fakeGroup adds a group with one member to a fake with one range, and serves it without a network.
// The records are their offsets, each in its own batch, and all in one page.
type fakeGroup struct {
	malachiv1connect.UnimplementedGroupServiceHandler
	*fake

	mux         http.ServeMux
	interrupted bool
	joins       int
	committed   uint64
	refusals    int      // of the next announcements
	announced   []uint64 // including the refused ones
	crashes     uint32   // at the first record
	evicted     bool     // until the next join
	down        bool
	generation  uint64
}

func startFakeGroup(t *testing.T, records int, cfg GroupConfig) (*fakeGroup, *Member) {
	t.Helper()
	g, s := &fakeGroup{fake: newFake(0)}, connect.NewServer()
	malachiv1connect.RegisterGroupServiceHandler(s, g)
	malachiv1connect.RegisterFetchServiceHandler(s, g)
	malachiv1connect.RegisterProduceServiceHandler(s, g)
	connecthttp.Mount(&g.mux, s, connecthttp.WithCodecs(codec.New()))
	c := open(t, "http://fake", func(cfg *Config) { cfg.HTTPClient = &http.Client{Transport: g} })
	for i := range records {
		if err := c.Produce(t.Context(), "t", Record{Value: fmt.Append(nil, i)}); err != nil {
			t.Fatal(err)
		}
	}
	cfg.ExitAtEnd = true
	m, err := c.ConsumeGroup("t", "g", cfg)
	if err != nil {
		t.Fatal(err)
	}
	return g, m
}

func (g *fakeGroup) RoundTrip(r *http.Request) (*http.Response, error) {
	w, down := httptest.NewRecorder(), false
	g.set(func() { down = g.down })
	if down {
		return nil, syscall.ECONNREFUSED
	}
	g.mux.ServeHTTP(w, r)
	return w.Result(), nil
}

// GetRoutes accepts any name, so that a dead-letter topic exists.
func (g *fakeGroup) GetRoutes(
	ctx context.Context, _ *malachiv1.GetRoutesRequest,
) (*malachiv1.GetRoutesResponse, error) {
	return g.fake.GetRoutes(ctx, &malachiv1.GetRoutesRequest{Topic: "t"})
}

const fakeLeaseMs = 600_000

func (g *fakeGroup) commitLocked(cursor string, delivered []*malachiv1.Delivered) {
	offset, _ := strconv.ParseUint(cursor, 10, 64) // an empty cursor commits nothing
	g.committed = max(g.committed, offset)
	for _, d := range delivered {
		g.committed = max(g.committed, d.GetOffset())
	}
}

func (g *fakeGroup) Poll(_ context.Context, r *malachiv1.PollRequest) (*malachiv1.PollResponse, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.commitLocked(r.GetWorked(), r.GetDelivered())
	page, from := &malachiv1.FetchResponse{Cursor: fmt.Sprint(g.committed)}, g.committed
	if r.GetCursor() != "" {
		from, _ = strconv.ParseUint(r.GetCursor(), 10, 64)
	}
	if r.GetMember() == "" {
		g.joins++
		g.evicted = false
	} else {
		for _, b := range g.ranges[0].batches {
			if h, _ := batch.ParseHeader(b); uint64(h.Base) >= from {
				page.Batches = append(page.Batches, &malachiv1.RawBatch{Data: b})
			}
		}
		page.Cursor, page.AtTail = fmt.Sprint(g.ranges[0].end), new(len(page.Batches) == 0)
	}
	if r.GetEncoding() == malachiv1.Encoding_DATA {
		wrap := func(b []byte) *malachiv1.Payload { return &malachiv1.Payload{Form: &malachiv1.Payload_Data{Data: b}} }
		for p := (pageReader{batches: page.Batches}); p.readItem(); {
			record := &malachiv1.FetchedRecord{Key: wrap(p.record.Key), Value: wrap(p.record.Value)}
			page.Records = append(page.Records, record)
		}
		page.Batches, page.Spans = nil, []*malachiv1.RecordSpan{{Offset: from, Records: int32(len(page.Records))}}
	}
	return &malachiv1.PollResponse{
		Member: "m", Page: page, AliveMs: fakeLeaseMs, Assignment: g.describeLocked(),
	}, nil
}

func (g *fakeGroup) describeLocked() *malachiv1.Assignment {
	return &malachiv1.Assignment{
		Interrupted: g.interrupted, Generation: g.generation, Version: g.generation,
		Ranges: []*malachiv1.AssignedRange{{Interrupted: g.interrupted}},
	}
}

func (g *fakeGroup) Heartbeat(context.Context, *malachiv1.HeartbeatRequest) (*malachiv1.HeartbeatResponse, error) {
	return &malachiv1.HeartbeatResponse{AliveMs: fakeLeaseMs}, nil
}

func (g *fakeGroup) Commit(_ context.Context, r *malachiv1.CommitRequest) (*malachiv1.CommitResponse, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.evicted {
		return nil, detailed(connect.CodeFailedPrecondition, malachiv1.Reason_MEMBER_GONE)
	}
	if r.GetAttempt() != nil {
		g.announced = append(g.announced, r.GetAttempt().GetOffset())
		if g.refusals--; g.refusals >= 0 {
			return nil, detailed(connect.CodeUnavailable, malachiv1.Reason_UNAVAILABLE)
		}
	}
	g.commitLocked(r.GetCursor(), r.GetDelivered())
	if g.committed > 0 {
		g.crashes = 0
	}
	return &malachiv1.CommitResponse{AliveMs: fakeLeaseMs, Crashes: g.crashes, Assignment: g.describeLocked()}, nil
}

func (g *fakeGroup) Leave(_ context.Context, r *malachiv1.LeaveRequest) (*malachiv1.LeaveResponse, error) {
	g.set(func() { g.commitLocked(r.GetCursor(), r.GetDelivered()) })
	return &malachiv1.LeaveResponse{}, nil
}

func TestMemberReadsARangeThatItGetsAfterItsLastPage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g, m := startFakeGroup(t, 1, GroupConfig{})
		err := m.Handle(t.Context(), HandleConfig{}, func(ctx context.Context, r Record) error {
			if string(r.Value) != "0" {
				return nil
			}
			synctest.Wait() // for the last page
			g.set(func() { g.generation++ })
			return m.client.Produce(ctx, "t", Record{Value: []byte("of the new range")})
		})
		if err != nil || g.committed != 2 {
			t.Errorf("committed %d: %v", g.committed, err)
		}
	})
}

func TestWorkTimeoutRestartsForEachAttempt(t *testing.T) {
	const timeout = 10 * time.Second
	for attemptTime, joins := range map[time.Duration]int{timeout - time.Second: 1, timeout + time.Second: 2} {
		synctest.Test(t, func(t *testing.T) {
			g, m := startFakeGroup(t, 1, GroupConfig{WorkTimeout: timeout, OnLost: func(error) {}})
			attempts := 0
			cfg := HandleConfig{MinBackoff: 4 * timeout} // the backoff does not count either
			err := m.Handle(t.Context(), cfg, func(ctx context.Context, _ Record) error {
				if attempts++; attempts > 2 {
					return nil
				}
				took := timeout - time.Second
				if attempts == 2 {
					took = attemptTime
				}
				return errors.Join(pause.For(ctx, took), errors.ErrUnsupported)
			})
			if err != nil || g.joins != joins || g.committed != 1 {
				t.Errorf("with an attempt of %v: %d joins, want %d; %d committed; %v",
					attemptTime, g.joins, joins, g.committed, err)
			}
		})
	}
}

func TestTemporaryFailureOfPrecautionIsRetried(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		flushes := 0
		g, m := startFakeGroup(t, 2, GroupConfig{BeforeCommit: func() error {
			if flushes++; flushes == 1 {
				return errors.ErrUnsupported
			}
			return nil
		}})
		g.interrupted, g.refusals = true, 2
		var handled []string
		err := m.Handle(t.Context(), HandleConfig{DeadLetterTopic: "dead"}, func(_ context.Context, r Record) error {
			handled = append(handled, string(r.Value))
			return nil
		})
		if err != nil || !slices.Equal(handled, []string{"0", "1"}) || g.committed != 2 {
			t.Errorf("handled %q, committed %d: %v", handled, g.committed, err)
		}
		if want := []uint64{0, 0, 0, 1}; !slices.Equal(g.announced, want) {
			t.Errorf("announced %v, want %v", g.announced, want)
		}
	})
}

func TestBatchesKeepOrderAroundDamagedBatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g, m := startFakeGroup(t, 5, GroupConfig{})
		damaged := g.ranges[0].batches[2]
		damaged[len(damaged)-1] ^= 1
		var got []string
		for records, err := range m.Batches(t.Context(), BatchConfig{}) {
			text := ""
			if e, ok := errors.AsType[*BatchError](err); ok {
				text = fmt.Sprint("damaged ", e.Base)
			} else if err != nil {
				t.Fatal(err)
			}
			for _, r := range records {
				text += string(r.Value)
			}
			got = append(got, text)
		}
		if want := []string{"01", "damaged 2", "34"}; !slices.Equal(got, want) || g.committed != 5 {
			t.Errorf("got %q, want %q; %d committed", got, want, g.committed)
		}
	})
}

func TestSuccessDuringEvictionCountsUnlessOutputIsBuffered(t *testing.T) {
	for want, flush := range map[string]func() error{"01": nil, "001": func() error { return nil }} {
		synctest.Test(t, func(t *testing.T) {
			g, m := startFakeGroup(t, 2, GroupConfig{BeforeCommit: flush, OnLost: func(error) {}})
			g.interrupted = true
			handled := ""
			err := m.Handle(
				t.Context(),
				HandleConfig{DeadLetterTopic: "dead"},
				func(_ context.Context, r Record) error {
					if handled += string(r.Value); handled == "0" {
						g.set(func() { g.evicted, g.crashes = true, 1 })
					}
					return nil
				},
			)
			if err != nil || handled != want || g.joins != 2 || g.committed != 2 {
				t.Errorf("handled %q, want %q; %d joins, %d committed: %v", handled, want, g.joins, g.committed, err)
			}
		})
	}
}

func TestLeaveRetriesForOneSessionAfterItsFlush(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const session, flushTime = 45 * time.Second, time.Minute
		g, m := startFakeGroup(t, 2, GroupConfig{
			Session: session, BeforeCommit: func() error { return pause.For(t.Context(), flushTime) },
		})
		for range m.Records(t.Context()) {
			m.Stop()
		}
		g.set(func() { g.down = true })
		start := time.Now()
		err := m.Leave(t.Context())
		if took := time.Since(start); took != flushTime+session || !hasReason(err, malachiv1.Reason_UNAVAILABLE) {
			t.Errorf("Leave returned after %v of simulated time: %v", took, err)
		}
	})
}
