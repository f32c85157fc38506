package admission

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
)

// drain receives pages of one batch, and returns how many it got before ctx ended.
func (r *pageReader) drain(ctx context.Context, pages int, perPage time.Duration) (got int) {
	for got < pages && ctx.Err() == nil {
		if bytes := r.read(ctx, 1); bytes > 0 {
			<-time.After(perPage)
			r.ticket.Sent(ctx, bytes)
			got++
		}
	}
	r.ticket.ReleaseResponse()
	return got
}

func TestFastReplayContinuesBesideStalledReaders(t *testing.T) {
	inv.Covers(t, "INV-L4")
	for _, user := range []string{"", "shared"} {
		synctest.Test(t, func(t *testing.T) {
			c := New(Config{}, Deps{})
			ctx, cancel := context.WithTimeout(t.Context(), 15*time.Second)
			defer cancel()
			var stalled sync.WaitGroup
			for i := range 400 {
				stalled.Go(func() {
					<-time.After(time.Second + time.Duration(i)*time.Millisecond)
					r := newPageReader(c, user, 1, 1<<20)
					r.drain(ctx, 6, time.Millisecond) // into its socket buffers
					<-time.After(2 * time.Second)     // so that all have a streak when the shortage begins
					r.drain(ctx, 1, 30*time.Second)
				})
			}
			fast, got := newPageReader(c, user, 1, 1<<20), 0
			for range 500 {
				got += fast.drain(ctx, 1, time.Millisecond)
				<-time.After(20 * time.Millisecond) // it holds nothing until its next request
			}
			if got != 500 {
				t.Errorf("user %q: the fast reader got %d of 500 pages", user, got)
			}
			stalled.Wait()
		})
	}
}

func TestFastReplayQueuesOnlyOnceWithSlowReaders(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := New(Config{}, Deps{})
		stop := startSlowReaders(t, c, "", 400, 1, 1<<20)
		ctx, cancel := context.WithTimeout(t.Context(), 15*time.Second)
		defer cancel()
		got := newPageReader(c, "", 1, 1<<20).drain(ctx, 500, 10*time.Millisecond)
		if starved := stop(); got != 500 || starved > 0 {
			t.Errorf("the fast reader got %d of 500 pages, and %d others got nothing", got, starved)
		}
		c.responses.forgetStreaks(time.Now().Add(2 * streakMemory))
		if len(c.responses.streaks) > 0 {
			t.Error("a streak is never forgotten")
		}
	})
}

func TestFastReadersDoNotStarveTheQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := New(Config{}, Deps{})
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		var fast sync.WaitGroup
		for range 180 { // more than fit the share, but all would fit by overtaking
			fast.Go(func() { newPageReader(c, "", 1, 1<<20).drain(ctx, 1000, 200*time.Millisecond) })
			<-time.After(7 * time.Millisecond)
		}
		if newPageReader(c, "", 1, 8<<20).read(ctx, 1) == 0 {
			t.Error("a new reader got nothing")
		}
		cancel()
		fast.Wait()
	})
}
