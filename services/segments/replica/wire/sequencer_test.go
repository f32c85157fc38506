package wire

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/storage"
)

func TestSequencerOrdersRequestsAndSkipsGaps(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var all Sequencer
		var order []int
		first := all.Enter(t.Context(), 1, 1, 1)
		go func() {
			leave := all.Enter(t.Context(), 1, 1, 2)
			order = append(order, 2)
			leave()
		}()
		synctest.Wait()
		order = append(order, 1)
		first()
		synctest.Wait()
		if len(order) != 2 || order[0] != 1 {
			t.Errorf("taken in the order %v", order)
		}
		began := time.Now()
		all.Enter(t.Context(), 1, 1, 9)()
		if d := time.Since(began); d != ReorderWait {
			t.Errorf("it waits %v for one that never comes", d)
		}
	})
}

func TestSequencerEvictsIdleSenders(t *testing.T) {
	var all Sequencer
	all.Enter(t.Context(), 1, 1, 7)()
	steady := all.senders.Peek(1)
	for i := range 10 * maxSenders {
		all.Enter(t.Context(), storage.BrokerID(100+i), 1, 1)()
		all.Enter(t.Context(), 1, 1, uint64(8+i))()
	}
	if all.senders.Len() > maxSenders || all.senders.Peek(1) != steady {
		t.Errorf("%d senders are remembered, the steady one: %v", all.senders.Len(), all.senders.Peek(1) == steady)
	}
}
