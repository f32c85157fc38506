// Package world runs clusters of real brokers and clients in one testing/synctest bubble, with the
// network, disks and buckets in memory, and injects faults. It makes no claims about records.
//
// Methods return errors instead of failing the test, so that a shrinker can repeat a failing run.
// They are safe for concurrent use, except that calls which start or stop the same broker, or add a
// broker to a cluster, must not overlap.
//
// A bubble has one clock, so there are no paused processes or skewed clocks. Slow disks, holds and
// exact repetition need the toolchain of e2e/sim/exactgo.
package world

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/cryptotest"
	"testing/synctest"
	"time"

	"github.com/lni/goutils/random"

	"github.com/malachilog/malachi/e2e/sim/memnet"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
)

const (
	// Patience is how long Await waits, and how long a broker may take to stop.
	Patience     = 3 * time.Minute
	pollInterval = 50 * time.Millisecond
)

// World is everything in one bubble.
type World struct {
	// Net cuts, heals and resets the links between the hosts of brokers and ClientHost.
	Net *memnet.Network
	// ClientHost runs all clients.
	ClientHost *memnet.Host

	t        *testing.T
	hardware *Hardware // or nil
	clients  *memnet.Process
	// power is held during a crash. No disk operation returns meanwhile, so the copies of all disks
	// show the same moment.
	power sync.RWMutex
	rng   *rand.Rand // guarded by power

	hold     *Hold         // the latest
	silenced atomic.Uint64 // a Raft group

	mu       sync.Mutex
	brokers  []*Broker
	buckets  map[string]*Bucket
	closers  []func()
	log      []LogEntry
	failures []error
}

// IsExact reports whether the program was built with the toolchain of e2e/sim/exactgo. The first
// Run of a process then depends only on its seed, and the clock advances during waits for a mutex.
func IsExact() bool { return strings.HasSuffix(runtime.Version(), " exact") }

// Run calls f in a new bubble, stops all brokers and clients, and returns World.Err. A leaked
// goroutine makes it panic. A process can run many worlds in turn, but not in parallel tests.
func Run(t *testing.T, seed uint64, f func(*testing.T, *World)) error {
	if IsExact() {
		defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	}
	emptyPools()
	defer emptyPools()
	cryptotest.SetGlobalRandom(t, seed)
	w := &World{rng: rand.New(rand.NewPCG(seed, 0)), buckets: map[string]*Bucket{}}
	synctest.Test(t, func(t *testing.T) {
		w.Sleep(time.Until(time.Date(2027, 1, 1, 0, 0, 0, 0, time.UTC))) // a bubble starts in 2000
		random.LockGuardedRand = random.NewLockedRand()                  // the Raft library has seeded it with the real time
		w.t = t
		w.Net = memnet.New(seed)
		w.ClientHost = w.Net.AddHost("client")
		w.clients = w.ClientHost.StartProcess()
		defer w.close()
		f(t, w)
	})
	return w.Err()
}

// emptyPools drops pooled values such as zstd coders, whose channels belong to one bubble. A value
// survives one collection.
func emptyPools() {
	runtime.GC()
	runtime.GC()
}

func (w *World) close() {
	w.mu.Lock()
	brokers, closers := slices.Clone(w.brokers), slices.Clone(w.closers)
	w.mu.Unlock()
	w.clients.Kill()
	w.Kill(brokers...)
	for _, closeClient := range closers {
		closeClient()
	}
	w.Sleep(time.Hour) // the clock stops when this goroutine returns, and others may wait for timers
}

// Err reports the brokers that have exited unexpectedly, or have failed to stop. A restart that a
// broker requests and the exit after a decommission are expected.
func (w *World) Err() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	return errors.Join(w.failures...)
}

func (w *World) addFailure(err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.failures = append(w.failures, err)
}

// Sleep lets simulated time pass. That costs CPU time only while brokers run.
func (*World) Sleep(d time.Duration) { <-time.After(d) }

// Await polls until check returns nil. It gives up after Patience, or once Err is not nil.
func (w *World) Await(what string, check func(context.Context) error) error {
	for began := time.Now(); ; w.Sleep(pollInterval) {
		ctx, cancel := context.WithTimeout(context.Background(), Patience/10)
		err := check(ctx)
		cancel()
		if err == nil {
			return nil
		}
		if time.Since(began) > Patience || w.Err() != nil {
			return fmt.Errorf("wait for %s: %w", what, errors.Join(err, w.Err()))
		}
	}
}
