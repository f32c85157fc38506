package voters

import (
	"fmt"
	"slices"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/storage"
)

// What the next change of a group waits for.
const (
	waitsOneMore   = "one more live broker"
	waitsTwoMore   = "two more live brokers"
	waitsVoter     = "a voter that is down"
	waitsSuccessor = "another live broker to take over the vote"
)

// planner classifies a group's members for planning.
type planner struct {
	Observation
	Members
	brokers       map[storage.BrokerID]Broker
	promotable    []Replica // non-voters that can be promoted, oldest first
	keep          []Replica // voters to keep, oldest first
	remove        []Replica // voters to remove, dead ones first
	liveKeep      []Replica // voters to keep that are running
	enoughBrokers bool      // enough brokers remain for Wanted voters
}

// Plan returns the next membership change of a group, or what it is waiting for. No change loses a
// live quorum, and a group of three voters keeps tolerating any single failure that it tolerated
// before.
func Plan(m Members, s Observation) (Change, string) {
	l := newPlanner(m, s)
	if ch, ok := l.planNonVoters(); ok {
		return ch, ""
	}
	return l.planVoters()
}

func newPlanner(m Members, s Observation) *planner {
	l := &planner{Observation: s, Members: m, brokers: map[storage.BrokerID]Broker{}}
	// Offline brokers count too. Otherwise an outage would shrink the group to a single voter.
	staying := 0
	for _, b := range s.Brokers {
		l.brokers[b.ID] = b
		if !b.Leaving && !b.Expected {
			staying++
		}
	}
	l.enoughBrokers = staying >= Wanted
	for _, r := range l.sortByAge(m.Followers) {
		if b, known := l.brokers[r.Broker]; known && !b.Leaving && !l.isRetired(r) && s.IsRunning(r) {
			l.promotable = append(l.promotable, r)
		}
	}
	for _, r := range l.sortByAge(m.Voters) {
		// An offline voter keeps its vote until another replica is ready to take it.
		isReplaceable := s.IsOverdue(r.Broker) && !s.IsRunning(r) && len(l.promotable) > 0
		if !l.isRetired(r) && !l.brokers[r.Broker].Leaving && !isReplaceable {
			l.keep = append(l.keep, r)
			if s.IsRunning(r) {
				l.liveKeep = append(l.liveKeep, r)
			}
		} else if s.IsRunning(r) {
			l.remove = append(l.remove, r)
		} else {
			l.remove = slices.Insert(l.remove, 0, r)
		}
	}
	// A fourth voter means that a vote is being moved. The surplus voter rejoins as a non-voter.
	if len(l.keep) > Wanted && l.enoughBrokers {
		l.markSurplus()
	}
	return l
}

// markSurplus moves voters from keep to remove until Wanted are left: dead ones first, and then
// those that add the least to the spread.
func (l *planner) markSurplus() {
	brokers := l.describe(l.keep)
	for i, r := range l.keep {
		brokers[i].Degraded = !slices.Contains(l.liveKeep, r)
	}
	chosen, err := placement.Choose(l.Key, brokers, Wanted, placement.Rules{SpreadBy: l.SpreadBy})
	if err != nil {
		return // impossible: all of them are eligible
	}
	isSurplus := func(r Replica) bool { return !slices.Contains(chosen, r.Broker) }
	for _, r := range l.keep {
		if isSurplus(r) {
			l.remove = append(l.remove, r)
		}
	}
	l.keep = slices.DeleteFunc(l.keep, isSurplus)
	l.liveKeep = slices.DeleteFunc(l.liveKeep, isSurplus)
}

// describe converts replicas for package placement.
func (l *planner) describe(rs []Replica) []placement.Broker {
	out := make([]placement.Broker, len(rs))
	for i, r := range rs {
		out[i] = placement.Broker{ID: r.Broker, Attributes: l.brokers[r.Broker].Attributes}
	}
	return out
}

// sortByAge sorts replicas by broker age.
func (l *planner) sortByAge(rs []Replica) []Replica {
	rs = slices.Clone(rs)
	slices.SortFunc(rs, func(a, b Replica) int {
		x, y := l.brokers[a.Broker], l.brokers[b.Broker]
		x.ID, y.ID = a.Broker, b.Broker
		return byAge(x, y)
	})
	return rs
}

// isRetired reports whether a replica's broker was removed or its number retired.
func (l *planner) isRetired(r Replica) bool {
	b, known := l.brokers[r.Broker]
	return (known && r.Number < b.MinNumber) || (!known && l.Removed(r.Broker))
}

// planNonVoters keeps a replica on every broker that needs the group.
func (l *planner) planNonVoters() (Change, bool) {
	for _, b := range l.Brokers {
		if _, isMember := l.Find(b.ID); isMember || (b.Leaving && b.Free) {
			continue
		}
		if n := l.Number(b.ID, b.MinNumber); n <= MaxNumber {
			return Change{Follow, Replica{b.ID, n}}, true
		}
	}
	for _, r := range l.Followers {
		if b := l.brokers[r.Broker]; l.isRetired(r) || (b.Leaving && b.Free) {
			return Change{Remove, r}, true
		}
	}
	return Change{}, false
}

// failureTolerance returns how many more of these voters may fail. It is negative without a quorum.
func (l *planner) failureTolerance(voters []Replica) int {
	n := -quorum(len(voters))
	for _, r := range voters {
		if l.IsRunning(r) {
			n++
		}
	}
	return n
}

func (l *planner) votersWith(r Replica) []Replica { return append(slices.Clone(l.Voters), r) }

