// Package catchup paces the data that a lagging broker is sent. Backlog decides which segment goes
// next and when to probe, and Window how large a request may be.
//
// Both are state machines without I/O, clocks or goroutines, and are not safe for concurrent use.
// They affect only speed: replication.Follower decides what is sent and what counts as confirmed.
package catchup

import (
	"slices"
	"time"
)

// Backoff for a follower that is unreachable or refuses data.
const firstProbeDelay, maxProbeDelay = 20 * time.Millisecond, time.Second

// Backlog schedules the catch-up of all segments on which one follower lags, so that the traffic,
// reads and memory spent on it do not grow with their number (INV-Z4). S identifies a segment.
//
// Segments take turns in one Window. An unreachable follower gets no data, only one empty probe at
// a time. A segment that the follower has refused is parked, and gets data again after a probe
// that names it.
//
// A segment that Take or a probe hands out is no longer listed. The caller returns it with Add or
// Park before it ends the task, unless the segment has caught up.
type Backlog[S comparable] struct {
	Window

	queue   []S
	parked  []S
	calls   int
	offline bool // a call has failed, and no probe has succeeded since
	refused bool // the follower refuses data; lasts until the next probe
	probing bool
	probeAt time.Time // zero if no probe is scheduled
	delay   time.Duration
}

// TaskKind is what the owner of a Backlog does next.
type TaskKind uint8

// Task kinds.
const (
	TaskWait  TaskKind = iota // until the next event, or Task.At if that is not zero
	TaskProbe                 // send a request without data for Task.Segments, then call Probed
	TaskSend                  // fill a request from Take up to Limit, send it, then call Sent
)

// Task is the result of Backlog.Next.
type Task[S any] struct {
	Kind     TaskKind
	At       time.Time
	Segments []S
}

// Next returns the next task, and counts it as started.
func (b *Backlog[S]) Next(now time.Time) Task[S] {
	if len(b.queue)+len(b.parked) == 0 && b.calls == 0 && !b.probing {
		// The backlog is idle, so no probe would ever clear these flags. The next append finds out
		// whether the follower is still offline or refusing.
		b.offline, b.refused, b.probeAt = false, false, time.Time{}
	}
	switch scheduled := !b.probing && !b.probeAt.IsZero(); {
	case scheduled && !now.Before(b.probeAt):
		b.probing, b.probeAt = true, time.Time{}
		task := Task[S]{Kind: TaskProbe}
		if !b.offline {
			task.Segments, b.parked = b.parked, nil
		}
		return task
	case len(b.queue) > 0 && b.calls < WindowCalls && !b.offline && !b.refused:
		b.calls++
		return Task[S]{Kind: TaskSend}
	case scheduled:
		return Task[S]{At: b.probeAt}
	}
	return Task[S]{}
}

// Offline reports whether the follower is unreachable. It must then get no live requests either.
func (b *Backlog[S]) Offline() bool { return b.offline }

// Add queues a segment behind the others.
func (b *Backlog[S]) Add(s S) { b.queue = append(b.queue, s) }

// Park holds a segment back until the next probe.
func (b *Backlog[S]) Park(s S, now time.Time) {
	b.parked = append(b.parked, s)
	b.scheduleProbe(now)
}

// Interrupt parks a segment that was replicating live. Appends may be waiting for it, so the
// backoff of other segments does not apply.
func (b *Backlog[S]) Interrupt(s S, now time.Time) {
	b.Park(s, now)
	if soon := now.Add(firstProbeDelay); !b.offline && b.probeAt.After(soon) {
		b.probeAt = soon
	}
}

// Remove forgets a segment, if it is listed.
func (b *Backlog[S]) Remove(s S) {
	is := func(other S) bool { return other == s }
	b.queue, b.parked = slices.DeleteFunc(b.queue, is), slices.DeleteFunc(b.parked, is)
}

// Take returns the segment whose turn it is.
func (b *Backlog[S]) Take() (s S, ok bool) {
	if len(b.queue) == 0 {
		return s, false
	}
	s, b.queue[0] = b.queue[0], s
	b.queue = b.queue[1:]
	return s, true
}

// Outcome is the result of a TaskSend.
type Outcome uint8

// Outcomes.
const (
	OutcomeNone    Outcome = iota // nothing was sent, or the response only corrected a position
	OutcomeStored                 // the follower stored data of at least one segment
	OutcomeRefused                // it stored nothing, and asked for a pause
	OutcomeLost                   // there was no response
)

// Sent ends a TaskSend of the given size and duration.
func (b *Backlog[S]) Sent(o Outcome, bytes int, took time.Duration, now time.Time) {
	b.calls--
	switch o {
	case OutcomeStored:
		b.Completed(bytes, took)
		b.delay = 0
	case OutcomeRefused: // the cause, such as a full disk, is likely to affect the other segments
		b.Failed()
		b.refused = true
		b.scheduleProbe(now)
	case OutcomeLost:
		b.Lost(now)
	}
}

// Lost records that a request, also a live one, got no response.
func (b *Backlog[S]) Lost(now time.Time) {
	if !b.offline {
		b.offline = true
		b.Failed()
	}
	b.scheduleProbe(now)
}

// Probed ends a TaskProbe.
func (b *Backlog[S]) Probed(responded bool, now time.Time) {
	b.probing, b.refused = false, false
	wasOffline := b.offline
	switch b.offline = !responded; {
	case b.offline:
		b.scheduleProbe(now)
	case wasOffline && len(b.parked) > 0: // that probe named no segments
		b.probeAt = now
	}
}

// scheduleProbe backs off until the follower stores data, because one that responds to probes may
// still fail every request.
func (b *Backlog[S]) scheduleProbe(now time.Time) {
	if b.probeAt.IsZero() {
		b.delay = min(max(2*b.delay, firstProbeDelay), maxProbeDelay)
		b.probeAt = now.Add(b.delay)
	}
}
