package upload

import (
	"maps"
	"sync"
	"time"

	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/storage"
)

// prioritized holds the topics whose deletion waits for their uploads. The zero value is ready for
// use.
type prioritized struct {
	mu      sync.Mutex
	until   map[storage.TopicUID]time.Time
	lastEnd time.Time
}

// Prioritize puts a topic's uploads first, for as long as its deletion can wait. The throttle is
// lifted for all topics, because their running uploads can hold the slots.
func (s *Service) Prioritize(topic storage.TopicUID) {
	s.flushes.renew(topic, time.Now())
	h := &s.throttle.prioritized
	h.mu.Lock()
	defer h.mu.Unlock()
	now := time.Now()
	if h.until == nil {
		h.until = map[storage.TopicUID]time.Time{}
	}
	maps.DeleteFunc(h.until, func(_ storage.TopicUID, until time.Time) bool { return now.After(until) })
	h.lastEnd = now.Add(controlplane.MaxDeletionFlush)
	h.until[topic] = h.lastEnd
}

func (h *prioritized) hasAny(now time.Time) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return now.Before(h.lastEnd)
}

// moveToFront returns the uploads of prioritized topics, followed by the others.
func (h *prioritized) moveToFront(due []job, now time.Time) []job {
	if !h.hasAny(now) {
		return due
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	var first, others []job
	for _, j := range due {
		if now.Before(h.until[j.topic.UID]) {
			first = append(first, j)
		} else {
			others = append(others, j)
		}
	}
	return append(first, others...)
}
