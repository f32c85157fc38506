package serving

import (
	"slices"
	"testing"

	"github.com/malachilog/malachi/storage"
)

// listRanges returns ranges with consecutive numbers and the given primaries.
func listRanges(first uint32, primaries ...storage.BrokerID) (ranges []Range) {
	for i, primary := range primaries {
		ranges = append(ranges, Range{ID: storage.RangeID{Seq: first + uint32(i)}, Primary: primary})
	}
	return ranges
}

func TestReadersOfATopicSpreadAsItsPrimariesDo(t *testing.T) {
	readers := map[storage.BrokerID]int{}
	for seed := range uint64(1000) {
		readers[Consumer{seed, listRanges(0, 1, 1, 2, 3)}.Choose()]++
	}
	for id, want := range map[storage.BrokerID]int{1: 500, 2: 250, 3: 250} {
		if got := readers[id]; got < want-50 || got > want+50 {
			t.Errorf("broker %d has %d readers, want about %d", id, got, want)
		}
	}
}

func TestOnlyTheReadersOfAMovedRangeMove(t *testing.T) {
	moved := 0
	for seed := range uint64(1000) {
		before := Consumer{seed, listRanges(0, 1, 1, 2, 3)}.Choose()
		after := Consumer{seed, listRanges(0, 1, 4, 2, 3)}.Choose()
		if after == before {
			continue
		}
		moved++
		if before != 1 || after != 4 {
			t.Fatalf("a reader moved from broker %d to %d, want only moves from 1 to 4", before, after)
		}
	}
	if moved < 200 || moved > 300 {
		t.Errorf("%d readers moved, want about 250", moved)
	}
}

func TestMembersOfAGroupTakeDifferentBrokers(t *testing.T) {
	for seed := range uint64(100) {
		members := []Consumer{
			{seed, listRanges(0, 1, 2)}, {seed + 100, listRanges(2, 1, 2, 3)}, {seed + 200, listRanges(5, 1, 1)}, {},
		}
		if got, want := ChooseInGroup(members), []storage.BrokerID{2, 3, 1, 0}; !slices.Equal(got, want) {
			t.Fatalf("got brokers %v, want %v", got, want)
		}
	}
}
