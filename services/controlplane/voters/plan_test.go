package voters

import (
	"testing"

	"github.com/malachilog/malachi/storage"
)

// One late response must not cause a demotion.
func TestTwoVotersWaitForAThird(t *testing.T) {
	const a, b, c storage.BrokerID = 1 << 20, 2 << 20, 3 << 20
	m := Members{Voters: []Replica{{a, 0}, {b, 0}}, Followers: []Replica{{c, 0}}}
	never := func(storage.BrokerID) bool { return false }
	for _, tc := range []struct {
		silent storage.BrokerID
		await  bool
		want   Change
	}{
		{c, true, Change{}},
		{b, true, Change{}},
		{0, true, Change{Promote, Replica{c, 0}}},
		{c, false, Change{Remove, Replica{b, 0}}},
	} {
		got, _ := Plan(m, Observation{
			Leader: Replica{a, 0}, Brokers: []Broker{{ID: a}, {ID: b}, {ID: c}}, AwaitThird: tc.await,
			Removed: never, IsOverdue: never, IsRunning: func(r Replica) bool { return r.Broker != tc.silent },
		})
		if got != tc.want {
			t.Errorf("%+v: got %v", tc, got)
		}
	}
}

// Removing a live voter beside a dead one would leave no tolerance for another failure.
func TestFourVotersWithADeadOne(t *testing.T) {
	four := Members{Voters: []Replica{{1 << 20, 0}, {2 << 20, 0}, {3 << 20, 0}, {4 << 20, 0}}}
	never := func(storage.BrokerID) bool { return false }
	for _, dead := range four.Voters[1:] {
		s := Observation{
			Leader: four.Voters[0], Removed: never, IsOverdue: never,
			IsRunning: func(r Replica) bool { return r != dead },
		}
		for _, r := range four.Voters {
			s.Brokers = append(s.Brokers, Broker{ID: r.Broker})
		}
		if got, _ := Plan(four, s); got != (Change{Remove, dead}) {
			t.Errorf("after a move: %v, want the removal of the dead voter %v", got, dead)
		}
		s.Brokers[0].Leaving = true
		if got, waits := Plan(four, s); got.Kind != None || waits != waitsVoter {
			t.Errorf("during a decommission: %v, waiting for %q", got, waits)
		}
	}
}
