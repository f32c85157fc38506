package catchup

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
)

// world is one follower behind a link that its requests share equally, in virtual time.
type world struct {
	Backlog[int]
	now     time.Time
	rate    int   // bytes per second
	batch   int   // bytes
	missing []int // batches per segment

	down, full bool
	unopened   map[int]bool

	flying                []*request
	sent, probes, maxHeld int
}

type request struct {
	batches         map[int]int
	order           []int
	size, left      int
	began, deadline time.Time
}

const step = 5 * time.Millisecond

func newWorld(segments, batches, batch, rate int) *world {
	w := &world{now: time.Unix(1, 0), rate: rate, batch: batch, missing: slices.Repeat([]int{batches}, segments)}
	for s := range segments {
		w.Add(s)
	}
	return w
}

func (w *world) caughtUp() bool { return slices.Max(w.missing) == 0 }

// run advances the time by d, or until the follower has caught up.
func (w *world) run(d time.Duration) {
	for end := w.now.Add(d); w.now.Before(end) && (len(w.flying) > 0 || !w.caughtUp()); w.now = w.now.Add(step) {
		for task := w.Next(w.now); task.Kind != TaskWait; task = w.Next(w.now) {
			if task.Kind == TaskProbe {
				w.probe(task.Segments)
			} else {
				w.send()
			}
		}
		held, sharing := 0, len(w.flying)
		w.flying = slices.DeleteFunc(w.flying, func(r *request) bool {
			held += r.size
			r.left -= w.rate / int(time.Second/step) / sharing
			return w.finish(r)
		})
		w.maxHeld = max(w.maxHeld, held)
	}
}

func (w *world) probe(segments []int) {
	w.probes++
	for _, s := range segments {
		if w.down || w.unopened[s] {
			w.Park(s, w.now)
		} else {
			w.Add(s)
		}
	}
	w.Probed(!w.down, w.now)
}

func (w *world) send() {
	r := &request{batches: map[int]int{}, began: w.now}
	for r.size < w.Limit()*3/4 {
		s, ok := w.Take()
		if !ok {
			break
		}
		r.order, r.batches[s] = append(r.order, s), min(w.missing[s], max(1, (w.Limit()-r.size)/w.batch))
		r.size += r.batches[s] * w.batch
	}
	r.left, r.deadline = r.size, w.now.Add(w.Timeout(r.size))
	w.sent += r.size
	w.flying = append(w.flying, r)
}

// finish ends a request if its time has come.
func (w *world) finish(r *request) bool {
	outcome := OutcomeStored
	switch {
	case w.down, w.now.After(r.deadline):
		outcome = OutcomeLost
	case r.left > 0:
		return false
	case w.full:
		outcome = OutcomeRefused
	}
	for _, s := range r.order {
		if outcome != OutcomeStored {
			w.Park(s, w.now)
		} else if w.missing[s] -= r.batches[s]; w.missing[s] > 0 {
			w.Add(s)
		}
	}
	w.Sent(outcome, r.size, w.now.Sub(r.began), w.now)
	return true
}

func TestCatchUpSendsWhatIsMissingAtTheSpeedOfTheLink(t *testing.T) {
	inv.Covers(t, "INV-Z4")
	for _, c := range []struct{ mbit, segments, batches, batch int }{
		{1000, 1000, 40, 50_000}, {100, 32, 350, 50_000}, {100, 5000, 1, 20_000}, {10, 32, 20, 100_000},
		{1, 32, 10, 20_000}, {10, 4, 2, 8 << 20},
	} {
		w := newWorld(c.segments, c.batches, c.batch, c.mbit*1e6/8)
		missing := c.segments * c.batches * c.batch
		w.run(time.Duration(missing/w.rate)*time.Second*13/10 + time.Second)
		if !w.caughtUp() || w.sent != missing {
			t.Errorf("%+v: sent %d of %d bytes; caught up: %v", c, w.sent, missing, w.caughtUp())
		}
		if most := WindowCalls * max(maxRequestBytes, c.batch); w.maxHeld > most {
			t.Errorf("%+v: %d bytes were in memory, want at most %d", c, w.maxHeld, most)
		}
	}
}

