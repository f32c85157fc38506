package levelraise

import (
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/testutil/testseed"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/vfs"
	"github.com/malachilog/malachi/storage/vfs/memfs"
)

const (
	oldLevel = storage.CurrentLevel - 1
	day      = 24 * time.Hour
)

// cluster runs services in simulated time, with the default timers.
type cluster struct {
	t           *testing.T
	commitDelay time.Duration // of a raise
	logTurn     chan struct{}

	mu       sync.Mutex
	st       *root.State
	nodes    map[storage.BrokerID]*node
	riseTime time.Time
}

// node is a broker's disk, and its process if it runs.
type node struct {
	fs          vfs.FS
	upgradeTime storage.Time
	service     *Service
	stop        func()
}

// newCluster starts brokers with the IDs 1 to n, all on the old version.
func newCluster(t *testing.T, n storage.BrokerID) *cluster {
	c := &cluster{t: t, st: &root.State{Level: oldLevel}, nodes: map[storage.BrokerID]*node{}}
	c.logTurn = make(chan struct{}, 1)
	for id := range n {
		c.start(id+1, oldLevel)
	}
	t.Cleanup(func() {
		for _, id := range c.listIDs() {
			c.stop(id)
		}
	})
	return c
}

func (c *cluster) listIDs() (ids []storage.BrokerID) {
	for _, b := range c.CachedState().Brokers {
		ids = append(ids, b.ID)
	}
	return ids
}

func (c *cluster) CachedState() *root.State {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.st
}

func (c *cluster) ReadState(context.Context) (*root.State, error) { return c.CachedState(), nil }

// RaiseLevel commits proposals in their order, and even if their callers have given up.
func (c *cluster) RaiseLevel(_ context.Context, to storage.Level) error {
	c.logTurn <- struct{}{}
	defer func() { <-c.logTurn }()
	<-time.After(c.commitDelay)
	c.mu.Lock()
	defer c.mu.Unlock()
	if slices.ContainsFunc(c.st.Brokers, func(b root.Broker) bool { return b.AdvertisedLevel < to }) {
		return storage.ErrConflict
	}
	if c.st.Level < to {
		c.st, c.riseTime = &root.State{Level: to, Brokers: c.st.Brokers}, time.Now()
	}
	return nil
}

func (c *cluster) serviceOf(id storage.BrokerID) *Service {
	c.mu.Lock()
	defer c.mu.Unlock()
	if n := c.nodes[id]; n != nil {
		return n.service
	}
	return nil
}

func (c *cluster) exchange(
	ctx context.Context, id storage.BrokerID, req *intrav1.LevelServiceExchangeRequest,
) (*intrav1.LevelServiceExchangeResponse, error) {
	if s := c.serviceOf(id); s != nil {
		return s.Exchange(ctx, req)
	}
	return nil, storage.ErrUnavailable
}

func (c *cluster) stop(id storage.BrokerID) {
	c.mu.Lock()
	n := c.nodes[id]
	if n == nil || n.service == nil {
		c.mu.Unlock()
		return
	}
	n.service = nil
	c.mu.Unlock()
	n.stop()
}

// remove decommissions a broker.
func (c *cluster) remove(id storage.BrokerID) {
	c.stop(id)
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.nodes, id)
	c.st = &root.State{Level: c.st.Level, Brokers: withoutBroker(c.st.Brokers, id)}
}

func withoutBroker(all []root.Broker, id storage.BrokerID) []root.Broker {
	return slices.DeleteFunc(slices.Clone(all), func(b root.Broker) bool { return b.ID == id })
}

// start restarts or adds a broker, with a version that supports the given level.
func (c *cluster) start(id storage.BrokerID, supported storage.Level) {
	c.stop(id)
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.nodes[id] == nil {
		c.nodes[id] = &node{fs: memfs.New(memfs.Options{})}
	}
	n, registered := c.nodes[id], root.Broker{ID: id, Boot: 1, AdvertisedLevel: supported, RegisterTime: now()}
	c.st = &root.State{Level: c.st.Level, Brokers: append(withoutBroker(c.st.Brokers, id), registered)}
	if supported == oldLevel {
		n.upgradeTime = 0
		return
	}
	if n.upgradeTime == 0 {
		n.upgradeTime = now()
	}
	c.mu.Unlock() // Open reads the state
	s, err := Open(Config{Self: id, UpgradeTime: n.upgradeTime},
		Deps{ControlPlane: c, Data: n.fs, Exchange: c.exchange, Logger: slog.New(slog.DiscardHandler)})
	c.mu.Lock()
	if err != nil {
		c.t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() { s.Run(ctx) })
	n.service, n.stop = s, func() { cancel(); running.Wait() }
}

