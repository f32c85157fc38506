package sweep

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
)

// emptyBroker counts how often its disk is listed.
type emptyBroker struct {
	topics.ControlPlane
	Disk
	hub   watch.Hub
	lists atomic.Int64
}

func (e *emptyBroker) Watch() *watch.Watcher { return e.hub.Watch() }

func (e *emptyBroker) List() ([]storage.SegmentID, error) { e.lists.Add(1); return nil, nil }

func TestDiskIsSweptAfterChangesAndRarelyOtherwise(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := &emptyBroker{}
		s := &Service{deps: Deps{Disk: e}, topics: &topics.View{ControlPlane: e}}
		go s.sweepLocalLoop(t.Context())
		expect := func(within time.Duration, want int64) {
			t.Helper()
			<-time.After(within)
			synctest.Wait()
			if got := e.lists.Swap(0); got != want {
				t.Errorf("%d sweeps in %v, want %d", got, within, want)
			}
		}
		expect(2*minLocalInterval, 2)
		expect(3*maxLocalInterval, 3)
		e.hub.Publish([]storage.TopicUID{{1}})
		expect(minLocalInterval, 1)
		expect(5*minLocalInterval, 1)
	})
}
