package metadata

import (
	"bytes"
	"reflect"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/demand"
	"github.com/malachilog/malachi/storage"
)

// automatically returns an automatic split or merge of the ranges with these numbers.
func automatically(seqs ...uint32) *ReplaceRanges {
	cmd := replace(nil)
	for _, seq := range seqs {
		cmd.Ranges = append(cmd.Ranges, rangeID(1, seq))
	}
	cmd.Decision = &demand.Decision{Time: 50, Cause: demand.CauseConsumers, Amount: 8, Group: "g", RangesBefore: 1}
	return cmd
}

func setMinRanges(n int) *SetMinRanges { return &SetMinRanges{Name: "orders", UID: uid(1), Ranges: n} }

func goldenDemandCommands() []Command {
	return []Command{
		initCommand(everything), create("orders", 1), automatically(0), automatically(1), setMinRanges(3),
		setMinRanges(3), setMinRanges(0), automatically(3, 4), setMinRanges(2), automatically(3, 4),
	}
}

func goldenBalanceCommands() []Command {
	orders, roll := create("orders", 1), seal("orders", 1, 0, 42, 11)
	orders.Partitions = 1
	roll.Reason, roll.Next = SealBalance, open("orders", 1, 1, 42, 12)
	roll.Next.Leader = roll.Next.Replicas[0]
	return []Command{initCommand(everything), orders, open("orders", 1, 0, 0, 10), roll}
}

func checkSnapshotKeepsTopic(t *testing.T, m *Machine) {
	t.Helper()
	restored := New(storage.CurrentLevel)
	if err := restored.Restore(bytes.NewReader(snapshot(t, m))); err != nil {
		t.Fatal(err)
	}
	if got, want := topicOf(t, restored, 1), topicOf(t, m, 1); !reflect.DeepEqual(got, want) {
		t.Errorf("after a snapshot: got %+v, want %+v", got, want)
	}
}

func TestAutomaticMergesKeepWhatWasAskedFor(t *testing.T) {
	inv.Covers(t, "INV-Q9")
	m := newMachine(t)
	must(t, m, create("orders", 1))
	must(t, m, replace(nil, rangeID(1, 0))) // into 1 and 2
	refused(t, m, automatically(1, 2), OutcomeInvalid)

	must(t, m, automatically(1)) // into 3 and 4
	must(t, m, automatically(3)) // into 5 and 6
	if got := topicOf(t, m, 1).LastDecision; got == nil || got.RangesAfter != 4 || got.Group != "g" {
		t.Errorf("got the decision %+v, want one that has left 4 ranges", got)
	}
	must(t, m, setMinRanges(4))
	refused(t, m, automatically(5, 6), OutcomeInvalid)
	checkSnapshotKeepsTopic(t, m)

	must(t, m, setMinRanges(1))
	must(t, m, automatically(5, 6)) // into 7
	must(t, m, automatically(7, 4)) // into 8, which is again the range that was asked for
	refused(t, m, automatically(8, 2), OutcomeInvalid)
	must(t, m, replace(nil, rangeID(1, 8), rangeID(1, 2)))
}

func TestRecordedLeaderLeadsWhileItCan(t *testing.T) {
	m := New(storage.CurrentLevel)
	for _, cmd := range goldenBalanceCommands() {
		must(t, m, cmd)
	}
	checkSnapshotKeepsTopic(t, m)
	topic := topicOf(t, m, 1)
	recorded := topic.Owners()[0].Open.Primary()
	for other := storage.BrokerID(100); other < 120; other++ {
		if got := topic.ChooseLeader(0, []storage.BrokerID{other, recorded}); got != recorded {
			t.Fatalf("got the leader %v, want the recorded %v", got, recorded)
		}
		if got := topic.ChooseLeader(0, []storage.BrokerID{other}); got != other {
			t.Fatalf("while the recorded leader is offline: got %v, want %v", got, other)
		}
	}
}
