package voters

import (
	"slices"
	"testing"

	"github.com/malachilog/malachi/storage"
)

func TestSpread(t *testing.T) {
	var list []Candidate
	for i := range 9 {
		list = append(list, Candidate{
			ID: storage.BrokerID(i + 1), Attributes: map[string]string{"zone": string(rune('a' + i/3))},
		})
	}
	used := map[storage.BrokerID]int{}
	for group := range uint64(64) {
		got := Spread(group, list, 3)
		zones := map[storage.BrokerID]bool{}
		for _, b := range got {
			zones[(b-1)/3] = true
			used[b]++
		}
		if len(got) != 3 || len(zones) != 3 {
			t.Fatalf("group %d: %v", group, got)
		}
		kept := slices.Clone(list)
		kept[4].Voter, kept[5].Voter = true, true // both of zone b: they stay
		got = Spread(group, kept, 3)
		if len(got) != 3 || !slices.Contains(got, 5) || !slices.Contains(got, 6) || got[2] == 4 {
			t.Fatalf("group %d: %v", group, got)
		}
	}
	if len(used) != 9 {
		t.Fatalf("only %d of 9 brokers ever vote", len(used))
	}
}
