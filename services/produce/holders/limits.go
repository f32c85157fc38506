package holders

import (
	"time"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

const (
	// checkBudget is how long a broker searches for the values of a topic in each budgetInterval.
	// It keeps one topic with disagreeing writers from slowing down the others.
	checkBudget    = time.Second
	budgetInterval = time.Minute
	logInterval    = 10 * time.Minute
)

type topicLayout struct {
	uid    storage.TopicUID
	layout partition.Topic
}

// watched holds the last time of each event in a topic.
type watched struct {
	logged, gaveUp, budgeted time.Time
	spent                    time.Duration // of checkBudget
}

// update calls change under the lock, and returns its result.
func (f *Finder) update(t *metadata.Topic, change func(*watched) bool) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	id := topicLayout{t.UID, t.Partitions.Layout()}
	if f.watched[id] == nil {
		if len(f.watched) >= maxCached {
			clear(f.watched)
		}
		f.watched[id] = &watched{}
	}
	return change(f.watched[id])
}

// renew sets an event's time to now if it is older than an interval, and reports whether it has.
func renew(last *time.Time, interval time.Duration) bool {
	due := time.Since(*last) >= interval
	if due {
		*last = time.Now()
	}
	return due
}

// SpendOnCheck calls check with a time limit, unless the topic's checks have used up their time.
func (f *Finder) SpendOnCheck(t *metadata.Topic, check func(Query)) {
	if f.update(t, func(w *watched) bool {
		if renew(&w.budgeted, budgetInterval) {
			w.spent = 0
		}
		return w.spent < checkBudget
	}) {
		began := time.Now()
		check(Query{Limit: checkBudget})
		f.update(t, func(w *watched) bool { w.spent += time.Since(began); return true })
	}
}

// RefundChecks gives the topic's checks all their time again.
func (f *Finder) RefundChecks(t *metadata.Topic) {
	f.update(t, func(w *watched) bool { w.spent = 0; return true })
}

// ShouldLog limits the warnings about a topic in the broker's log.
func (f *Finder) ShouldLog(t *metadata.Topic) bool {
	return f.update(t, func(w *watched) bool { return renew(&w.logged, logInterval) })
}
