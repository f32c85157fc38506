package kafka

import (
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/locks"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// subscription is the partitions that a consumer fetches, for one request or for a session. It
// watches them, so that a request reads only those that are due. The request's goroutine owns all
// but what mu guards.
type subscription struct {
	deps   *Deps
	topics []*source
	size   int       // the number of slots
	swept  time.Time // when all slots were last made due

	mu      sync.Mutex
	due     []*slot
	altered []*source     // their metadata has changed
	changed chan struct{} // signaled when a watch fires
}

// topicKey is how a client names a topic: by one of the two fields.
type topicKey struct {
	name string
	id   storage.TopicUID
}

// source is a topic of a subscription.
type source struct {
	of    *subscription
	key   topicKey
	slots []*slot

	// Each request sets these. Topic is nil if there is an error.
	*metadata.Topic
	name      string
	err       error
	confirmed bool // Topic is not older than the request

	compared  *metadata.Topic // the version whose changes have made slots due
	unwatch   func()          // may be nil
	isAltered bool            // guarded by the subscription's mu
}

// slot is a partition of a subscription.
type slot struct {
	topic  *source
	number int32
	limit  int32 // of its bytes in a response
	offset int64 // that the client asked for
	// reportedStart and reportedEnd are the partition's offsets in the last response.
	reportedStart, reportedEnd int64

	read      *read           // nil unless the current request has read it
	head      *metadata.Range // as of the last read
	unwatch   func()          // may be nil
	forgotten bool
	isDue     bool // guarded by the subscription's mu
}

func newSubscription(deps *Deps) *subscription {
	return &subscription{deps: deps, swept: time.Now(), changed: make(chan struct{}, 1)}
}

func (b *subscription) addTopic(key topicKey) *source {
	s := &source{of: b, key: key}
	b.topics = append(b.topics, s)
	return s
}

func (s *source) addSlot(l *slot, number int32) {
	l.topic, l.number, l.reportedStart, l.reportedEnd = s, number, -1, -1
	s.slots = append(s.slots, l)
	s.of.size++
}

// makeDue has the next poll read the slot.
func (l *slot) makeDue() {
	b := l.topic.of
	b.mu.Lock()
	defer b.mu.Unlock()
	if !l.isDue {
		l.isDue, b.due = true, append(b.due, l)
	}
}

// Wake implements tasks.Waker for the slot's open segment.
func (l *slot) Wake() {
	l.makeDue()
	tasks.Notify(l.topic.of.changed)
}

// watch replaces the slot's watch. Watch before reading, so that what arrives in between makes the
// slot due again.
func (l *slot) watch(seg *metadata.Segment, from storage.Offset) {
	l.stopWatching()
	l.unwatch = l.topic.of.deps.Replicas.Watch(seg, storage.EndBefore(from), l)
}

func (l *slot) stopWatching() {
	if l.unwatch != nil {
		l.unwatch()
		l.unwatch = nil
	}
}

// Wake implements tasks.Waker for the topic's metadata.
func (s *source) Wake() {
	b := s.of
	b.mu.Lock()
	defer b.mu.Unlock()
	if !s.isAltered {
		s.isAltered, b.altered = true, append(b.altered, s)
	}
	tasks.Notify(b.changed)
}

// adopt sets the topic that a new request has found, or the reason why it has none.
func (s *source) adopt(t *metadata.Topic, err error) {
	s.Topic, s.err, s.confirmed = t, err, false
	if err != nil || s.compared == nil || s.compared.UID != t.UID {
		s.stopWatching()
		s.makeAllDue()
	}
	if err != nil {
		s.Topic = nil
		return
	}
	if s.unwatch == nil {
		s.compared, s.unwatch = t, s.of.deps.ControlPlane.WatchTopic(t.UID, s)
	}
	s.refresh()
}

// refresh takes the newest known version of the topic, and makes the slots due whose ranges differ
// from those that were read.
func (s *source) refresh() {
	cached, err := s.of.deps.ControlPlane.CachedActiveTopic(s.UID)
	if err != nil {
		s.makeAllDue()
		return
	}
	if cached.MetaVersion > s.MetaVersion {
		s.Topic = cached
	}
	if s.compared == s.Topic {
		return
	}
	s.compared = s.Topic
	for _, l := range s.slots {
		if l.head == nil || l.head != s.RangeAt(partition.PositionOf(l.number)) {
			l.makeDue()
		}
	}
}

func (s *source) makeAllDue() {
	for _, l := range s.slots {
		l.makeDue()
	}
}

func (s *source) stopWatching() {
	if s.unwatch != nil {
		s.unwatch()
	}
	s.compared, s.unwatch = nil, nil
}

// takeDue returns the slots to read now. After each pollInterval, that is all of them.
func (b *subscription) takeDue() []*slot {
	select {
	case <-b.changed: // what it announces is taken below
	default:
	}
	lock := locks.Acquire(&b.mu)
	defer lock.Release()
	altered := b.altered
	for _, s := range altered {
		s.isAltered = false
	}
	b.altered = nil
	lock.Release()
	if time.Since(b.swept) >= pollInterval {
		b.swept, altered = time.Now(), b.topics
		for _, s := range b.topics {
			s.makeAllDue()
		}
	}
	for _, s := range altered {
		if s.Topic != nil {
			s.refresh()
		}
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	due := b.due[:0]
	for _, l := range b.due {
		l.isDue = false
		if !l.forgotten {
			due = append(due, l)
		}
	}
	b.due = nil
	return due
}

// close ends all watches.
func (b *subscription) close() {
	for _, s := range b.topics {
		s.stopWatching()
		for _, l := range s.slots {
			l.stopWatching()
		}
	}
}
