package world

import (
	"context"
	"regexp"
	"runtime"
	"runtime/debug"
	"runtime/pprof"
	"sync"
	"time"
	_ "unsafe" // for go:linkname
)

// beforeWait is called by the toolchain of e2e/sim/exactgo wherever a goroutine waits for a context
// or derives another from it. The normal toolchain ignores it.
//
//go:linkname beforeWait context.exactWait
var beforeWait func()

// brokerLabel finds the label of labelGoroutines in a stack trace.
var brokerLabel = regexp.MustCompile(`\{"?broker"?: "?([\w-]+)`)

// labelGoroutines marks the calling goroutine, and all that it starts, as those of the broker.
func (b *Broker) labelGoroutines() {
	pprof.SetGoroutineLabels(pprof.WithLabels(context.Background(), pprof.Labels("broker", b.Name)))
}

// Hold stops one goroutine of a broker in the middle of an operation, while all others continue.
// It needs no lock, because the exact toolchain preempts nothing.
type Hold struct {
	// Reached is closed when the goroutine has stopped. Broker is set by then.
	Reached chan struct{}
	Broker  *Broker
	// Release lets the goroutine continue, or cancels the hold. A crash of the broker calls it too.
	Release func()

	world     *World
	functions *regexp.Regexp
	matches   map[uintptr]bool // by program counter
	skipped   int
	duration  time.Duration
	released  chan struct{}
}

// Hold lets some waits in the matching functions and their callees pass, and extends the next one
// by a duration. It needs IsExact, and the previous hold must have been released.
func (w *World) Hold(functions *regexp.Regexp, skipped int, duration time.Duration) *Hold {
	h := &Hold{
		Reached: make(chan struct{}), world: w, functions: functions, matches: map[uintptr]bool{},
		skipped: skipped, duration: duration, released: make(chan struct{}),
	}
	h.Release = sync.OnceFunc(func() {
		beforeWait = nil
		close(h.released)
	})
	w.hold, beforeWait = h, h.stopIfDue
	return h
}

func (h *Hold) stopIfDue() {
	if !h.isInOperation() {
		return
	}
	if h.skipped > 0 {
		h.skipped--
		return
	}
	if h.Broker = h.world.findCaller(); h.Broker == nil {
		return
	}
	beforeWait = nil
	close(h.Reached)
	select {
	case <-time.After(h.duration):
	case <-h.released:
	}
}

func (h *Hold) isInOperation() bool {
	var stack [64]uintptr
	for _, pc := range stack[:runtime.Callers(0, stack[:])] {
		matches, known := h.matches[pc]
		if !known {
			matches = h.functions.MatchString(runtime.FuncForPC(pc - 1).Name())
			h.matches[pc] = matches
		}
		if matches {
			return true
		}
	}
	return false
}

// findCaller returns the broker of the calling goroutine, or nil if that has crashed or is unknown.
func (w *World) findCaller() *Broker {
	label := brokerLabel.FindSubmatch(debug.Stack())
	for _, b := range w.brokers {
		if p := b.process.Load(); label != nil && b.Name == string(label[1]) && p != nil && !p.sockets.Ended() {
			return b
		}
	}
	return nil
}
