package conformance

import (
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/conformance/protocol"
	"github.com/malachilog/malachi/internal/pause"
)

const (
	benchHandlers = 32
	jobTime       = 200 * time.Millisecond
)

// TestBusyHandlers reports how well a concurrent member uses its handlers. They mostly sleep, so
// the SDKs run at the same time.
func TestBusyHandlers(t *testing.T) {
	if *runs == 0 {
		t.Skip("make benchsdk runs it")
	}
	sdks, c := install(t).startNativeSDKs(t), startCluster(t, 1)
	t.Run("crash", func(t *testing.T) { runWithEach(t, c, sdks, measureCrash) })
	t.Run("ranges", func(t *testing.T) { runWithEach(t, c, sdks, measureRanges) })
	t.Run("backoff", func(t *testing.T) { runWithEach(t, c, sdks, measureBackoff) })
	t.Run("join", func(t *testing.T) { runWithEach(t, c, sdks, measureJoin) })
}

// writeJobs creates the topic with a backlog whose keys take turns, and returns a member's
// settings. Its pages have the SDKs' default size.
func (t *trial) writeJobs(ranges int32, count, keys int) protocol.Job {
	t.createTopic(ranges)
	records := numbered(0, count)
	for n := range records {
		records[n].Key = fmt.Append(nil, "k", n%keys)
	}
	t.write(records)
	return protocol.Job{
		MaxRecords: 500, MaxAttempts: 3, Concurrency: benchHandlers, DeadLetterTopic: t.sibling("dead").topic,
	}
}

// timeline has the time at which each job of a member began.
type timeline struct {
	mu    sync.Mutex
	times []time.Time
}

// work is a job's handler.
func (l *timeline) work(protocol.Record) protocol.Action {
	l.mu.Lock()
	l.times = append(l.times, time.Now())
	l.mu.Unlock()
	<-time.After(jobTime)
	return ""
}

func (l *timeline) list() []time.Time {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.times)
}

// measureBusy returns the average number of busy handlers in the period after the first job began.
func (l *timeline) measureBusy(member *job, period time.Duration) float64 {
	member.await("it works", func() bool { return len(l.list()) > 0 })
	end := l.list()[0].Add(period)
	<-time.After(time.Until(end))
	return float64(len(slices.DeleteFunc(l.list(), end.Before))) * jobTime.Seconds() / period.Seconds()
}

// To the group, a crash is handlers that never return, followed by a new member of the same name.
func measureCrash(t *trial) {
	settings := t.writeJobs(16, 20_000, 20_000)
	settings.Name = "worker"
	var first, second timeline
	var crashed atomic.Bool
	before := first.measureBusy(t.start("group", job{Job: settings, handle: func(r protocol.Record) protocol.Action {
		first.work(r)
		if crashed.Load() {
			<-t.Context().Done()
		}
		return ""
	}}), 15*time.Second)
	crashed.Store(true)
	after := second.measureBusy(t.start("group", job{Job: settings, handle: second.work}), 15*time.Second)
	t.Logf("%s: %.1f busy handlers before a crash and %.1f after it: %.2f", t.sdk.name, before, after, after/before)
}

func measureRanges(t *trial) {
	measure := func(ranges int32) float64 {
		own := *t
		own.topic += fmt.Sprint(ranges)
		var l timeline
		member := own.start("group", job{Job: own.writeJobs(ranges, 100_000, 64), handle: l.work})
		defer member.mustCancel()
		return l.measureBusy(member, 30*time.Second)
	}
	one, many := measure(1), measure(16)
	t.Logf("%s: %.1f busy handlers with one range and %.1f with 16: %.2f", t.sdk.name, one, many, many/one)
}

// Every twentieth key fails. The measurement ends before the first retry, even with jitter.
func measureBackoff(t *trial) {
	const count, healthy = 2000, 1900
	settings := t.writeJobs(16, count, 1000)
	settings.BackoffMs = 60_000
	var l timeline
	l.measureBusy(t.start("group", job{Job: settings, handle: func(r protocol.Record) protocol.Action {
		if numberOf(r)%20 == 19 {
			return protocol.Throw
		}
		return l.work(r)
	}}), 20*time.Second)
	t.Logf("%s: %d of %d healthy jobs ran in the first 20 s of the backoffs", t.sdk.name, len(l.list()), healthy)
}

func measureJoin(t *trial) {
	const slowTime = 25 * time.Second
	settings := t.writeJobs(4, 20_000, 20_000)
	var first, second timeline
	var hasSlowJob atomic.Bool
	member := t.start("group", job{Job: settings, handle: func(r protocol.Record) protocol.Action {
		if !hasSlowJob.Swap(true) {
			_ = pause.For(t.Context(), slowTime)
		}
		return first.work(r)
	}})
	first.measureBusy(member, 3*time.Second)
	joined := time.Now()
	second.measureBusy(t.start("group", job{Job: settings, handle: second.work}), slowTime)
	var longest time.Duration
	times := append(first.list(), time.Now())
	for i, at := range times[1:] {
		longest = max(longest, at.Sub(times[i]))
	}
	t.Logf("%s: the ranges that stay paused for at most %.1f s, and the new member began after %.1f s",
		t.sdk.name, longest.Seconds(), second.list()[0].Sub(joined).Seconds())
}
