package placement

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

// countPairs counts the pairs of brokers that share a zone: the fewer, the more even the spread.
func countPairs(set []Broker) (n int) {
	for i, a := range set {
		for _, b := range set[:i] {
			if a.Attributes["zone"] == b.Attributes["zone"] {
				n++
			}
		}
	}
	return n
}

// Improve is compared with a search of all subsets.
func TestImproveFindsABrokerUnlessNoSetIsBetter(t *testing.T) {
	inv.Covers(t, "INV-Z1")
	r := rand.New(rand.NewPCG(1, 2))
	for range 3000 {
		brokers := make([]Broker, 1+r.IntN(8))
		for i := range brokers {
			brokers[i] = Broker{
				ID: storage.BrokerID(
					i + 1,
				),
				Attributes: map[string]string{"zone": []string{"", "a", "b", "c"}[r.IntN(4)]},
			}
		}
		goal := Goal{Replicas: 1 + r.IntN(5), SpreadBy: "zone"}
		holders := brokers[:r.IntN(1+min(goal.Replicas, len(brokers)))]
		better := false
		for mask := range 1 << len(brokers) {
			set := slices.DeleteFunc(slices.Clone(brokers), func(b Broker) bool { return mask>>(b.ID-1)&1 == 0 })
			better = better || (len(set) <= goal.Replicas &&
				(len(set) > len(holders) || (len(set) == len(holders) && countPairs(set) < countPairs(holders))))
		}
		key := r.Uint64()
		id, ok := goal.Improve(key, holders, slices.Values(brokers))
		if ok != better || (ok && int(id) <= len(holders)) {
			t.Fatalf("goal %v, holders %v of %v: got broker %s, %v", goal, holders, brokers, id, ok)
		}
		if again, _ := goal.Improve(key, holders, Where(ByID(brokers), Broker.Usable)); again != id {
			t.Fatalf("the order of the brokers changes the result from %s to %s", id, again)
		}
	}
}

func TestWithoutSpreadOnlyTheCountMatters(t *testing.T) {
	zone := func(name string) map[string]string { return map[string]string{"zone": name} }
	brokers := []Broker{{ID: 1, Attributes: zone("a")}, {ID: 2, Attributes: zone("a")}, {ID: 3, Attributes: zone("b")}}
	for replicas, want := range map[int]bool{2: false, 3: true} {
		if _, ok := (Goal{Replicas: replicas}).Improve(0, brokers[:2], slices.Values(brokers)); ok != want {
			t.Errorf("%d replicas wanted: improvable %v", replicas, ok)
		}
	}
}