func (l *planner) votersWithout(r Replica) []Replica {
	return slices.DeleteFunc(slices.Clone(l.Voters), func(o Replica) bool { return o == r })
}

// removeVoter removes a voter, transferring leadership first if needed. Its broker can rejoin as a
// non-voter with its next number.
func (l *planner) removeVoter(r Replica, successors []Replica) Change {
	if r == l.Leader {
		return Change{Transfer, successors[0]}
	}
	return Change{Remove, r}
}

// planVoters plans promotions and voter removals.
func (l *planner) planVoters() (Change, string) {
	// Remove a dead voter before adding its replacement, so that the quorum never depends on the
	// new one.
	for _, r := range l.remove {
		if !l.IsRunning(r) && len(l.Voters) > 2 && (len(l.promotable) > 0 || !l.enoughBrokers) {
			return l.removeVoter(r, l.liveKeep), ""
		}
	}
	if l.enoughBrokers {
		if ch, waits, done := l.planThreeVoters(); done {
			return ch, waits
		}
	}
	return l.planSingleVoter()
}

// planThreeVoters moves a group toward three voters. It reports not done if there are two and no
// third, so the group should shrink to one.
func (l *planner) planThreeVoters() (ch Change, waits string, done bool) {
	minTolerance := 1 // how many more voters may fail after each step (INV-M6)
	if !l.enoughBrokers {
		minTolerance = 0
	}
	hasEnoughVoters := len(l.keep) >= Wanted || !l.enoughBrokers
	if hasEnoughVoters && len(l.liveKeep) > 0 {
		for _, r := range l.remove { // remove a live voter only after adding its replacement
			if l.failureTolerance(l.votersWithout(r)) >= minTolerance {
				return l.removeVoter(r, l.liveKeep), "", true
			}
		}
	}
	next, hasCandidate := l.pickPromotion(l.promotable)
	switch {
	case hasEnoughVoters && len(l.remove) > 0: // but too few are running to remove one safely
		return ch, waitsVoter, true
	case hasEnoughVoters:
		return l.planMove(), "", true
	case len(l.Voters) == 1 && len(l.promotable) < 2: // do not get stuck at two voters
		if len(l.promotable) == 0 {
			return ch, waitsTwoMore, true
		}
		return ch, waitsOneMore, true
	case hasCandidate && (len(l.Voters) == 1 || l.failureTolerance(l.votersWith(next)) >= minTolerance):
		// The step from one voter to two tolerates no failure, but neither does one voter, and the
		// previous case has found a candidate for the third.
		return Change{Promote, next}, "", true
	case len(l.Voters) != 2:
		if hasCandidate {
			return ch, waitsVoter, true
		}
		return ch, waitsOneMore, true
	case l.AwaitThird && len(l.remove) == 0:
		return ch, waitsOneMore, true
	}
	return ch, "", false
}

// planMove begins to move a vote to a better failure domain. All voters must be running, so that
// four of them still tolerate a failure.
func (l *planner) planMove() Change {
	if len(l.liveKeep) < len(l.Voters) {
		return Change{}
	}
	settled := slices.DeleteFunc(slices.Clone(l.promotable), func(r Replica) bool {
		return l.brokers[r.Broker].Settling
	})
	if next, ok := l.pickPromotion(settled); ok {
		return Change{Promote, next}
	}
	return Change{}
}

// pickPromotion picks the candidate that adds the most redundancy to the voters that are kept.
func (l *planner) pickPromotion(candidates []Replica) (Replica, bool) {
	goal := placement.Goal{Replicas: Wanted, SpreadBy: l.SpreadBy}
	id, ok := goal.Improve(l.Key, l.describe(l.keep), slices.Values(l.describe(candidates)))
	if !ok {
		return Replica{}, false
	}
	return l.Find(id)
}

// planSingleVoter makes the oldest live broker the only voter. All groups pick the same one, so any
// other broker can fail.
func (l *planner) planSingleVoter() (Change, string) {
	if len(l.promotable) > 0 {
		first := l.promotable[0]
		// The vote moves in two steps: the candidate becomes a voter here, and a later plan removes
		// the other voters below.
		isOlder := len(l.Voters) == 1 && l.sortByAge([]Replica{first, l.Voters[0]})[0] == first
		shouldTakeOver := len(l.keep) == 0 || isOlder
		if shouldTakeOver && (len(l.Voters) == 1 || l.failureTolerance(l.votersWith(first)) >= 1) {
			return Change{Promote, first}, ""
		}
	}
	// A decommissioning broker votes until it can be replaced.
	keepers := l.liveKeep
	if len(keepers) == 0 {
		keepers = slices.DeleteFunc(l.sortByAge(l.Voters), func(r Replica) bool { return !l.IsRunning(r) })
	}
	if len(keepers) == 0 {
		return Change{}, waitsVoter // the leader is running but has not probed itself yet
	}
	keeper := keepers[0]
	rest := l.votersWithout(keeper)
	// Dead voters go first, because removing one cannot cost the group its live quorum.
	slices.SortStableFunc(rest, func(a, b Replica) int {
		return map[bool]int{true: 1}[l.IsRunning(a)] - map[bool]int{true: 1}[l.IsRunning(b)]
	})
	if len(rest) > 0 {
		if l.failureTolerance(l.votersWithout(rest[0])) >= 0 {
			return l.removeVoter(rest[0], []Replica{keeper}), ""
		}
		return Change{}, fmt.Sprintf("%s: broker %s", waitsVoter, rest[0].Broker)
	}
	if len(l.remove) > 0 {
		return Change{}, waitsSuccessor
	}
	return Change{}, ""
}
