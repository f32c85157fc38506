package upkeep

import (
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/storage"
)

// manyTopics has one live replica in each of 100 topics, and counts the lookups.
type manyTopics struct {
	ControlPlane
	Store
	hub     watch.Hub
	lookups atomic.Int64
}

func (m *manyTopics) Watch() *watch.Watcher { return m.hub.Watch() }

func (m *manyTopics) CachedTopicByUID(storage.TopicUID) (*metadata.Topic, bool) {
	m.lookups.Add(1)
	return nil, false
}

func (m *manyTopics) Live() (ids []storage.SegmentID) {
	for i := range byte(100) {
		ids = append(ids, storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{i}}})
	}
	return ids
}

func TestChangeOfOneTopicChecksOnlyItsReplicas(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := &manyTopics{}
		go New(Deps{ControlPlane: m, Store: m}).FinishLoop(t.Context())
		synctest.Wait()
		m.lookups.Store(0)
		m.hub.Publish([]storage.TopicUID{{7}})
		synctest.Wait()
		one := m.lookups.Swap(0)
		m.hub.PublishAll()
		synctest.Wait()
		if all := m.lookups.Load(); one != 1 || all != 100 {
			t.Errorf("%d lookups after a change of one topic, and %d after a change of all", one, all)
		}
	})
}
