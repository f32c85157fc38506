package upload

import (
	"maps"
	"sync"
	"time"

	"github.com/malachilog/malachi/storage"
)

// flushLease is how long a flush overrides a topic's tiering_delay. A flush renews it every second,
// so the delay applies again soon after the flush has ended or its broker has failed.
const flushLease = 5 * time.Second

// flushes holds the topics whose uploads a flush waits for. The zero value is ready for use.
type flushes struct {
	mu    sync.Mutex
	until map[storage.TopicUID]time.Time
	begun []storage.TopicUID // not yet seen by the upload loop
}

func (f *flushes) renew(topic storage.TopicUID, now time.Time) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.until == nil {
		f.until = map[storage.TopicUID]time.Time{}
	}
	if !now.Before(f.until[topic]) {
		f.begun = append(f.begun, topic)
	}
	f.until[topic] = now.Add(flushLease)
}

func (f *flushes) has(topic storage.TopicUID, now time.Time) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return now.Before(f.until[topic])
}

// takeBegun returns the topics whose lease has begun since the last call, and forgets ended leases.
func (f *flushes) takeBegun(now time.Time) []storage.TopicUID {
	f.mu.Lock()
	defer f.mu.Unlock()
	maps.DeleteFunc(f.until, func(_ storage.TopicUID, until time.Time) bool { return now.After(until) })
	begun := f.begun
	f.begun = nil
	return begun
}
