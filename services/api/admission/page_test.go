package admission

import (
	"context"
	"fmt"
	"math"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

// pageReader reads pages of whole batches, as the fetch service does.
type pageReader struct {
	ticket     *Ticket
	topic      storage.TopicUID
	batchBytes int
}

func newPageReader(c *Controller, user string, topic byte, batchBytes int) *pageReader {
	t := &Ticket{controller: c, pass: fixedTerms{Account: Account{Owner: user}}}
	t.call = Call{Peer: fmt.Sprintf("%p", t), ResponseCost: 2, Timeout: time.Second}
	t.reader.peer = t.call.Peer
	t.adoptTerms()
	return &pageReader{t, storage.TopicUID{1, topic}, batchBytes}
}

// read returns the size of a page of up to maxBytes, or 0 if it has timed out.
func (r *pageReader) read(ctx context.Context, maxBytes int) (bytes int) {
	r.ticket.ReleaseResponse()
	p := r.ticket.BeginPage(r.topic)
	defer p.End()
	for {
		limit := min(p.Limit(), maxBytes)
		for bytes < limit && r.ticket.ReserveResponse(r.ticket.CostOf(r.batchBytes)) {
			bytes += r.batchBytes
		}
		if bytes > 0 || !p.AwaitMemory(ctx) {
			return bytes
		}
	}
}

// startSlowReaders starts readers that receive 1 MB/s. stop returns how many of them got nothing.
func startSlowReaders(t *testing.T, c *Controller, user string, n, topics, batchBytes int) (stop func() int) {
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	received := make([]int, n)
	for i := range n {
		running.Go(func() {
			r := newPageReader(c, user, byte(1+i%topics), batchBytes)
			defer r.ticket.ReleaseResponse()
			for ctx.Err() == nil {
				bytes := r.read(ctx, 4<<20)
				received[i] += bytes
				<-time.After(time.Duration(bytes) * time.Microsecond)
				r.ticket.Sent(ctx, bytes)
			}
		})
		<-time.After(time.Millisecond)
	}
	return func() (starved int) {
		cancel()
		running.Wait()
		for _, bytes := range received {
			if bytes == 0 {
				starved++
			}
		}
		return starved
	}
}

func TestSlowReadersDelayOnlyTheReplaysOfTheirTopic(t *testing.T) {
	inv.Covers(t, "INV-L4")
	for _, user := range []string{"", "shared"} {
		synctest.Test(t, func(t *testing.T) {
			c := New(Config{}, Deps{})
			stop := startSlowReaders(t, c, user, 400, 1, 1<<20)
			for range 20 {
				for name, r := range map[string]*pageReader{
					"another topic": newPageReader(c, user, 0, 8<<20), "the tail": newPageReader(c, user, 1, 100<<10),
				} {
					r.ticket.call.Timeout = 0
					if r.read(t.Context(), 1) == 0 {
						t.Errorf("user %q: a reader of %s would have to wait", user, name)
					}
					r.ticket.ReleaseResponse()
				}
				<-time.After(time.Second)
			}
			if s := c.ListShortages()["responses"]; s.Calls == 0 || s.Topic != (storage.TopicUID{1, 1}) {
				t.Errorf("user %q: the shortage is reported as %+v", user, s)
			}
			if starved := stop(); starved > 0 || c.responses.reserved() != 0 || len(c.responses.pages) != 0 {
				t.Errorf("user %q: %d readers got nothing; still reserved: %v", user, starved, c.Reserved())
			}
		})
	}
}

func TestSmallerPagesDoNotStarveALargeBatch(t *testing.T) {
	inv.Covers(t, "INV-L4")
	for _, c := range []struct {
		slowTopics int
		topic      byte
	}{{1, 1}, {200, 0}} {
		synctest.Test(t, func(t *testing.T) {
			controller := New(Config{}, Deps{})
			stop := startSlowReaders(t, controller, "", 400, c.slowTopics, 1<<20)
			<-time.After(10 * time.Second) // the large pages from before the shortage have been sent
			if newPageReader(controller, "", c.topic, 8<<20).read(t.Context(), 1) == 0 {
				t.Errorf("%+v: the large batch was not read", c)
			}
			if starved := stop(); starved > 0 {
				t.Errorf("%+v: %d readers got nothing", c, starved)
			}
		})
	}
}

func TestPagesShrinkOnlyWhileMemoryIsShort(t *testing.T) {
	c := New(Config{}, Deps{})
	var all []*pageReader
	for i := range 300 {
		r := newPageReader(c, "", 1, 16<<10)
		r.ticket.call.Timeout = 0
		if bytes := r.read(t.Context(), 8<<20); bytes == 0 || (bytes == 8<<20) != (i < 8) {
			t.Fatalf("reader %d got %d bytes", i, bytes)
		}
		all = append(all, r)
	}
	next := all[0].ticket.BeginPage(all[0].topic)
	if !next.IsResponseFull() {
		t.Error("a response of several pages does not shrink")
	}
	for _, r := range all[1:] {
		r.ticket.ReleaseResponse()
	}
	if next.Limit() != math.MaxInt || next.IsResponseFull() {
		t.Errorf("after the shortage, the limit is %d", next.Limit())
	}
}

func TestAPageKeepsOnlyWhatItHasCopied(t *testing.T) {
	c := New(Config{}, Deps{})
	r := newPageReader(c, "", 1, 0)
	r.ticket.Scratch(100)
	p := r.ticket.BeginPage(r.topic)
	r.ticket.Scratch(1 << 20)
	p.Keep(1000)
	p.End()
	if held, buffers := c.responses.reserved(), len(r.ticket.response.releases); held != 1200 || buffers != 1 {
		t.Errorf("%d bytes and %d buffers are held, want 1200 and 1", held, buffers)
	}
}
