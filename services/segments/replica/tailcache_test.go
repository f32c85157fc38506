package replica

import (
	"fmt"
	"testing"

	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/storage"
)

func TestTailIsReadableBeforeSegmentFileIsWritten(t *testing.T) {
	c := newCluster(t, 3, Config{})
	p := c.brokers[0]
	seg := c.open(2, 1, 2, 3)
	c.must(p, seg, "0")
	testwait.Until(c.t, "the file has the first record", func() bool {
		info, err := p.store.Info(id)
		return err == nil && info.Written == 1
	})
	back := make(chan struct{})
	p.late.Store(&back)
	for i := 1; i < 10; i++ {
		c.must(p, seg, fmt.Sprint(i))
	}
	read := func(what string) {
		t.Helper()
		for _, b := range c.brokers {
			n := storage.Offset(0)
			for n < 10 {
				got, end, err := b.router.Read(t.Context(), seg, n, 1<<20, nil)
				if err != nil || len(got) == 0 || got[0].Header.Base != n || end != 10 {
					t.Fatalf("%s, broker %d at %d: %d batches below %d, %v", what, b.id, n, len(got), end, err)
				}
				n = got[len(got)-1].Header.End().Next()
			}
		}
	}
	read("before it is written")
	p.late.Store(nil)
	close(back)
	testwait.Until(c.t, "it is written, and let go of", func() bool {
		p.runMaintenance()
		one := p.findPrimary(id)
		one.mu.Lock()
		defer one.mu.Unlock()
		return len(one.tailCache.batches) == 0 && one.tailCache.bytes == 0
	})
	read("from the file")
}

func TestWaitingReaderWakesWhenSegmentOpens(t *testing.T) {
	c := newCluster(t, 1, Config{})
	wake := make(chan struct{}, 1)
	early := c.brokers[0].Watch(id, tasks.Signal(wake))
	seg := c.open(1, 1)
	<-wake
	early()
	defer c.brokers[0].Watch(id, tasks.Signal(wake))()
	c.must(c.brokers[0], seg, "0")
	<-wake
	if len(c.brokers[0].expected) != 0 {
		t.Error("a waiter remains")
	}
}
