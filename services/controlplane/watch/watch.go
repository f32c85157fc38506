// Package watch delivers topic change notifications. It starts no goroutines and holds no lock
// during I/O or callbacks.
package watch

import (
	"maps"
	"slices"
	"sync"

	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/storage"
)

// maxPending is the number of pending topics above which a Watcher reports All.
const maxPending = 4096

// Changes is what changed since the last Take.
type Changes struct {
	// All means that any topic may have changed: on the first Take, or after an overflow, snapshot
	// or leader change.
	All    bool
	Topics []storage.TopicUID // unordered and distinct; unused if All is set
}

// Watcher coalesces topic changes, so a slow consumer misses none. Only one goroutine may call
// Take.
type Watcher struct {
	of *Hub
	ch chan struct{}

	mu     sync.Mutex
	all    bool
	topics map[storage.TopicUID]struct{}
}

// Hub distributes changes to Watchers and per-topic waiters. The zero value is ready to use.
type Hub struct {
	mu      sync.Mutex
	loops   map[*Watcher]struct{}
	waiters map[storage.TopicUID]map[tasks.Waker]struct{}
}

// Watch starts collecting changes. The first Take reports All. The caller must close the Watcher.
func (h *Hub) Watch() *Watcher {
	w := &Watcher{of: h, ch: make(chan struct{}, 1), all: true}
	tasks.Notify(w.ch)
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.loops == nil {
		h.loops = map[*Watcher]struct{}{}
	}
	h.loops[w] = struct{}{}
	return w
}

// C returns a channel that is ready when there are changes to Take.
func (w *Watcher) C() <-chan struct{} { return w.ch }

// Take returns what changed since the last Take. The local view holds those changes already.
func (w *Watcher) Take() Changes {
	w.mu.Lock()
	defer w.mu.Unlock()
	ch := Changes{All: w.all}
	if !w.all {
		ch.Topics = slices.Collect(maps.Keys(w.topics))
	}
	w.all, w.topics = false, nil
	return ch
}

// Close ends the watch.
func (w *Watcher) Close() {
	w.of.mu.Lock()
	defer w.of.mu.Unlock()
	delete(w.of.loops, w)
}

func (w *Watcher) add(uids []storage.TopicUID, all bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.all = w.all || all || len(w.topics)+len(uids) > maxPending
	if w.all {
		w.topics = nil
	} else {
		if w.topics == nil {
			w.topics = make(map[storage.TopicUID]struct{}, len(uids))
		}
		for _, u := range uids {
			w.topics[u] = struct{}{}
		}
	}
	tasks.Notify(w.ch)
}

// Publish announces changes to topics. The updated view must already be stored.
func (h *Hub) Publish(uids []storage.TopicUID) {
	if len(uids) == 0 {
		return
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	for w := range h.loops {
		w.add(uids, false)
	}
	for _, u := range uids {
		for w := range h.waiters[u] {
			w.Wake()
		}
	}
}

// PublishAll wakes all watchers and waiters.
func (h *Hub) PublishAll() {
	h.mu.Lock()
	defer h.mu.Unlock()
	for w := range h.loops {
		w.add(nil, true)
	}
	for _, wakers := range h.waiters {
		for w := range wakers {
			w.Wake()
		}
	}
}

// Wait returns a channel that receives after each change of the topic, until done is called.
func (h *Hub) Wait(uid storage.TopicUID) (ch chan struct{}, done func()) {
	ch = make(chan struct{}, 1)
	return ch, h.WatchTopic(uid, tasks.Signal(ch))
}

// WatchTopic wakes w after each change of the topic, until done is called.
func (h *Hub) WatchTopic(uid storage.TopicUID, w tasks.Waker) (done func()) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.waiters == nil {
		h.waiters = map[storage.TopicUID]map[tasks.Waker]struct{}{}
	}
	if h.waiters[uid] == nil {
		h.waiters[uid] = map[tasks.Waker]struct{}{}
	}
	h.waiters[uid][w] = struct{}{}
	return func() {
		h.mu.Lock()
		defer h.mu.Unlock()
		delete(h.waiters[uid], w)
		if len(h.waiters[uid]) == 0 {
			delete(h.waiters, uid)
		}
	}
}
