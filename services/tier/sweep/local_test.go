package sweep

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/controlplane/workqueue"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
)

// emptyBroker counts how often its disk is listed.
type emptyBroker struct {
	topics.ControlPlane
	Disk
	hub          watch.Hub
	walks, lists atomic.Int64
}

func (e *emptyBroker) Watch() *watch.Watcher { return e.hub.Watch() }

func (e *emptyBroker) List() ([]storage.SegmentID, error) { e.walks.Add(1); return nil, nil }

func (e *emptyBroker) ListTopic(storage.TopicUID) ([]storage.SegmentID, error) {
	e.lists.Add(1)
	return nil, nil
}

func TestDiskIsSweptAfterChangesAndRarelyOtherwise(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := &emptyBroker{}
		s := &Service{deps: Deps{Disk: e}, topics: &topics.View{ControlPlane: e}}
		go s.sweepLocalLoop(t.Context())
		expect := func(within time.Duration, walks, lists int64) {
			t.Helper()
			<-time.After(within)
			synctest.Wait()
			if w, l := e.walks.Swap(0), e.lists.Swap(0); w != walks || l != lists {
				t.Errorf("%d walks and %d topics listed in %v, want %d and %d", w, l, within, walks, lists)
			}
		}
		expect(3*minLocalInterval, 2, 0)
		expect(3*workqueue.FullScanInterval, 6, 0)
		e.hub.Publish([]storage.TopicUID{{1}})
		expect(minLocalInterval, 0, 1)
		expect(5*minLocalInterval, 0, 1)
	})
}
