package topics

import (
	"slices"
	"testing"

	"github.com/malachilog/malachi/storage"
)

func TestDegradedBrokersTakeJobsLast(t *testing.T) {
	const self, degraded, down, healthy = 1, 2, 3, 4
	v := View{
		Self:     self,
		IsDown:   func(b storage.BrokerID) bool { return b == down },
		Degraded: func(b storage.BrokerID) bool { return b == self || b == degraded },
	}
	got := slices.Collect(v.RankWorkers([]storage.BrokerID{self, degraded, down, healthy}))
	if want := []storage.BrokerID{healthy, self, degraded}; !slices.Equal(got, want) {
		t.Errorf("ranked %v, want %v", got, want)
	}
	if got := v.ChooseWorker([]storage.BrokerID{down, degraded}); got != degraded {
		t.Errorf("chose %v, want the only live broker", got)
	}
}