func (c *cluster) upgradeAll() {
	for _, id := range c.listIDs() {
		c.start(id, storage.CurrentLevel)
	}
}

func (c *cluster) postpone(at storage.BrokerID, d time.Duration) {
	c.t.Helper()
	if _, err := c.serviceOf(at).Postpone(c.t.Context(), d); err != nil {
		c.t.Fatal(err)
	}
}

// pass lets simulated time pass.
func (c *cluster) pass(d time.Duration) {
	<-time.After(d)
	synctest.Wait()
}

func (c *cluster) expectLevel(want storage.Level, when string) {
	c.t.Helper()
	if got := c.CachedState().Level; got != want {
		c.t.Fatalf("%s, the level is %d, want %d", when, got, want)
	}
}

// expectRiseAfter checks what each running broker announces, and that the level rises then.
func (c *cluster) expectRiseAfter(d time.Duration) {
	c.t.Helper()
	for _, id := range c.listIDs() {
		got := c.serviceOf(id).Describe(c.t.Context())
		if got.Next != storage.CurrentLevel || got.RiseTime != now()+storage.Time(d) {
			c.t.Fatalf("broker %d announces level %d in %v, want %d in %v",
				id, got.Next, time.Duration(got.RiseTime-now()), storage.CurrentLevel, d)
		}
	}
	c.pass(d - time.Second)
	c.expectLevel(oldLevel, "before the announced time")
	c.pass(checkInterval + time.Second)
	c.expectLevel(storage.CurrentLevel, "after the announced time")
}

func TestLevelRisesADayAfterTheLastUpgrade(t *testing.T) {
	inv.Covers(t, "INV-M19")
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 3)
		c.start(1, storage.CurrentLevel)
		c.start(2, storage.CurrentLevel)
		c.pass(3 * day)
		if got := c.serviceOf(1).Describe(t.Context()); got != (Schedule{Level: oldLevel}) {
			t.Fatalf("with an older broker, the schedule is %+v, want none", got)
		}
		c.start(3, storage.CurrentLevel)
		c.pass(20 * time.Hour)
		c.upgradeAll() // a restart does not delay the raise
		c.expectRiseAfter(4 * time.Hour)
	})
}

func TestOfflineBrokerDoesNotMakeTheAnnouncedTimeTooLate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 3)
		c.upgradeAll()
		c.pass(20 * time.Hour)
		c.upgradeAll()
		c.stop(3)
		if left := time.Duration(c.serviceOf(1).Describe(t.Context()).RiseTime - now()); left != 4*time.Hour {
			t.Errorf("the raise is announced in %v, want 4h", left)
		}
	})
}

func TestDowngradeStartsTheDayAgain(t *testing.T) {
	inv.Covers(t, "INV-M19")
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 3)
		c.upgradeAll()
		c.pass(23 * time.Hour)
		c.stop(2)
		c.pass(2 * time.Hour)
		c.expectLevel(oldLevel, "while a broker is stopped for its downgrade")
		c.start(2, oldLevel)
		c.start(2, storage.CurrentLevel)
		c.expectRiseAfter(day)
	})
}

func TestPostponementOutlivesItsBrokerAndADowngrade(t *testing.T) {
	inv.Covers(t, "INV-M19")
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 3)
		c.start(1, storage.CurrentLevel)
		c.postpone(1, 7*day)
		c.start(4, storage.CurrentLevel)
		c.pass(time.Hour)
		c.remove(1)
		c.start(4, oldLevel)
		c.upgradeAll()
		c.expectRiseAfter(7*day - time.Hour)
	})
}

func TestLaterPostponementReplacesALongerOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 3)
		c.upgradeAll()
		c.postpone(1, 30*day)
		c.stop(3)
		c.postpone(2, 0)
		c.start(3, storage.CurrentLevel)
		c.expectRiseAfter(day)
		if _, err := c.serviceOf(1).Postpone(t.Context(), day); !errors.Is(err, storage.ErrConflict) {
			t.Errorf("after the raise, a postponement gets %v, want a conflict", err)
		}
	})
}

func TestPostponementFailsIfARaiseWasInFlight(t *testing.T) {
	inv.Covers(t, "INV-M19")
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 3)
		c.commitDelay = 3 * attemptTimeout
		c.upgradeAll()
		c.pass(day + time.Second)
		c.expectLevel(oldLevel, "before the raise is committed")
		if _, err := c.serviceOf(2).Postpone(t.Context(), day); !errors.Is(err, storage.ErrConflict) {
			t.Errorf("got %v, want a conflict, because the level rises anyway", err)
		}
	})
}

func TestPostponementOutOfRangeIsRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 1)
		c.upgradeAll()
		for _, d := range []time.Duration{-1, MaxPostponement + 1} {
			if _, err := c.serviceOf(1).Postpone(t.Context(), d); !errors.Is(err, storage.ErrInvalid) {
				t.Errorf("%v: got %v, want an invalid argument", d, err)
			}
		}
		c.expectRiseAfter(day)
	})
}

func TestPostponementDoesNotDelayTheNextUpgrade(t *testing.T) {
	p := Postponement{Level: oldLevel - 1, Until: storage.Time(30 * day), RequestTime: 1}
	if r := newReport(oldLevel, 0, p, storage.Time(Delay)); !r.consents {
		t.Error("the postponement of an earlier level withholds the consent")
	}
}

func TestDamagedPostponementIsRefused(t *testing.T) {
	fs := memfs.New(memfs.Options{})
	if err := vfs.ReplaceWith(fs, postponementFile, []byte(`{"level":2`)); err != nil {
		t.Fatal(err)
	}
	_, err := Open(Config{}, Deps{Data: fs, ControlPlane: &cluster{st: &root.State{Level: oldLevel}}})
	if !errors.Is(err, storage.ErrDataDirRefused) || !strings.Contains(err.Error(), postponementFile) {
		t.Errorf("got %v, want a refusal that names the file", err)
	}
}

// Random restarts, downgrades and postponements never let the level rise early, and never keep it
// from rising once they end.
func TestSimulatedUpgrades(t *testing.T) {
	inv.Covers(t, "INV-M19")
	for round := range 20 {
		rng := rand.New(rand.NewPCG(testseed.For(t, round), 0))
		synctest.Test(t, func(t *testing.T) { simulateUpgrade(t, rng) })
	}
}

func simulateUpgrade(t *testing.T, rng *rand.Rand) {
	c := newCluster(t, 3)
	var lastUpgrade, postponedUntil time.Time
	start := func(id storage.BrokerID, supported storage.Level) {
		if supported > oldLevel && c.nodes[id].upgradeTime == 0 {
			lastUpgrade = time.Now()
		}
		c.start(id, supported)
	}
	for step := 0; step < 30 && c.CachedState().Level == oldLevel; step++ {
		switch id, choice := storage.BrokerID(1+rng.IntN(3)), rng.IntN(10); {
		case choice == 0:
			start(id, oldLevel)
		case choice == 1:
			c.stop(id)
		case choice == 2 && c.serviceOf(id) != nil:
			d, asked := time.Duration(rng.IntN(48))*time.Hour, time.Now()
			if _, err := c.serviceOf(id).Postpone(t.Context(), d); err == nil {
				postponedUntil = asked.Add(d)
			}
		default:
			start(id, storage.CurrentLevel)
		}
		c.pass(time.Duration(1+rng.IntN(8*3600)) * time.Second)
	}
	for _, id := range c.listIDs() {
		start(id, storage.CurrentLevel)
	}
	c.pass(2*day + checkInterval)
	c.expectLevel(storage.CurrentLevel, "two days after the last change")
	if c.riseTime.Before(lastUpgrade.Add(Delay)) || c.riseTime.Before(postponedUntil) {
		t.Errorf("the level rose at %v, after an upgrade at %v and a postponement until %v",
			c.riseTime, lastUpgrade, postponedUntil)
	}
}
