package refresh

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/storage"
)

func TestWaitersShareReadsThatStartAfterThem(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var written, seen, reads atomic.Int64
		s := New(Config{Interval: 100 * time.Millisecond, Timeout: time.Second}, func(context.Context) error {
			reads.Add(1)
			at := written.Load()
			<-time.After(30 * time.Millisecond)
			seen.Store(at)
			return nil
		})
		ctx, stop := context.WithCancel(t.Context())
		go s.Run(ctx)
		var waiters sync.WaitGroup
		for range 1000 { // one second
			<-time.After(time.Millisecond)
			want := written.Add(1)
			waiters.Go(func() {
				if err := s.Wait(ctx); err != nil || seen.Load() < want {
					t.Errorf("waited for write %d, and saw %d: %v", want, seen.Load(), err)
				}
			})
		}
		waiters.Wait()
		if n := reads.Load(); n > 11 {
			t.Errorf("%d reads in a second", n)
		}
		stop()
		synctest.Wait()
		if err := s.Wait(t.Context()); !errors.Is(err, storage.ErrUnavailable) {
			t.Errorf("after Run has ended: %v", err)
		}
	})
}
