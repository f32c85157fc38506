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
	// presenceEvery is how often it is looked who is missed.
	presenceEvery = 250 * time.Millisecond
	// askPatience is how long a broker has for an answer.
	askPatience = time.Second
	// askAgain is when a broker that has answered is asked next.
	askAgain = time.Second
	// firstPause is that after the first question without an answer. It doubles up to longestPause, which with a look and the way of the answer is how late
	// a broker is noticed that is back.
	firstPause, longestPause = 250 * time.Millisecond, 1500 * time.Millisecond
	// answerHolds is for how long one that has answered is there although it is silent: a lost or late answer is no absence.
	answerHolds = 2 * time.Second
	// asksAtOnce bounds the questions under way.
	asksAtOnce = 16
	// unwantedAfter is when a broker is forgotten that nobody wants to know of.
	unwantedAfter = time.Minute
	// tellPresenceEvery is how often it is said of one broker that gossip misses it wrongly.
	tellPresenceEvery = 10 * time.Minute
)

// PresenceDeps are the collaborators of a Presence. All are required and must be safe for concurrent use; only Ask may block.
type PresenceDeps struct {
	Self   storage.BrokerID
	Logger *slog.Logger
	// Missed is for how long gossip has missed a broker, 0 while it sees it: Membership.Absent.
	Missed func(storage.BrokerID) time.Duration
	// Registered are the brokers that the cluster consists of, this one included. It is called by Run alone.
	Registered func() []storage.BrokerID
	// Ask asks a broker itself. Nil means that this very broker has answered.
	Ask func(context.Context, storage.BrokerID) error
}

// Presence knows which brokers are there, for everything that decides by it. Gossip alone does not make a broker absent: its keys may be wrong, or its
// port blocked. One that gossip misses is asked itself, and is there until a question has stayed without an answer.
//
// All methods are safe for concurrent use and never block. Run owns the goroutines; nothing is kept.
type Presence struct {
	deps  PresenceDeps
	told  rarely
	blind atomic.Bool

	mu    sync.Mutex
	asked map[storage.BrokerID]*asked
}

// asked is what is known of a broker by questions.
type asked struct {
	wanted     time.Time // when somebody last wanted to know
	underWay   bool
	next       time.Time // not before that
	pause      time.Duration
	heard      time.Time // its last answer
	unanswered time.Time // when the last question began, if it got no answer
}

// NewPresence returns a Presence that asks nobody before Run does.
func NewPresence(deps PresenceDeps) *Presence {
	return &Presence{deps: deps, asked: map[storage.BrokerID]*asked{}}
}

// Absent is for how long a broker has given no sign of life, neither by gossip nor by an answer; 0 while it is there, or may be: before Absent says that
// one is gone, it was asked and did not answer.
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
	if !a.silent(now) || now.Sub(a.unanswered) > missed { // the question was asked before gossip lost it: there will be another
		return 0
	}
	return max(1, min(missed, now.Sub(a.heard)))
}

// silent reports whether a broker was asked in vain and its last answer holds no more.
func (a *asked) silent(now time.Time) bool {
	return !a.unanswered.IsZero() && now.Sub(a.heard) > answerHolds
}

// about is what is known of a broker, made where there was nothing; nil if there are too many. p.mu is held.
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

// Run asks the brokers that gossip misses until ctx ends, and returns nil after the last question.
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

// look takes up the brokers that are missed, and judges how much this one sees. It returns the time of the look.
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

// due are the brokers that are to be asked now, those that wait longest first. It forgets who is seen or unwanted.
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

// ask puts one question.
func (p *Presence) ask(ctx context.Context, id storage.BrokerID) {
	began := time.Now()
	call, cancel := context.WithTimeout(ctx, askPatience)
	err := p.deps.Ask(call, id)
	cancel()
	p.note(id, began, err)
	if missed := p.deps.Missed(id); err == nil && missed > 0 && p.told.may("unseen "+id.String(), tellPresenceEvery) {
		p.deps.Logger.WarnContext(ctx, "gossip does not see a broker that answers when it is asked, and counts as there: look at the gossip_keys and the gossip ports of both",
			"broker", id.String(), "unseen_for", missed.Round(time.Second).String())
	}
}

// note takes what became of a question.
func (p *Presence) note(id storage.BrokerID, began time.Time, err error) {
	now := time.Now()
	p.mu.Lock()
	defer p.mu.Unlock()
	a := p.asked[id] // never forgotten while a question is under way
	a.underWay = false
	switch {
	case err == nil:
		a.unanswered, a.heard, a.pause, a.next = time.Time{}, now, 0, now.Add(askAgain)
	case now.Sub(began) > 2*askPatience: // this process stood still, and says nothing about the other
	default:
		backoff := pause.Backoff{First: firstPause, Most: longestPause}
		a.unanswered = began
		a.pause = backoff.After(a.pause)
		a.next = began.Add(a.pause) // one that never answers is asked as often as one that refuses
	}
}
