// Package redundancy decides when a change of a broker's health is lasting enough to act on, and
// reports how redundant the cluster is.
//
//   - history.go marks brokers as settling or overdue. The planners of voters, open segments and
//     sealed segments all read these marks, so they share their delays.
//   - survey.go reports what could be more redundant, and which broker or zone can fail.
//     surveyor.go collects its input.
//
// The package starts no goroutines and keeps no durable state.
package redundancy

import (
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// SettleDelay returns how long a broker must stay up, or down, before replicas move because of it.
func SettleDelay(replaceAfter time.Duration) time.Duration { return replaceAfter / 10 }

// HistoryDeps are the collaborators of a History. They must not block.
type HistoryDeps struct {
	// Brokers returns the registered brokers with their current health, in a new slice.
	Brokers func() []placement.Broker
	// Absent returns how long a broker has been offline, or 0.
	Absent func(storage.BrokerID) time.Duration
	State  func() *root.State
	Now    func() time.Time
}

// History follows the health of the brokers over time. It is safe for concurrent use.
type History struct {
	replaceAfter, settle time.Duration
	deps                 HistoryDeps

	mu      sync.Mutex
	records map[storage.BrokerID]*record
}

// record is the history of one broker.
type record struct {
	last                   placement.Broker
	firstSeen, failedSince time.Time
	// since is when it last became usable or unavailable.
	since time.Time
	// returned is when it last started or became usable. Unlike since, it covers a restart that was
	// too short to be noticed, and an activation.
	returned time.Time
	boot     storage.Boot
	// delay is how long it must be usable before it has settled.
	delay time.Duration
}

// NewHistory returns an empty history. Every broker has to settle first.
func NewHistory(replaceAfter time.Duration, deps HistoryDeps) *History {
	return &History{
		replaceAfter: replaceAfter, settle: SettleDelay(replaceAfter), deps: deps,
		records: map[storage.BrokerID]*record{},
	}
}

// Brokers returns the registered brokers with Settling, SettledAt and Overdue set. The history sees
// only what these calls see, so call it about once a second.
func (h *History) Brokers() []placement.Broker {
	h.mu.Lock() // also around the listing, or an older one could be recorded after a newer one
	defer h.mu.Unlock()
	brokers, st, now := h.deps.Brokers(), h.deps.State(), h.deps.Now()
	maps.DeleteFunc(h.records, func(id storage.BrokerID, _ *record) bool { return st.WasRemoved(id) })
	for i, b := range brokers {
		registered, _ := st.Broker(b.ID)
		r := h.observe(b, registered.Boot, now)
		if b.Usable() {
			brokers[i].SettledAt = storage.Time(r.returned.Add(r.delay).UnixNano())
			brokers[i].Settling = now.Sub(r.since) < r.delay
		} else if !b.Available() {
			// The cap keeps a restart of the whole cluster from replacing the last broker to start.
			down := min(h.deps.Absent(b.ID), now.Sub(r.firstSeen))
			brokers[i].Overdue = down >= h.replaceAfter || (b.Failed && now.Sub(r.failedSince) >= h.replaceAfter) ||
				(down >= h.settle && hasLiveSuccessor(b.ID, st, brokers))
			brokers[i].Settling = now.Sub(r.since) < h.settle && !brokers[i].Overdue
		}
	}
	return brokers
}

// observe updates the record of a broker.
func (h *History) observe(b placement.Broker, boot storage.Boot, now time.Time) *record {
	r := h.records[b.ID]
	if r == nil {
		r = &record{last: b, firstSeen: now, failedSince: now, since: now, returned: now, delay: h.settle}
		h.records[b.ID] = r
	}
	if r.last.Usable() && !b.Usable() && !b.Draining {
		// A broker that fails again soon after it settled must wait longer next time (INV-M8).
		switch up := now.Sub(r.since); {
		case up >= h.replaceAfter:
			r.delay = h.settle
		case up >= r.delay && r.since.After(r.firstSeen):
			r.delay = min(2*r.delay, h.replaceAfter)
		}
	}
	switch {
	case b.Usable() && r.last.Draining && r.last.Available(): // an operator activated it
		r.since = now.Add(-h.replaceAfter)
	case b.Usable() && !r.last.Usable(), !b.Available() && r.last.Available():
		r.since = now
	}
	if boot != r.boot || !r.last.Usable() {
		r.returned, r.boot = now, boot
	}
	if !r.last.Failed {
		r.failedSince = now
	}
	r.last = b
	return r
}

// hasLiveSuccessor reports whether an available broker has taken over the slot of broker id.
func hasLiveSuccessor(id storage.BrokerID, st *root.State, brokers []placement.Broker) bool {
	old, _ := st.Broker(id)
	return old.Slot() != "" && slices.ContainsFunc(brokers, func(b placement.Broker) bool {
		next, _ := st.Broker(b.ID)
		return b.Available() && st.Succeeds(next, old)
	})
}
