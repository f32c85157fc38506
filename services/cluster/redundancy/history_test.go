package redundancy_test

import (
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/services/cluster/redundancy"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

const (
	replaceAfter = 10 * time.Minute
	settle       = time.Minute
)

// timeline drives a history of two brokers, and reports on the first.
type timeline struct {
	history *redundancy.History
	now     time.Time
	state   root.State
	health  [2]placement.Broker
	offline time.Duration
}

func newTimeline() *timeline {
	l := &timeline{health: [2]placement.Broker{{ID: 1}, {ID: 2}}}
	l.state.Policy.SpreadBy = "zone"
	l.state.Brokers = []root.Broker{{ID: 1, AdmitTime: 1, RegisterTime: 2}, {ID: 2, AdmitTime: 3, RegisterTime: 3}}
	l.history = redundancy.NewHistory(replaceAfter, redundancy.HistoryDeps{
		Brokers: func() []placement.Broker { return []placement.Broker{l.health[0], l.health[1]} },
		Absent:  func(storage.BrokerID) time.Duration { return l.offline },
		State:   func() *root.State { return &l.state },
		Now:     func() time.Time { return l.now },
	})
	return l
}

// until returns how long the first broker has to stay offline, or online, before done holds.
func (l *timeline) until(offline bool, done func(placement.Broker) bool) (took time.Duration) {
	l.health[0].Absent = offline
	if !offline {
		l.offline = 0
	}
	for ; !done(l.history.Brokers()[0]) && took < time.Hour; took += time.Second {
		l.now = l.now.Add(time.Second)
		if offline {
			l.offline += time.Second
		}
	}
	return took
}

func isSettled(b placement.Broker) bool { return !b.Settling }
func isOverdue(b placement.Broker) bool { return b.Overdue }

func TestSettlingDelayGrowsWhileABrokerFlaps(t *testing.T) {
	inv.Covers(t, "INV-M8")
	l := newTimeline()
	for i, want := range []time.Duration{settle, settle, 2 * settle, 4 * settle, 8 * settle, replaceAfter} {
		if up, down := l.until(false, isSettled), l.until(true, isSettled); up != want || down != settle {
			t.Errorf("cycle %d: settled after %v up and %v down, want %v and %v", i, up, down, want, settle)
		}
	}
	if got := l.until(false, isSettled); got != settle {
		t.Errorf("after it was stable for replace_after, it settles in %v", got)
	}
}

func TestBrokerIsOverdueEarlyOnlyIfItHasALiveSuccessor(t *testing.T) {
	inv.Covers(t, "INV-Z2")
	for name, c := range map[string]struct {
		change func(*timeline)
		want   time.Duration
	}{
		"successor":         {func(*timeline) {}, settle},
		"other slot":        {func(l *timeline) { l.state.Brokers[1].Attributes[root.SlotAttribute] = "t" }, replaceAfter},
		"other zone":        {func(l *timeline) { l.state.Brokers[1].Attributes["zone"] = "b" }, replaceAfter},
		"ran side by side":  {func(l *timeline) { l.state.Brokers[0].RegisterTime = 4 }, replaceAfter},
		"offline successor": {func(l *timeline) { l.health[1].Absent = true }, replaceAfter},
		"no slots": {func(l *timeline) {
			l.state.Brokers[0].Attributes, l.state.Brokers[1].Attributes = nil, nil
		}, replaceAfter},
	} {
		l := newTimeline()
		for i := range l.state.Brokers {
			l.state.Brokers[i].Attributes = map[string]string{root.SlotAttribute: "s", "zone": "a"}
		}
		c.change(l)
		if got := l.until(true, isOverdue); got != c.want {
			t.Errorf("%s: overdue after %v, want %v", name, got, c.want)
		}
	}
}

// After a restart of the whole cluster, gossip has missed a late broker for as long as the first
// one waited for a quorum.
func TestDowntimeBeforeTheStartDoesNotCount(t *testing.T) {
	l := newTimeline()
	l.offline = time.Hour
	if got := l.until(true, isOverdue); got != replaceAfter {
		t.Errorf("overdue after %v", got)
	}
}
