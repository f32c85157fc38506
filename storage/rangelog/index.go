package rangelog

import (
	"maps"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// liveIndex finds live replicas without visiting all of them. Store.mu guards it.
type liveIndex struct {
	byTopic map[storage.TopicUID][]storage.SegmentID
	changed map[storage.SegmentID]struct{} // see TakeChanged
}

func newLiveIndex() liveIndex {
	return liveIndex{map[storage.TopicUID][]storage.SegmentID{}, map[storage.SegmentID]struct{}{}}
}

func (x liveIndex) add(id storage.SegmentID) {
	x.byTopic[id.Range.Topic] = append(x.byTopic[id.Range.Topic], id)
	x.changed[id] = struct{}{}
}

func (x liveIndex) remove(id storage.SegmentID) {
	delete(x.changed, id)
	topic := id.Range.Topic
	x.byTopic[topic] = slices.DeleteFunc(x.byTopic[topic], func(other storage.SegmentID) bool { return other == id })
	if len(x.byTopic[topic]) == 0 {
		delete(x.byTopic, topic)
	}
}

func (s *Store) markChanged(r *replica) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.replicas[r.id] == r {
		s.index.changed[r.id] = struct{}{}
	}
}

// LiveOfTopic is Live for one topic.
func (s *Store) LiveOfTopic(topic storage.TopicUID) []storage.SegmentID {
	s.mu.RLock()
	ids := slices.Clone(s.index.byTopic[topic])
	s.mu.RUnlock()
	return slices.DeleteFunc(ids, func(id storage.SegmentID) bool { return !s.IsLive(id) })
}

// TakeChanged returns the replicas that were recovered, opened or fenced since the last call, in no
// order. Some may no longer be live.
func (s *Store) TakeChanged() []storage.SegmentID {
	s.mu.Lock()
	defer s.mu.Unlock()
	ids := slices.Collect(maps.Keys(s.index.changed))
	s.index.changed = map[storage.SegmentID]struct{}{}
	return ids
}
