package scenarios

import (
	"context"
	"encoding/hex"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/panics"
)

func TestPanicsForOneTopicDoNotStopJobsForOthers(t *testing.T) {
	inv.Covers(t, "INV-L1")
	var poisoned atomic.Value // a topic's UID
	intercept := func(ctx context.Context, task jobs.Task, next func(context.Context)) {
		if poisoned.Load() == hex.EncodeToString(task.Topic[:]) {
			panic("injected")
		}
		next(ctx)
	}
	cluster := tiered
	cluster.interceptJob = intercept
	simulate(t, cluster, func(f *fixture) {
		f.expectedErrors = []string{jobs.LogMessage}
		f.setDefaults(&v1.PolicySettings{LocalRetentionMaxAge: maxAge(0)})
		bad, good := f.newLedger(other, 2, ""), f.newLedger(topic, 2, "")
		bad.writeRounds(1)
		call(f, f.admin().RollTopic, &v1.RollTopicRequest{Topic: other})
		poisoned.Store(call(f, f.admin().DescribeTopic, &v1.DescribeTopicRequest{Name: other}).GetTopic().GetUid())

		good.writeRounds(2)
		primary := f.findPrimary(topic)
		f.Kill(primary)
		good.writeRounds(2)
		f.start(primary)
		f.awaitEviction()
		good.verifyAt(f)
		if health := f.describeHealth(); !strings.Contains(health, "job upload has panicked for topic "+other) {
			f.t.Errorf("the health is %s", health)
		}

		poisoned.Store("")
		f.Sleep(time.Minute) // the longest backoff
		call(f, f.admin().FlushTopic, &v1.FlushTopicRequest{Topic: other})
		bad.verifyAt(f)
	})
}

// faultyContext panics in some of its methods' calls. Jobs use their context everywhere, so the
// panics hit them in the middle of their work, with locks, slots and waiters to release.
type faultyContext struct {
	context.Context
	strike func()
}

func (c faultyContext) Done() <-chan struct{} { c.strike(); return c.Context.Done() }
func (c faultyContext) Err() error            { c.strike(); return c.Context.Err() }
func (c faultyContext) Value(key any) any     { c.strike(); return c.Context.Value(key) }

// findRecoverableCaller returns the place in a job that has called a faultyContext. It returns 0
// within a library, a critical package or the supervisor, where a panic is not a job's.
func findRecoverableCaller() (place uintptr) {
	callers := make([]uintptr, 128)
	frames := runtime.CallersFrames(callers[:runtime.Callers(3, callers)])
	isCaught := false
	for frame, more := frames.Next(); more; frame, more = frames.Next() {
		name, isOwn := strings.CutPrefix(frame.Function, "github.com/malachilog/malachi/")
		pkg, _, _ := strings.Cut(name, ".")
		switch {
		case slices.Contains(panics.ListCritical(), pkg), strings.HasSuffix(name, ".cancel"):
			return 0
		case isCaught, pkg == "context", pkg == "e2e/sim/scenarios", pkg == "internal/pause":
		case pkg == "internal/panics":
			isCaught = true
		case pkg == "internal/jobs" && place == 0, strings.HasPrefix(pkg, "e2e/"):
			return 0
		case !isOwn && !strings.Contains(name, "singleflight"):
			return 0
		case place == 0:
			place = frame.PC
		}
	}
	if !isCaught {
		return 0
	}
	return place
}

// Each place in the jobs panics once or twice, while the cluster fails over, splits and tiers.
func TestJobsRecoverFromPanicsAtAnyPoint(t *testing.T) {
	inv.Covers(t, "INV-L1")
	skipIfShort(t)
	var visits atomic.Pointer[sync.Map] // by place; nil while no panics are injected
	var first, injected atomic.Int64
	strike := func() {
		counts := visits.Load()
		if counts == nil {
			return
		}
		if place := findRecoverableCaller(); place != 0 {
			count, _ := counts.LoadOrStore(place, new(atomic.Int64))
			if n := count.(*atomic.Int64).Add(1); n == first.Load() || n == 7*first.Load() {
				injected.Add(1)
				panic("injected")
			}
		}
	}
	intercept := func(ctx context.Context, _ jobs.Task, next func(context.Context)) { next(faultyContext{ctx, strike}) }
	cluster := tiered
	cluster.interceptJob = intercept
	simulate(t, cluster, func(f *fixture) {
		f.expectedErrors = []string{jobs.LogMessage, "panic in a"} // a request can share a job's work
		f.setDefaults(&v1.PolicySettings{LocalRetentionMaxAge: maxAge(0), KeyIndex: new(true)})
		records := f.newLedger(topic, 2, "")
		first.Store(1 + f.rng.Int64N(4))
		injected.Store(0)
		visits.Store(new(sync.Map))
		defer visits.Store(nil)
		for round := range int32(3) {
			records.writeRounds(2)
			f.setRanges(topic, 4<<round)
			victim := f.pickPrimary()
			f.Kill(victim)
			records.writeRounds(2)
			f.start(victim)
			f.roll()
			f.Sleep(time.Minute)
		}
		visits.Store(nil)
		if injected.Load() < 50 {
			f.t.Errorf("only %d panics were injected", injected.Load())
		}
		f.Sleep(time.Minute) // the longest backoff
		records.writeRounds(1)
		f.awaitEviction()
		records.verifyAt(f)
	})
}
