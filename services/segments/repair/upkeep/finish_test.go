package upkeep

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/storage"
)

// manyTopics has ten live replicas in each of ten topics, and counts the lookups.
type manyTopics struct {
	ControlPlane
	Store
	hub     watch.Hub
	lookups atomic.Int64
	changed chan []storage.SegmentID
}

func (m *manyTopics) Watch() *watch.Watcher { return m.hub.Watch() }

func (m *manyTopics) CachedTopicByUID(storage.TopicUID) (*metadata.Topic, bool) {
	m.lookups.Add(1)
	return nil, false
}

func (m *manyTopics) Live() (ids []storage.SegmentID) {
	for i := range byte(10) {
		ids = append(ids, m.LiveOfTopic(storage.TopicUID{i})...)
	}
	return ids
}

func (*manyTopics) LiveOfTopic(uid storage.TopicUID) (ids []storage.SegmentID) {
	for i := range uint32(10) {
		ids = append(ids, storage.SegmentID{Range: storage.RangeID{Topic: uid, Seq: i}})
	}
	return ids
}

func (*manyTopics) IsLive(id storage.SegmentID) bool { return id.Seq == 0 }

func (m *manyTopics) TakeChanged() (ids []storage.SegmentID) {
	select {
	case ids = <-m.changed:
	default:
	}
	return ids
}

func TestOnlyReplicasThatChangedAreChecked(t *testing.T) {
	live := storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{7}}}
	for name, c := range map[string]struct {
		change func(*manyTopics)
		want   int64
	}{
		"nothing":  {func(*manyTopics) {}, 0},
		"segments": {func(m *manyTopics) { m.hub.Publish(nil, live, live, storage.SegmentID{Seq: 1}) }, 1},
		"replica":  {func(m *manyTopics) { m.changed <- []storage.SegmentID{live} }, 1},
		"topic":    {func(m *manyTopics) { m.hub.Publish([]storage.TopicUID{{7}}) }, 10},
		"all":      {func(m *manyTopics) { m.hub.PublishAll() }, 100},
	} {
		synctest.Test(t, func(t *testing.T) {
			m := &manyTopics{changed: make(chan []storage.SegmentID, 1)}
			go New(Deps{ControlPlane: m, Store: m}).FinishLoop(t.Context())
			synctest.Wait()
			m.lookups.Store(0)
			c.change(m)
			<-time.After(10 * finishEvery)
			if m.lookups.Load() != c.want {
				t.Errorf("%s: %d lookups, want %d", name, m.lookups.Load(), c.want)
			}
		})
	}
}
