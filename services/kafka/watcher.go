package kafka

import (
	"context"
	"reflect"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// watcher waits for new records or metadata in any number of topics. Watch before reading, so that
// what arrives in between ends the wait.
type watcher struct {
	deps    *Deps
	records chan struct{}
	topics  map[storage.TopicUID]<-chan struct{}
	cancels []func()
}

func newWatcher(deps *Deps) *watcher {
	return &watcher{deps: deps, records: make(chan struct{}, 1), topics: map[storage.TopicUID]<-chan struct{}{}}
}

// watchTopic returns the newest known version of the topic.
func (w *watcher) watchTopic(t *metadata.Topic) *metadata.Topic {
	if _, watched := w.topics[t.UID]; !watched {
		changed, cancel := w.deps.ControlPlane.Changed(t.UID)
		w.topics[t.UID], w.cancels = changed, append(w.cancels, cancel)
	}
	if cached, err := w.deps.ControlPlane.CachedActiveTopic(t.UID); err == nil && cached.MetaVersion > t.MetaVersion {
		return cached
	}
	return t
}

func (w *watcher) watchSegment(seg *metadata.Segment, from storage.Offset) {
	w.cancels = append(w.cancels, w.deps.Replicas.Watch(seg, storage.EndBefore(from), w.records))
}

// wait returns true after a change or the timeout, and false if the request must end.
func (w *watcher) wait(ctx context.Context, draining <-chan struct{}, timeout time.Duration) bool {
	timer := time.NewTimer(timeout)
	defer timer.Stop()
	receive := func(c any) reflect.SelectCase {
		return reflect.SelectCase{Dir: reflect.SelectRecv, Chan: reflect.ValueOf(c)}
	}
	cases := []reflect.SelectCase{receive(ctx.Done()), receive(draining), receive(timer.C), receive(w.records)}
	for _, changed := range w.topics {
		cases = append(cases, receive(changed))
	}
	chosen, _, _ := reflect.Select(cases)
	return chosen > 1
}

func (w *watcher) stop() {
	for _, cancel := range w.cancels {
		cancel()
	}
}
