package scenarios

import (
	"context"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/sim/world"
	"github.com/malachilog/malachi/internal/pause"
)

const (
	// workInterval is the time between the rounds of the workers.
	workInterval = 250 * time.Millisecond
	// faultDuration is longer than a failover.
	faultDuration = 8 * time.Second
)

// workers are concurrent clients.
type workers struct {
	f      *fixture
	ctx    context.Context
	cancel context.CancelFunc
	group  sync.WaitGroup
	done   atomic.Int64 // successful rounds
}

func (f *fixture) newWorkers() *workers {
	w := &workers{f: f}
	w.ctx, w.cancel = context.WithCancel(f.ctx)
	return w
}

// start repeats work, which reports its success. The rounds of all workers begin within the time of
// a call, so that they overlap although they are rare.
func (w *workers) start(work func(*rand.Rand) bool) {
	rng := rand.New(rand.NewPCG(w.f.rng.Uint64(), 0))
	w.group.Go(func() {
		for {
			next := time.Now().Truncate(workInterval).Add(workInterval + time.Duration(rng.IntN(3e6)))
			if pause.For(w.ctx, time.Until(next)) != nil {
				return
			}
			if work(rng) {
				w.done.Add(1)
			}
		}
	})
}

// stop waits for the current rounds.
func (w *workers) stop() {
	w.cancel()
	w.group.Wait()
}

func (w *workers) awaitProgress() {
	w.f.t.Helper()
	goal := w.done.Load() + 20
	w.f.until("the clients make progress", func() bool { return w.done.Load() >= goal || w.f.t.Failed() })
}

// faults leave a quorum, and clients reach every running broker. The gate runs the first two.
var faults = []struct {
	name   string
	inject func(f *fixture, victim *world.Broker, others []*world.Broker)
}{
	{"power loss", func(f *fixture, b *world.Broker, _ []*world.Broker) {
		f.PowerLossDuringSync(b.Data, time.Second, b)
	}},
	{"isolation", func(f *fixture, b *world.Broker, others []*world.Broker) { f.isolate([]*world.Broker{b}, others) }},
	{"cut link", func(f *fixture, b *world.Broker, others []*world.Broker) { f.Net.Cut(b.Host, others[0].Host) }},
	{"one-way cut", func(f *fixture, b *world.Broker, others []*world.Broker) {
		for _, other := range others {
			f.Net.CutOneWay(b.Host, other.Host)
		}
	}},
	{"kill", func(f *fixture, b *world.Broker, _ []*world.Broker) { f.Kill(b) }},
	{"shutdown", func(_ *fixture, b *world.Broker, _ []*world.Broker) { b.Stop() }},
	{"power loss of all", func(f *fixture, b *world.Broker, _ []*world.Broker) {
		f.PowerLossDuringSync([]*world.Disk{b.Data, b.Raft}[f.rng.IntN(2)], time.Second, f.Running()...)
		f.Start()
	}},
}

// runFaults injects each fault into the broker that pick returns, calls the functions during it,
// and heals it. The workers must make progress throughout. They are stopped at the end.
func (w *workers) runFaults(pick func() *world.Broker, during ...func()) {
	f, selected := w.f, faults
	if testing.Short() {
		selected = faults[:2]
	}
	w.awaitProgress()
	for _, i := range f.rng.Perm(len(selected)) {
		victim := pick()
		f.t.Logf("%s: %s, %s", time.Now().UTC().Format(time.StampMilli), selected[i].name, victim.Name)
		selected[i].inject(f, victim, without(f.Running(), victim))
		began := time.Now()
		for _, do := range during {
			do()
		}
		f.Sleep(faultDuration - time.Since(began))
		w.awaitProgress()
		f.Net.Heal()
		f.start(victim)
		w.awaitProgress()
	}
	w.stop()
}

func (f *fixture) pickAny() *world.Broker { return f.Running()[f.rng.IntN(len(f.Running()))] }

func (f *fixture) pickPrimary() *world.Broker { return f.findPrimary(topic) }
