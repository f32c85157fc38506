package holders

import (
	"time"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

const logInterval = 10 * time.Minute

type topicLayout struct {
	uid    storage.TopicUID
	layout partition.Topic
}

// watched holds the last time of each event in a topic.
type watched struct {
	logged, gaveUp time.Time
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

// ShouldLog limits the warnings about a topic in the broker's log.
func (f *Finder) ShouldLog(t *metadata.Topic) bool {
	return f.update(t, func(w *watched) bool { return renew(&w.logged, logInterval) })
}
