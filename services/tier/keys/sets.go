package keys

import (
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/lru"
)

// workSet holds the items that a loop has yet to look at.
type workSet[K comparable] struct {
	added chan struct{}
	mu    sync.Mutex
	items map[K]struct{}
}

func newWorkSet[K comparable]() *workSet[K] {
	return &workSet[K]{added: make(chan struct{}, 1), items: map[K]struct{}{}}
}

func (w *workSet[K]) add(item K) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.items[item] = struct{}{}
	select {
	case w.added <- struct{}{}:
	default:
	}
}

func (w *workSet[K]) takeAll() []K {
	w.mu.Lock()
	defer w.mu.Unlock()
	items := slices.Collect(maps.Keys(w.items))
	w.items = map[K]struct{}{}
	return items
}

// failures remembers what has failed within retryAfter.
type failures struct {
	retryAfter time.Duration
	mu         sync.Mutex
	at         lru.Map[any, time.Time]
}

func (f *failures) add(subject any) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for f.at.Len() > 0 && time.Since(f.at.Oldest()) >= f.retryAfter {
		f.at.RemoveOldest()
	}
	f.at.Put(subject, time.Now())
}

func (f *failures) has(subject any) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.at.Len() > 0 && time.Since(f.at.Peek(subject)) < f.retryAfter
}