func TestWindowFollowsALinkThatSlowsDown(t *testing.T) {
	w := newWorld(32, 100, 50_000, 100e6/8)
	w.run(5 * time.Second)
	w.rate /= 100
	w.run(time.Hour)
	if wasted := w.sent - 32*100*50_000; !w.caughtUp() || wasted > WindowCalls*maxRequestBytes {
		t.Errorf("%d bytes were wasted; caught up: %v", wasted, w.caughtUp())
	}
}

func TestOfflineFollowerGetsOnlyProbes(t *testing.T) {
	inv.Covers(t, "INV-Z4")
	w := newWorld(1000, 10, 50_000, 1e9)
	w.down = true
	w.run(time.Second)
	w.sent, w.probes = 0, 0
	w.run(time.Minute)
	if w.sent > 0 || w.probes > 60 || w.probes < 59 {
		t.Errorf("%d bytes and %d probes in a minute", w.sent, w.probes)
	}
	w.down = false
	w.run(3 * time.Second)
	if !w.caughtUp() {
		t.Error("it has returned, but has not caught up")
	}
}

func TestFollowerWithAFullDiskGetsOneSmallWindowPerSecond(t *testing.T) {
	inv.Covers(t, "INV-Z4")
	w := newWorld(1000, 10, 50_000, 1e9)
	w.full = true
	w.run(5 * time.Second)
	w.sent = 0
	w.run(time.Minute)
	if w.sent == 0 || w.sent > 60*WindowCalls*minRequestBytes {
		t.Errorf("%d bytes in a minute", w.sent)
	}
}

func TestUnopenedReplicasGetNoDataAndDelayNoOthers(t *testing.T) {
	w := newWorld(100, 10, 50_000, 1e9)
	w.unopened = map[int]bool{}
	for s := range 99 {
		w.unopened[s] = true
		w.Remove(s)
		w.Park(s, w.now)
	}
	w.run(time.Minute)
	if w.sent != 10*50_000 || w.probes > 70 {
		t.Errorf("%d bytes and %d probes", w.sent, w.probes)
	}
	w.missing[99] = 1
	w.Interrupt(99, w.now)
	w.run(2 * firstProbeDelay)
	if w.missing[99] > 0 {
		t.Error("a live segment waits for the backoff of the others")
	}
}

func TestEmptyBacklogStopsProbing(t *testing.T) {
	var b Backlog[int]
	now := time.Unix(1, 0)
	b.Interrupt(1, now)
	b.Lost(now)
	b.Remove(1)
	if task := b.Next(now.Add(time.Hour)); task.Kind != TaskWait || !task.At.IsZero() || b.Offline() {
		t.Errorf("task %+v; offline: %v", task, b.Offline())
	}
}

func TestCatchUpCompletesAfterAnyFaults(t *testing.T) {
	for seed := range uint64(200) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			r := rand.New(rand.NewPCG(seed, 0))
			w := newWorld(1+r.IntN(8), 200, 50_000, 1e7)
			for range 20 {
				w.down, w.full, w.rate = r.IntN(3) == 0, r.IntN(3) == 0, 1e4<<r.IntN(12)
				w.unopened = map[int]bool{r.IntN(8): true}
				if r.IntN(4) == 0 {
					w.Lost(w.now) // a live request
				}
				w.run(time.Duration(r.IntN(2000)) * time.Millisecond)
			}
			w.down, w.full, w.unopened, w.rate = false, false, nil, 1e8
			w.run(10 * time.Second)
			if !w.caughtUp() {
				t.Errorf("still missing: %v", w.missing)
			}
		})
	}
}
