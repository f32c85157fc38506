package upload

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

func TestDeletionGoesFirstAndLiftsTheThrottleForAWhile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := New(Deps{Disk: crowdedDisk{}})
		s.throttle.appended = func() uint64 { return 1 }
		other, deleted := &metadata.Topic{UID: storage.TopicUID{1}}, &metadata.Topic{UID: storage.TopicUID{2}}
		s.Prioritize(deleted.UID)
		for _, isPrioritized := range []bool{true, false} {
			s.throttle.reserve(minReadRate)
			wait := s.throttle.reserve(1)
			order := s.throttle.prioritized.moveToFront([]job{{topic: other}, {topic: deleted}}, time.Now())
			if (wait == 0) != isPrioritized || len(order) != 2 || (order[0].topic == deleted) != isPrioritized {
				t.Errorf("prioritized: %v, but the wait is %v, and the order %v", isPrioritized, wait, order)
			}
			<-time.After(controlplane.MaxDeletionFlush)
		}
	})
}
