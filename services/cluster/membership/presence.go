package membership

import (
	"context"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/storage"
)

const (
	// presenceEvery is how often Run checks for due probes.
	presenceEvery = 250 * time.Millisecond
	// probeRPCTimeout limits a direct probe.
	probeRPCTimeout = time.Second
	// reprobeInterval is the delay after a successful probe.
	reprobeInterval = time.Second
	// Backoff bounds after failed probes. longestPause dominates the time to notice that a broker
	// is back.
	firstPause, longestPause = 250 * time.Millisecond, 1500 * time.Millisecond
	// responseValidFor is how long a response keeps a broker alive, so that one lost probe does not
	// mark it down.
	responseValidFor = 2 * time.Second
	// maxConcurrentProbes limits the probes in flight.
	maxConcurrentProbes = 16
	// forgetUnusedAfter is how long a broker is tracked after the last query about it.
	forgetUnusedAfter = time.Minute
	// gossipWarnInterval rate-limits the warning about a live broker that gossip misses.
	gossipWarnInterval = 10 * time.Minute
)

// PresenceDeps are the collaborators of a Presence. All are required and must be safe for
// concurrent use. Only Probe may block.
type PresenceDeps struct {
	Self   storage.BrokerID
	Logger *slog.Logger
	// Missed returns how long gossip has not seen a broker, or 0; see Membership.Absent.
	Missed func(storage.BrokerID) time.Duration
	// Registered returns all brokers of the cluster, including this one. Only Run calls it.
	Registered func() []storage.BrokerID
	// Probe contacts a broker directly, and returns nil only if that same broker responded.
	Probe func(context.Context, storage.BrokerID) error
}

// Presence is the failure detector that decisions use. Gossip alone cannot mark a broker down,
// because its keys may be wrong or its port blocked. A broker that gossip misses is probed
// directly, and counts as alive until a probe fails.
//
// Queries are safe for concurrent use and never block. Run owns the goroutines. There is no
// persistent state.
type Presence struct {
	deps     PresenceDeps
	warnings pause.Limiter
	isolated atomic.Bool

	mu     sync.Mutex
	probes map[storage.BrokerID]*probeState
}

// probeState tracks the direct probes of one broker.
type probeState struct {
	lastQueried   time.Time
	inFlight      bool
	next          time.Time // earliest time of the next probe
	pause         time.Duration
	firstResponse time.Time // since the last failure
	lastResponse  time.Time
	failedAt      time.Time // start of the last probe, if it failed
}

// NewPresence returns a Presence. Probing starts with Run.
func NewPresence(deps PresenceDeps) *Presence {
	return &Presence{deps: deps, probes: map[storage.BrokerID]*probeState{}}
}

// Absent returns how long a broker has been down according to both gossip and direct probes. It
// returns 0 until a probe has failed.
func (p *Presence) Absent(id storage.BrokerID) time.Duration {
	if id == p.deps.Self {
		return 0
	}
	missed := p.deps.Missed(id)
	if missed == 0 {
		return missed
	}
	now := time.Now()
	p.mu.Lock()
	defer p.mu.Unlock()
	a := p.stateFor(id)
	if a == nil {
		return missed
	}
	a.lastQueried = now
	if !a.isUnresponsive(now) || now.Sub(a.failedAt) > missed {
		// A probe from before gossip lost the broker is inconclusive.
		return 0
	}
	return max(1, min(missed, now.Sub(a.lastResponse)))
}

// isUnresponsive reports whether the last probe failed and the last response has expired.
func (a *probeState) isUnresponsive(now time.Time) bool {
	return !a.failedAt.IsZero() && now.Sub(a.lastResponse) > responseValidFor
}

// stateFor returns a broker's state, creating it if needed, or nil if too many are tracked. Called
// with mu held.
func (p *Presence) stateFor(id storage.BrokerID) *probeState {
	a := p.probes[id]
	if a == nil && len(p.probes) < maxKnownBrokers {
		a = &probeState{}
		p.probes[id] = a
	}
	return a
}

