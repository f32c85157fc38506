package levelraise

import (
	"cmp"
	"time"

	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

const (
	// Delay is how long every broker runs a new version before the level rises.
	Delay = 24 * time.Hour
	// MaxPostponement limits one postponement. It can be repeated.
	MaxPostponement = 365 * 24 * time.Hour
)

// Postponement is an operator's request to keep a feature level until a time. It has no effect at
// any other level, so it does not delay the next upgrade.
type Postponement struct {
	Level       storage.Level `json:"level"`
	Until       storage.Time  `json:"until"`
	RequestTime storage.Time  `json:"request_time"`
}

// replaces reports whether p is newer than other. The order is total, so all brokers keep the same
// one.
func (p Postponement) replaces(other Postponement) bool {
	return cmp.Or(cmp.Compare(p.RequestTime, other.RequestTime), cmp.Compare(p.Until, other.Until)) > 0
}

// endAt returns until when p keeps a cluster at a level, or 0.
func (p Postponement) endAt(level storage.Level) storage.Time {
	if p.Level != level {
		return 0
	}
	return p.Until
}

// report is one broker's view.
type report struct {
	postponement Postponement
	upgradeTime  storage.Time
	consents     bool
}

// newReport returns the view of a broker whose clock shows now.
func newReport(level storage.Level, upgradeTime storage.Time, p Postponement, now storage.Time) report {
	due := max(upgradeTime+storage.Time(Delay), p.endAt(level))
	return report{postponement: p, upgradeTime: upgradeTime, consents: now >= due}
}

// Schedule says when a cluster leaves its feature level.
type Schedule struct {
	// Level is the cluster's level.
	Level storage.Level
	// Next is the highest level that every broker supports, or 0 if that is not above Level.
	Next storage.Level
	// RiseTime is the earliest time of the raise, if Next is set. A broker that has not responded
	// can only make it later.
	RiseTime storage.Time
	// PostponedUntil is 0 unless a postponement is in effect.
	PostponedUntil storage.Time

	isDue  bool
	silent storage.BrokerID // one of the brokers that have not responded, or 0
}

// plan returns the schedule of a cluster, from the reports of the brokers that have responded and
// the newest postponement.
//
// The raise is due only if every broker consents (INV-M19). A broker that does not respond may be
// the only one that knows of a postponement, or an operator may have stopped it for a downgrade.
func plan(st *root.State, reports map[storage.BrokerID]report, p Postponement, now storage.Time) Schedule {
	s := Schedule{Level: st.Level, Next: findNextLevel(st)}
	if until := p.endAt(st.Level); until > now {
		s.PostponedUntil = until
	}
	if s.Next == 0 {
		return s
	}
	s.RiseTime, s.isDue = s.PostponedUntil, s.PostponedUntil == 0
	for _, b := range st.Brokers {
		if b.Boot == 0 {
			continue // admitted, but never started
		}
		r, hasResponded := reports[b.ID]
		if hasResponded {
			s.RiseTime = max(s.RiseTime, r.upgradeTime+storage.Time(Delay))
		} else {
			s.silent = b.ID
		}
		s.isDue = s.isDue && r.consents
	}
	return s
}

func findNextLevel(st *root.State) storage.Level {
	next := storage.CurrentLevel
	for _, b := range st.Brokers {
		next = min(next, b.AdvertisedLevel)
	}
	if next <= st.Level {
		return 0
	}
	return next
}
