package sim

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"path"
	"strings"
	"sync"
	"time"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

const (
	burstRecords, burstKeys = 1024, 16
	// A page of burstPageRecords is large enough for its broker to announce the next page.
	burstRecordBytes, burstPageRecords = 2 << 10, 72
	// A page takes longer to arrive than to handle, so that the member reads ahead. The producer is
	// faster still, so that pages are full.
	burstPageTime, burstCallTime = 200 * time.Millisecond, 20 * time.Millisecond
)

// overlaps is a client's transport, and notes which operations were in progress at the same time.
// It delays the body of each response, as a distant broker would.
type overlaps struct {
	next http.RoundTripper

	mu     sync.Mutex
	active map[string]int
	seen   map[[2]string]bool
}

func (o *overlaps) begin(operation string) (end func()) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for other, n := range o.active {
		if n > 0 {
			o.seen[[2]string{operation, other}] = true
		}
	}
	o.active[operation]++
	return func() {
		o.mu.Lock()
		defer o.mu.Unlock()
		o.active[operation]--
	}
}

func (o *overlaps) hasSeen(a, b string) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.seen[[2]string{a, b}] || o.seen[[2]string{b, a}]
}

func (o *overlaps) RoundTrip(req *http.Request) (*http.Response, error) {
	method, delay := path.Base(req.URL.Path), burstCallTime
	if method == "Poll" {
		delay = burstPageTime
	}
	end := o.begin(method)
	res, err := o.next.RoundTrip(req)
	if err != nil {
		end()
		return nil, err
	}
	arrived := make(chan struct{})
	time.AfterFunc(delay, func() {
		end()
		close(arrived)
	})
	res.Body = delayedBody{res.Body, arrived}
	return res, nil
}

type delayedBody struct {
	io.ReadCloser
	arrived <-chan struct{}
}

func (b delayedBody) Read(p []byte) (int, error) {
	<-b.arrived
	return b.ReadCloser.Read(p)
}

// sustainBurst writes full batches while a member handles their records concurrently. Each record
// must be handled once and in the order of its key.
func (r *run) sustainBurst(s step) string {
	r.finishCalls()
	r.heal(nil)
	// With one range and one lane, concurrent Produce calls are the pipelined batches of that lane.
	t, remove := r.createOwn(number(s[1]), &v1.PolicySettings{SegmentMaxBytes: new(uint64(1 << 20))})
	defer remove()
	calls := &overlaps{next: r.world.HTTPClient().Transport, active: map[string]int{}, seen: map[[2]string]bool{}}
	sdk := r.newClientOf(adminUser, client.Config{
		Compression: "none", Lanes: 1, MaxBatchRecords: 8, HTTPClient: &http.Client{Transport: calls},
	})
	var producer sync.WaitGroup
	producer.Go(func() {
		ctx := r.newContext()
		for n := range burstRecords {
			record := client.Record{
				Key:   fmt.Append(nil, n%burstKeys),
				Value: fmt.Appendf(nil, "%*d", burstRecordBytes, n),
			}
			r.must(sdk.ProduceAsync(ctx, t.Name, record, func(result client.Result) { r.must(result.Err) }))
		}
		r.must(sdk.Flush(ctx))
	})
	// The first member stops with pages in flight. The second must continue exactly at its commit.
	handled := &burstProgress{}
	r.handleBurst(sdk, t.Name, calls, handled, burstRecords/2+r.rng.IntN(burstRecords/4))
	producer.Wait()
	r.handleBurst(sdk, t.Name, calls, handled, 0)
	r.must(sdk.Close(r.newContext()))
	if handled.total != burstRecords {
		r.violate("burst", "%d of %d records were handled", handled.total, burstRecords)
	}
	for _, pair := range [][2]string{
		{"Produce", "Produce"}, {"Produce", "Poll"}, {"Poll", "Poll"},
		{"handler", "handler"}, {"Commit", "handler"}, {"Commit", "Poll"},
	} {
		if !calls.hasSeen(pair[0], pair[1]) {
			r.violate("burst", "no %s has overlapped a %s, so the step has not tested that", pair[0], pair[1])
		}
	}
	return ""
}

// burstProgress counts the handled records.
type burstProgress struct {
	mu    sync.Mutex
	byKey [burstKeys]int
	total int
}

// handleBurst runs a member until it gets the record stopAt or, if that is 0, to the topic's end.
func (r *run) handleBurst(sdk *client.Client, topic string, calls *overlaps, handled *burstProgress, stopAt int) {
	member, err := sdk.ConsumeGroup(topic, nativeGroup, client.GroupConfig{
		MaxRecords: burstPageRecords, CommitEvery: burstCallTime, ExitAtEnd: stopAt == 0,
	})
	r.must(err)
	handle := func(_ context.Context, record client.Record) error {
		defer calls.begin("handler")()
		n := number(strings.TrimSpace(string(record.Value)))
		if stopAt > 0 && n == stopAt {
			member.Stop()
		}
		r.world.Sleep(time.Duration(1+n%7*3) * time.Millisecond) // records finish out of order
		handled.mu.Lock()
		defer handled.mu.Unlock()
		key := n % burstKeys
		if want := handled.byKey[key]*burstKeys + key; n != want {
			r.violate("burst", "the member has handled record %d of %s, but %d is next for its key", n, topic, want)
		}
		handled.byKey[key]++
		handled.total++
		return nil
	}
	r.must(member.Handle(r.newContext(), client.HandleConfig{Concurrency: burstKeys / 2}, handle))
}
