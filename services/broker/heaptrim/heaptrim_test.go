package heaptrim

import (
	"context"
	"runtime"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

func TestOnlyAnIdleHeapThatHasGrownIsTrimmed(t *testing.T) {
	const samples = 80
	for name, c := range map[string]struct {
		live, perInterval, appends uint64
		cpu                        time.Duration
		want                       int
	}{
		"busy":                {live: 40 << 20, perInterval: idleBytes, want: 0},
		"busy follower":       {live: 40 << 20, appends: 1, want: 0},
		"serving reads":       {live: 40 << 20, cpu: idleCPU, want: 0},
		"idle":                {live: 40 << 20, perInterval: 0, want: 1},
		"slowly growing":      {live: 40 << 20, perInterval: 1 << 20, want: 8},
		"large, same garbage": {live: 1 << 30, perInterval: 1 << 20, want: 1},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, stop := context.WithCancel(t.Context())
			defer stop()
			heap, reads, trims := usage{retained: 4 * c.live}, 0, 0
			trimWhenIdle(ctx, func() usage {
				if reads++; reads == samples {
					stop()
				}
				heap.cpu += c.cpu
				heap.appended += c.appends
				heap.allocated += c.perInterval
				heap.retained += c.perInterval
				return heap
			}, func() { heap.retained, trims = c.live, trims+1 })
			if trims != c.want {
				t.Errorf("%s: %d trims, want %d", name, trims, c.want)
			}
		})
	}
}

func TestTrimReleasesPooledBuffers(t *testing.T) {
	const size = 64 << 20
	var pool sync.Pool
	buffer := new([size]byte)
	before := readUsage(0)
	pool.Put(buffer)
	trim()
	if after := readUsage(0); before.allocated < size || after.retained > before.retained-size/2 {
		t.Errorf("before the trim %+v, after it %+v", before, after)
	}
	runtime.KeepAlive(&pool)
}