// Blind reports that at least half of the registered brokers are absent. It is
// up to two seconds behind, and false before Run starts.
func (p *Presence) Blind() bool { return p.isolated.Load() }

// Run probes the brokers that gossip misses until ctx is done. It waits for running probes and
// returns nil.
func (p *Presence) Run(ctx context.Context) error {
	var questions jobs.Group
	defer questions.Wait()
	tick := time.NewTicker(presenceEvery)
	defer tick.Stop()
	for {
		for _, id := range p.startDueProbes(p.updateIsolation()) {
			questions.Go(ctx, func() { p.probeBroker(ctx, id) })
		}
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}
	}
}

// updateIsolation starts tracking missing brokers and updates the result of Blind. It returns the
// current time.
func (p *Presence) updateIsolation() time.Time {
	all, seen := p.deps.Registered(), 0
	now := time.Now()
	for _, id := range all {
		if p.Absent(id) == 0 {
			seen++
		}
	}
	p.isolated.Store(len(all) > 0 && 2*seen <= len(all))
	return now
}

// startDueProbes marks due probes as in flight and returns their brokers, most overdue first. It
// drops brokers that gossip sees or that are no longer queried.
func (p *Presence) startDueProbes(now time.Time) (out []storage.BrokerID) {
	p.mu.Lock()
	known := slices.Collect(maps.Keys(p.probes))
	p.mu.Unlock()
	seen := map[storage.BrokerID]bool{}
	for _, id := range known {
		seen[id] = p.deps.Missed(id) == 0
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	free := maxConcurrentProbes
	for id, a := range p.probes {
		switch {
		case a.inFlight:
			free--
		case seen[id], now.Sub(a.lastQueried) > forgetUnusedAfter:
			delete(p.probes, id)
		case !now.Before(a.next):
			out = append(out, id)
		}
	}
	slices.SortFunc(out, func(a, b storage.BrokerID) int { return p.probes[a].next.Compare(p.probes[b].next) })
	out = out[:min(len(out), max(free, 0))]
	for _, id := range out {
		p.probes[id].inFlight = true
	}
	return out
}

// probeBroker sends one probe and records its result.
func (p *Presence) probeBroker(ctx context.Context, id storage.BrokerID) {
	began := time.Now()
	call, cancel := context.WithTimeout(ctx, probeRPCTimeout)
	err := jobs.ErrPanicked
	jobs.Guard(ctx, func() { err = p.deps.Probe(call, id) })
	cancel()
	responding := p.recordProbe(id, began, err)
	if missed := p.deps.Missed(id); min(responding, missed) > responseValidFor && // not just rejoining
		p.warnings.AllowFor("unseen", id.String(), gossipWarnInterval) {
		p.deps.Logger.WarnContext(ctx, "gossip does not see a broker that responds to direct probes and counts as "+
			"alive: check the gossip_keys and gossip ports of both",
			"broker", id.String(), "unseen_for", missed.Round(time.Second).String())
	}
}

// recordProbe records a probe's result and schedules the next one. It returns how long the broker
// has responded to every probe.
func (p *Presence) recordProbe(id storage.BrokerID, began time.Time, err error) (responding time.Duration) {
	now := time.Now()
	p.mu.Lock()
	defer p.mu.Unlock()
	a := p.probes[id] // never removed while in flight
	a.inFlight = false
	switch {
	case err == nil:
		if a.lastResponse.IsZero() || !a.failedAt.IsZero() {
			a.firstResponse = now
		}
		a.failedAt, a.lastResponse, a.pause, a.next = time.Time{}, now, 0, now.Add(reprobeInterval)
		return now.Sub(a.firstResponse)
	case now.Sub(began) > 2*probeRPCTimeout: // this process was paused, so the result is meaningless
	default:
		backoff := pause.Backoff{First: firstPause, Max: longestPause}
		a.failedAt = began
		a.pause = backoff.After(a.pause)
		a.next = began.Add(a.pause) // from the start, so timeouts and refusals have the same rate
	}
	return 0
}
