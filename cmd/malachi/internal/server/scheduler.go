package server

import (
	"os"
	"runtime"
	"time"
)

const (
	// minProcs is the broker's lowest default GOMAXPROCS. The journal's writer and the applier each
	// occupy a processor during their system calls, until the runtime notices and takes it back.
	minProcs = 4
	// timerSlack is how late the kernel may end a sleep. With the default of 50 µs, the runtime's
	// monitor thread wakes thousands of times per second while the broker waits for its disk.
	timerSlack = time.Millisecond
)

// tuneScheduler adapts the Go scheduler on a small machine to a process that often blocks in system
// calls, unless GOMAXPROCS is set.
func tuneScheduler() {
	procs := chooseProcs(runtime.GOMAXPROCS(0), runtime.NumCPU())
	if procs == 0 || os.Getenv("GOMAXPROCS") != "" {
		return // without spare processors, the monitor must take them back promptly
	}
	runtime.GOMAXPROCS(procs)
	_ = setTimerSlack(timerSlack) // the default only costs CPU time
}

// chooseProcs returns a new GOMAXPROCS, or 0 to keep the runtime's. A value below the number of
// CPUs reflects a container's quota, and more threads would get the broker throttled.
func chooseProcs(current, cpus int) int {
	if current < cpus || current >= minProcs {
		return 0
	}
	return minProcs
}
