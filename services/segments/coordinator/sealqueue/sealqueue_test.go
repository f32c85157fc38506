package sealqueue

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/storage"
)

func TestAwaitedSealsRunFirstAndBlockedSealsLast(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := New(1)
		var mu sync.Mutex
		var came []uint32
		enter := func(id uint32, again bool) {
			go func() {
				if d.Acquire(t.Context(), storage.RangeID{Seq: id}, again) == nil {
					mu.Lock()
					came = append(came, id)
					mu.Unlock()
					d.Release()
				}
			}()
			<-time.After(time.Second)
		}
		if err := d.Acquire(t.Context(), storage.RangeID{}, false); err != nil {
			t.Fatal(err)
		}
		gone, cancel := context.WithCancel(t.Context())
		go func() { _ = d.Acquire(gone, storage.RangeID{Seq: 9}, false) }()
		enter(1, true)
		enter(2, false)
		enter(3, false)
		d.Prioritize(storage.RangeID{Seq: 3})
		d.Prioritize(storage.RangeID{Seq: 4})
		enter(4, false)
		cancel()
		<-time.After(time.Second)
		d.Release()
		<-time.After(time.Second)
		mu.Lock()
		defer mu.Unlock()
		d.mu.Lock()
		defer d.mu.Unlock()
		if got := fmt.Sprint(came); got != "[3 4 2 1]" || d.free != 1 {
			t.Errorf("they came as %s, %d places are free", got, d.free)
		}
	})
}
