// Package heaptrim returns the garbage of an idle process to the operating system. The runtime
// keeps memory up to its next collection target, which is four times the live heap for a broker.
//
// Run starts no goroutines.
package heaptrim

import (
	"context"
	"os"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"syscall"
	"time"

	"github.com/malachilog/malachi/internal/pause"
)

const (
	// A process is idle if it appends nothing, and stays below idleBytes of allocations and idleCPU
	// in one interval. Raft heartbeats and gossip alone take about a quarter of each.
	interval  = 3 * time.Second
	idleBytes = 12 << 20
	idleCPU   = interval / 6
	// minGrowth is the least growth since the last trim that is worth another.
	minGrowth = 8 << 20
)

// usage is a sample of the process's counters. Sizes are in bytes.
type usage struct {
	appended  uint64 // to the journal; a busy follower allocates little
	allocated uint64 // since the start
	retained  uint64 // mapped and not released

	cpu time.Duration // reads reuse their buffers, so only this shows them
}

// Run trims the heap whenever the process is idle, until ctx is done. It returns at once if the
// operator has set GOGC. appended counts the bytes that the process has appended.
func Run(ctx context.Context, appended func() uint64) {
	if os.Getenv("GOGC") == "" {
		trimWhenIdle(ctx, func() usage { return readUsage(appended()) }, trim)
	}
}

func trimWhenIdle(ctx context.Context, read func() usage, trim func()) {
	last, floor := read(), uint64(0)
	for pause.For(ctx, interval) == nil {
		now := read()
		// A collection takes time in proportion to the heap, so a larger one must grow by more.
		idle := now.appended == last.appended && now.allocated-last.allocated < idleBytes && now.cpu-last.cpu < idleCPU
		if idle && now.retained > floor+max(minGrowth, floor/8) {
			trim()
			now = read()
			floor = now.retained
		}
		last, floor = now, min(floor, now.retained)
	}
}

func readUsage(appended uint64) usage {
	s := []metrics.Sample{
		{Name: "/gc/heap/allocs:bytes"},
		{Name: "/memory/classes/total:bytes"},
		{Name: "/memory/classes/heap/released:bytes"},
	}
	metrics.Read(s)
	var used syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &used) // it fails only for invalid arguments
	return usage{
		cpu:       time.Duration(used.Utime.Nano() + used.Stime.Nano()),
		appended:  appended,
		allocated: s[0].Value.Uint64(),
		retained:  s[1].Value.Uint64() - s[2].Value.Uint64(),
	}
}

func trim() {
	runtime.GC() // pooled buffers survive one collection
	debug.FreeOSMemory()
}
