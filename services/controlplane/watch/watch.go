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

// maxPending is the number of pending topics above which a Watcher reports All, and of pending
// segments above which it reports their whole topic.
const maxPending = 4096

// Changes is what changed since the last Take.
type Changes struct {
	// All means that any topic may have changed: on the first Take, or after an overflow, snapshot
	// or leader change.
	All    bool
	Topics []storage.TopicUID // unordered and distinct; unused if All is set
	// Segments lists, for each of Topics, the segments that were opened, sealed or updated,
	// possibly twice. The list is nil if anything else in the topic may have changed.
	Segments map[storage.TopicUID][]storage.SegmentID
}

// Watcher coalesces topic changes, so a slow consumer misses none. Only one goroutine may call
// Take.
type Watcher struct {
	hub *Hub
	ch  chan struct{}

	ignoresLeaders bool // guarded by of.mu

	mu     sync.Mutex
	all    bool
	topics map[storage.TopicUID][]storage.SegmentID // nil if more than those segments has changed
}

// Hub distributes changes to Watchers and per-topic waiters. The zero value is ready to use.
type Hub struct {
	mu      sync.Mutex
	loops   map[*Watcher]struct{}
	waiters map[storage.TopicUID]map[tasks.Waker]struct{}
}

// Watch starts collecting changes. The first Take reports All. The caller must close the Watcher.
func (h *Hub) Watch() *Watcher {
	w := &Watcher{hub: h, ch: make(chan struct{}, 1), all: true}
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

// IgnoreLeaders makes a change of leaders no reason to report All, for a loop that does the same
// work under any leader. It returns w.
func (w *Watcher) IgnoreLeaders() *Watcher {
	w.hub.mu.Lock()
	defer w.hub.mu.Unlock()
	w.ignoresLeaders = true
	return w
}

// Take returns what changed since the last Take. The local view holds those changes already.
func (w *Watcher) Take() Changes {
	w.mu.Lock()
	defer w.mu.Unlock()
	ch := Changes{All: w.all}
	if !w.all {
		ch.Topics, ch.Segments = slices.Collect(maps.Keys(w.topics)), w.topics
	}
	w.all, w.topics = false, nil
	return ch
}

// Close ends the watch.
func (w *Watcher) Close() {
	w.hub.mu.Lock()
	defer w.hub.mu.Unlock()
	delete(w.hub.loops, w)
}

func (w *Watcher) add(uids []storage.TopicUID, segments []storage.SegmentID, all bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	defer tasks.Notify(w.ch)
	if w.all = w.all || all || len(w.topics)+len(uids)+len(segments) > maxPending; w.all {
		w.topics = nil
		return
	}
	if w.topics == nil {
		w.topics = map[storage.TopicUID][]storage.SegmentID{}
	}
	for _, u := range uids {
		w.topics[u] = nil
	}
	for _, id := range segments {
		switch list, pending := w.topics[id.Range.Topic]; {
		case len(list) == maxPending:
			w.topics[id.Range.Topic] = nil
		case list != nil || !pending:
			w.topics[id.Range.Topic] = append(list, id)
		}
	}
}

// Publish announces any changes to topics, and changes that concern only single segments. The
// updated view must already be stored.
func (h *Hub) Publish(uids []storage.TopicUID, segments ...storage.SegmentID) {
	if len(uids)+len(segments) == 0 {
		return
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	for w := range h.loops {
		w.add(uids, segments, false)
	}
	woken := map[storage.TopicUID]bool{}
	for _, u := range uids {
		woken[u] = true
	}
	for _, id := range segments {
		woken[id.Range.Topic] = true
	}
	for u := range woken {
		for w := range h.waiters[u] {
			w.Wake()
		}
	}
}

// PublishAll wakes all watchers and waiters.
func (h *Hub) PublishAll() { h.publishAll(false) }

// PublishLeaders is PublishAll for a leader that has changed or was lost.
func (h *Hub) PublishLeaders() { h.publishAll(true) }

func (h *Hub) publishAll(onlyLeaders bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for w := range h.loops {
		if !onlyLeaders || !w.ignoresLeaders {
			w.add(nil, nil, true)
		}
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
