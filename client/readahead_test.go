package client

import (
	"context"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/codec"
	"github.com/malachilog/malachi/internal/pause"
)

// readChain reads pages that take a second each, and returns how many were in flight at each step.
// Every page announces its cursor plus "a", but the fifth is retried and ends elsewhere.
func readChain(t *testing.T, quick, work time.Duration) (inFlight []int32) {
	var open atomic.Int32
	fetch := func(ctx context.Context, cursor string, _ bool) string {
		open.Add(1)
		defer open.Add(-1)
		ctx.Value(onNextCursor{}).(func(string))(cursor + "a")
		_ = pause.For(ctx, time.Second)
		return cursor
	}
	r := readAhead[string]{quick: quick}
	defer r.drop()
	const path = "aaaabaaaa"
	for i := range path {
		ready := r.request(t.Context(), path[:i], fetch)
		synctest.Wait()
		inFlight = append(inFlight, open.Load())
		<-time.After(work)
		if got := r.take(isClosed(ready)); got != path[:i] {
			t.Fatalf("got the page at %q instead of %q", got, path[:i])
		}
	}
	return inFlight
}

func TestPagesAheadAreUsedOnlyAtTheirCursor(t *testing.T) {
	inv.Covers(t, "INV-C9")
	synctest.Test(t, func(t *testing.T) {
		if got := readChain(t, time.Minute, 0); slices.Max(got) != maxPagesAhead {
			t.Errorf("pages in flight: %v", got)
		}
	})
}

func TestSlowLinkOrReaderGetsOnePageAhead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		got := slices.Concat(readChain(t, time.Millisecond, 0), readChain(t, time.Minute, time.Hour))
		if slices.Max(got) != 1 {
			t.Errorf("pages in flight: %v", got)
		}
	})
}

func TestAnnouncementReachesTheCaller(t *testing.T) {
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set(codec.NextCursorHeader, "next")
	}))
	defer s.Close()
	c, got := open(t, s.URL, func(cfg *Config) { cfg.HTTPClient = s.Client() }), ""
	ctx := context.WithValue(t.Context(), onNextCursor{}, func(cursor string) { got = cursor })
	_, err := c.brokers.all[0].fetch.Fetch(ctx, &malachiv1.FetchRequest{})
	if got != "next" {
		t.Errorf("got %q: %v", got, err)
	}
}

// slowBacklog is a distant broker whose responses share a link. That has time for one page of the
// default size, but not for two. The length of a cursor is the number of its page.
type slowBacklog struct {
	malachiv1connect.FetchServiceClient
	malachiv1connect.GroupServiceClient
	firstSize int32 // of the first page; the others are full
	link      chan struct{}
	timeouts  atomic.Int32
}

const backlogPages = 8

func (s *slowBacklog) GetCursor(context.Context, *malachiv1.GetCursorRequest) (*malachiv1.GetCursorResponse, error) {
	return &malachiv1.GetCursorResponse{Cursor: "p"}, nil
}

func (s *slowBacklog) Fetch(ctx context.Context, r *malachiv1.FetchRequest) (*malachiv1.FetchResponse, error) {
	size, next := r.GetMaxBytes(), r.GetCursor()+"p"
	switch next {
	case "p":
		size = 0
	case "pp":
		size = s.firstSize
	case strings.Repeat("p", backlogPages):
		return &malachiv1.FetchResponse{Cursor: r.GetCursor(), AtTail: new(true)}, nil
	}
	if pause.For(ctx, 2*distantAbove) == nil && size > 0 {
		ctx.Value(onNextCursor{}).(func(string))(next)
	}
	for ; size > 0 && ctx.Err() == nil; size -= 64 << 10 {
		s.link <- struct{}{}
		_ = pause.For(ctx, 100*time.Millisecond)
		<-s.link
	}
	if ctx.Err() != nil {
		s.timeouts.Add(1)
		return nil, ctx.Err()
	}
	return &malachiv1.FetchResponse{Cursor: next}, nil
}

func (s *slowBacklog) Poll(ctx context.Context, r *malachiv1.PollRequest) (*malachiv1.PollResponse, error) {
	page, err := s.Fetch(ctx, &malachiv1.FetchRequest{Cursor: r.GetCursor(), MaxBytes: r.GetMaxBytes()})
	return &malachiv1.PollResponse{Member: "m", Page: page, AliveMs: fakeLeaseMs}, err
}

func (s *slowBacklog) Commit(context.Context, *malachiv1.CommitRequest) (*malachiv1.CommitResponse, error) {
	return &malachiv1.CommitResponse{AliveMs: fakeLeaseMs}, nil
}

func (s *slowBacklog) Heartbeat(context.Context, *malachiv1.HeartbeatRequest) (*malachiv1.HeartbeatResponse, error) {
	return &malachiv1.HeartbeatResponse{AliveMs: fakeLeaseMs}, nil
}

func TestBacklogIsReadOverALinkThatFitsOnePage(t *testing.T) {
	for _, firstSize := range []int32{0, 128 << 10} {
		synctest.Test(t, func(t *testing.T) {
			s := &slowBacklog{firstSize: firstSize, link: make(chan struct{}, 1)}
			c := open(t, "http://slow", func(*Config) {})
			c.brokers.all = []*server{{fetch: s, groups: s, produce: &distantServer{}, access: pingTarget{}}}
			consumer, _ := c.Consume("t", ConsumeConfig{ExitAtEnd: true})
			for _, err := range consumer.Records(t.Context()) {
				t.Errorf("consumer, after a page of %d bytes: %v", firstSize, err)
			}
			member, _ := c.ConsumeGroup("t", "g", GroupConfig{ExitAtEnd: true})
			for _, err := range member.Records(t.Context()) {
				t.Errorf("member, after a page of %d bytes: %v", firstSize, err)
			}
			if n := s.timeouts.Load(); firstSize == 0 && n > 0 {
				t.Errorf("%d timeouts, although no page suggested a fast link", n)
			}
		})
	}
}
