package membership

import (
	"context"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/storage"
)

const (
	// presenceEvery is how often Run checks for due probes.
	presenceEvery = 250 * time.Millisecond
	// askPatience limits a direct probe.
	askPatience = time.Second
	// askAgain is the delay after a successful probe.
	askAgain = time.Second
	// Backoff bounds after failed probes. longestPause dominates the time to notice that a broker is back.
	firstPause, longestPause = 250 * time.Millisecond, 1500 * time.Millisecond
	// answerHolds is how long a response keeps a broker alive, so that one lost probe does not mark it down.
	answerHolds = 2 * time.Second
	// asksAtOnce limits the probes in flight.
	asksAtOnce = 16
	// unwantedAfter is how long a broker is tracked after the last query about it.
	unwantedAfter = time.Minute
	// tellPresenceEvery rate-limits the warning about a live broker that gossip misses.
	tellPresenceEvery = 10 * time.Minute
)

// PresenceDeps are the collaborators of a Presence. All are required and must be safe for concurrent use. Only Probe may block.
type PresenceDeps struct {
	Self   storage.BrokerID
	Logger *slog.Logger
	// Missed returns how long gossip has not seen a broker, or 0; see Membership.Absent.
	Missed func(storage.BrokerID) time.Duration
	// Registered returns all brokers of the cluster, including this one. Only Run calls it.
	Registered func() []storage.BrokerID
	// Ask contacts a broker directly, and returns nil only if that same broker responded.
	Ask func(context.Context, storage.BrokerID) error
}

// Presence is the failure detector that decisions use. Gossip alone cannot mark a broker down, because its keys may be wrong or its port blocked. A broker that gossip misses is probed directly, and counts as alive until a probe fails.
//
// Queries are safe for concurrent use and never block. Run owns the goroutines. There is no persistent state.
type Presence struct {
	deps  PresenceDeps
	told  rarely
	blind atomic.Bool

	mu    sync.Mutex
	asked map[storage.BrokerID]*asked
}

// asked tracks the direct probes of one broker.
type asked struct {
	wanted     time.Time
	underWay   bool
	next       time.Time // earliest time of the next probe
	pause      time.Duration
	heard      time.Time
	unanswered time.Time // start of the last probe, if it failed
}

// NewPresence returns a Presence. Probing starts with Run.
func NewPresence(deps PresenceDeps) *Presence {
	return &Presence{deps: deps, asked: map[storage.BrokerID]*asked{}}
}

// Absent returns how long a broker has been down according to both gossip and direct probes. It returns 0 until a probe has failed.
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
	a := p.about(id)
	if a == nil {
		return missed
	}
	a.wanted = now
	if !a.silent(now) || now.Sub(a.unanswered) > missed { // a probe from before gossip lost the broker is inconclusive
		return 0
	}
	return max(1, min(missed, now.Sub(a.heard)))
}

// silent reports whether the last probe failed and the last response has expired.
func (a *asked) silent(now time.Time) bool {
	return !a.unanswered.IsZero() && now.Sub(a.heard) > answerHolds
}

// about returns a broker's state, creating it if needed, or nil if too many are tracked. Called with mu held.
func (p *Presence) about(id storage.BrokerID) *asked {
	a := p.asked[id]
	if a == nil && len(p.asked) < maxBook {
		a = &asked{}
		p.asked[id] = a
	}
	return a
}

// Blind reports that at least half of the registered brokers are absent. It is
// up to two seconds behind, and false before Run starts.
func (p *Presence) Blind() bool { return p.blind.Load() }

// Run probes the brokers that gossip misses until ctx is done. It waits for running probes and returns nil.
func (p *Presence) Run(ctx context.Context) error {
	var questions sync.WaitGroup
	defer questions.Wait()
	tick := time.NewTicker(presenceEvery)
	defer tick.Stop()
	for {
		for _, id := range p.due(p.look()) {
			questions.Go(func() { p.ask(ctx, id) })
		}
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}
	}
}

// look starts tracking missing brokers and updates the Isolated flag. It returns the current time.
func (p *Presence) look() time.Time {
	all, seen := p.deps.Registered(), 0
	now := time.Now()
	for _, id := range all {
		if p.Absent(id) == 0 {
			seen++
		}
	}
	p.blind.Store(len(all) > 0 && 2*seen <= len(all))
	return now
}

// due marks due probes as in flight and returns their brokers, most overdue first. It drops brokers that gossip sees or that are no longer queried.
func (p *Presence) due(now time.Time) (out []storage.BrokerID) {
	p.mu.Lock()
	known := slices.Collect(maps.Keys(p.asked))
	p.mu.Unlock()
	seen := map[storage.BrokerID]bool{}
	for _, id := range known {
		seen[id] = p.deps.Missed(id) == 0
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	free := asksAtOnce
	for id, a := range p.asked {
		switch {
		case a.underWay:
			free--
		case seen[id], now.Sub(a.wanted) > unwantedAfter:
			delete(p.asked, id)
		case !now.Before(a.next):
			out = append(out, id)
		}
	}
	slices.SortFunc(out, func(a, b storage.BrokerID) int { return p.asked[a].next.Compare(p.asked[b].next) })
	out = out[:min(len(out), max(free, 0))]
	for _, id := range out {
		p.asked[id].underWay = true
	}
	return out
}

// ask sends one probe and records its result.
func (p *Presence) ask(ctx context.Context, id storage.BrokerID) {
	began := time.Now()
	call, cancel := context.WithTimeout(ctx, askPatience)
	err := p.deps.Ask(call, id)
	cancel()
	p.note(id, began, err)
	if missed := p.deps.Missed(id); err == nil && missed > 0 && p.told.may("unseen "+id.String(), tellPresenceEvery) {
		p.deps.Logger.WarnContext(ctx, "gossip does not see a broker that responds to direct probes and counts as alive: check the gossip_keys and gossip ports of both",
			"broker", id.String(), "unseen_for", missed.Round(time.Second).String())
	}
}

// note records a probe's result and schedules the next one.
func (p *Presence) note(id storage.BrokerID, began time.Time, err error) {
	now := time.Now()
	p.mu.Lock()
	defer p.mu.Unlock()
	a := p.asked[id] // never removed while in flight
	a.underWay = false
	switch {
	case err == nil:
		a.unanswered, a.heard, a.pause, a.next = time.Time{}, now, 0, now.Add(askAgain)
	case now.Sub(began) > 2*askPatience: // this process was paused, so the result is meaningless
	default:
		backoff := pause.Backoff{First: firstPause, Most: longestPause}
		a.unanswered = began
		a.pause = backoff.After(a.pause)
		a.next = began.Add(a.pause) // from the start, so timeouts and refusals have the same rate
	}
}
