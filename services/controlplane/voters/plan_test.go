package voters

import (
	"testing"

	"github.com/malachilog/malachi/storage"
)

// A dead broker can still be removed, so that the level can be raised.
func TestNoDemotionBelowRequiredFeatureLevel(t *testing.T) {
	const a, b, c, d storage.BrokerID = 1 << 20, 2 << 20, 3 << 20, 4 << 20
	three := Members{Voters: []Replica{{a, 0}, {b, 0}, {c, 0}}, Out: map[uint64]struct{}{}}
	with := func(more ...Replica) Members {
		m := three
		m.Followers = more
		return m
	}
	for name, tc := range map[string]struct {
		m       Members
		leaving storage.BrokerID
		fixed   bool // the one that leaves runs an older build
		busy    bool // it still holds segments
		dead    storage.BrokerID
		others  []storage.BrokerID
		want    Change
		waits   string
	}{
		"three go to two": {m: three, leaving: c, waits: waitsLevel},
		"a replacement first": {
			m: with(Replica{d, 0}), leaving: c, others: []storage.BrokerID{d}, want: Change{Promote, Replica{d, 0}},
		},
		"then the one it is for": {
			m: Members{Voters: append(with().Voters[:3:3], Replica{d, 0})}, leaving: c, others: []storage.BrokerID{d},
			want: Change{Remove, Replica{c, 0}},
		},
		"which must bear it": {
			m: Members{Voters: append(with().Voters[:3:3], Replica{d, 0})}, leaving: c, fixed: true,
			others: []storage.BrokerID{d}, waits: waitsLevel,
		},
		"its segments first": {
			m: Members{Voters: append(with().Voters[:3:3], Replica{d, 0})}, leaving: c, busy: true,
			others: []storage.BrokerID{d}, waits: waitsFree,
		},
		"a dead one goes": {
			m: with(Replica{d, 0}), leaving: c, dead: c, others: []storage.BrokerID{d},
			want: Change{Remove, Replica{c, 0}},
		},
		"one that is back waits": {
			m: Members{Voters: three.Voters, Out: map[uint64]struct{}{uint64(d): {}}}, others: []storage.BrokerID{d},
			waits: waitsLevel,
		},
		"a late one stays": {m: with(Replica{d, 0}), dead: c, others: []storage.BrokerID{d}, waits: waitsLevel},
	} {
		s := Observation{
			Leader: Replica{a, 0}, Removed: func(storage.BrokerID) bool { return false },
			IsRunning: func(r Replica) bool { return r.Broker != tc.dead },
			IsOverdue: func(id storage.BrokerID) bool { return id == tc.dead },
		}
		for _, id := range append([]storage.BrokerID{a, b, c}, tc.others...) {
			s.Brokers = append(s.Brokers, Broker{
				ID: id, Leaving: id == tc.leaving, Free: id == tc.leaving && !tc.busy,
				ExitsOnRemoval: tc.fixed && id == tc.leaving,
			})
		}
		if ch, waits := Plan(tc.m, s); ch != tc.want || waits != tc.waits {
			t.Errorf("%s: %v, waits for %q, want %v, %q", name, ch, waits, tc.want, tc.waits)
		}
	}
}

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
			Leader: Replica{a, 0}, Brokers: []Broker{{ID: a}, {ID: b}, {ID: c}}, Numbered: true, AwaitThird: tc.await,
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
			Leader: four.Voters[0], Numbered: true, Removed: never, IsOverdue: never,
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
