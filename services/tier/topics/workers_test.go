package topics

import (
	"slices"
	"testing"

	"github.com/malachilog/malachi/storage"
)

func TestUnfitBrokersTakeJobsLast(t *testing.T) {
	const self, unfit, down, healthy = 1, 2, 3, 4
	v := View{
		Self:   self,
		IsDown: func(b storage.BrokerID) bool { return b == down },
		Unfit:  func(b storage.BrokerID) bool { return b == self || b == unfit },
	}
	got := slices.Collect(v.RankWorkers([]storage.BrokerID{self, unfit, down, healthy}))
	if want := []storage.BrokerID{healthy, self, unfit}; !slices.Equal(got, want) {
		t.Errorf("ranked %v, want %v", got, want)
	}
	if got := v.ChooseWorker([]storage.BrokerID{down, unfit}); got != unfit {
		t.Errorf("chose %v, want the only live broker", got)
	}
}
