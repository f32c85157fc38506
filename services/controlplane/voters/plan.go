package voters

import (
	"fmt"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// What the next change of a group waits for.
const (
	waitsOneMore = "one more live broker"
	waitsTwoMore = "two more live brokers"
	waitsVoter   = "a voter that is down"
	waitsFree    = "segments to move off a decommissioning broker"
	waitsHeir    = "another live broker to take over the vote"
	waitsLevel   = "the cluster's level: raise it with `malachi cluster level 2` once all brokers run this version"
)

// look classifies a group's members for planning.
type look struct {
	Sight
	Members
	brokers map[storage.BrokerID]Broker
	able    []Replica // non-voters that can be promoted, oldest first
	good    []Replica // voters to keep, oldest first
	going   []Replica // voters to remove, dead ones first
	heirs   []Replica // voters to keep that are running
	barred  bool      // a remaining broker cannot rejoin at this feature level
	three   bool      // enough brokers remain for Wanted voters
}

// Plan returns the next membership change of a group, or what it is waiting for. No change loses a live quorum, and a group of three voters keeps tolerating any single failure that it tolerated before.
func Plan(m Members, s Sight) (Change, string) {
	l := newLook(m, s)
	if ch, ok := l.followers(); ok {
		return ch, ""
	}
	ch, waits := l.voters()
	if ch.Kind == None && waits == "" && l.barred {
		waits = waitsLevel
	}
	return ch, waits
}

func newLook(m Members, s Sight) *look {
	l := &look{Sight: s, Members: m, brokers: map[storage.BrokerID]Broker{}}
	staying := 0
	for _, b := range s.Brokers {
		l.brokers[b.ID] = b
		if !b.Leaving && !b.Expected {
			staying++
		}
	}
	l.three = staying >= Wanted
	for _, r := range l.sorted(m.Followers) {
		if b, known := l.brokers[r.Broker]; known && !b.Leaving && !l.out(r) && s.Runs(r) {
			l.able = append(l.able, r)
		}
	}
	for _, r := range l.sorted(m.Voters) {
		late := s.Late(r.Broker) && !s.Runs(r) && len(l.able) > 0
		if !l.out(r) && !l.brokers[r.Broker].Leaving && !late {
			l.good = append(l.good, r)
			if s.Runs(r) {
				l.heirs = append(l.heirs, r)
			}
		} else if s.Runs(r) {
			l.going = append(l.going, r)
		} else {
			l.going = slices.Insert(l.going, 0, r)
		}
	}
	return l
}

// sorted sorts replicas by broker age.
func (l *look) sorted(rs []Replica) []Replica {
	rs = slices.Clone(rs)
	slices.SortFunc(rs, func(a, b Replica) int {
		x, y := l.brokers[a.Broker], l.brokers[b.Broker]
		x.ID, y.ID = a.Broker, b.Broker
		return byAge(x, y)
	})
	return rs
}

// out reports whether a replica's broker was removed or its number retired.
func (l *look) out(r Replica) bool {
	b, known := l.brokers[r.Broker]
	return known && r.Number < b.Least || !known && l.Removed(r.Broker)
}

// followers keeps a replica on every broker that needs the group.
func (l *look) followers() (Change, bool) {
	for _, b := range l.Brokers {
		if _, there := l.Find(b.ID); there || b.Leaving && b.Free {
			continue
		}
		// Without per-group numbers, an older leader would treat a higher number as retired.
		if n := l.Number(b.ID, b.Least); n <= MaxNumber && (l.Numbered || n == b.Least) {
			return Change{Follow, Replica{b.ID, n}}, true
		}
		l.barred = l.barred || !l.Numbered && !b.Leaving
	}
	for _, r := range l.Followers {
		if b := l.brokers[r.Broker]; l.out(r) || b.Leaving && b.Free {
			return Change{Remove, r}, true
		}
	}
	return Change{}, false
}

// spare returns how many more of these voters may fail. It is negative without a quorum.
func (l *look) spare(voters []Replica) int {
	n := -quorum(len(voters))
	for _, r := range voters {
		if l.Runs(r) {
			n++
		}
	}
	return n
}

func (l *look) with(r Replica) []Replica { return append(slices.Clone(l.Voters), r) }

func (l *look) without(r Replica) []Replica {
	return slices.DeleteFunc(slices.Clone(l.Voters), func(o Replica) bool { return o == r })
}

// stays reports whether a replica and its broker remain in the cluster.
func (l *look) stays(r Replica) bool {
	b, known := l.brokers[r.Broker]
	return known && !b.Leaving && r.Number >= b.Least
}

// take removes a voter, transferring leadership first if needed.
func (l *look) take(r Replica, heirs []Replica) (Change, string) {
	b, known := l.brokers[r.Broker]
	switch {
	case r == l.Leader:
		return Change{Transfer, heirs[0]}, ""
	case !l.Numbered && known && !b.Free && l.Runs(r) && !l.stays(r) && r.Number >= b.Least:
		return Change{}, waitsFree // it could not rejoin, and needs the group until its data has moved
	case !l.Numbered && (l.stays(r) || known && r.Number >= b.Least && b.Fixed && l.Runs(r)):
		return Change{}, waitsLevel // it would rejoin with a number that older leaders do not know
	}
	return Change{Remove, r}, ""
}

// voters plans promotions and voter removals.
func (l *look) voters() (Change, string) {
	// Remove a dead voter before adding its replacement, so that the quorum never depends on the new one.
	for _, r := range l.going {
		if !l.Runs(r) && len(l.Voters) > 2 && (len(l.able) > 0 || !l.three) {
			return l.take(r, l.heirs)
		}
	}
	if l.three {
		if ch, waits, done := l.towardsThree(); done {
			return ch, waits
		}
	}
	return l.towardsOne()
}

// towardsThree moves a group toward three voters. It reports not done if there are two and no third, so the group should shrink to one.
func (l *look) towardsThree() (ch Change, waits string, done bool) {
	bears := 1 // additional failures to tolerate after each step
	if !l.three {
		bears = 0
	}
	enough := len(l.good) >= Wanted || !l.three
	if enough && len(l.heirs) > 0 {
		for _, r := range l.going { // remove a live voter only after adding its replacement
			if l.spare(l.without(r)) >= bears {
				ch, waits = l.take(r, l.heirs)
				return ch, waits, true
			}
		}
	}
	next, can := l.next()
	switch {
	case enough && len(l.going) > 0:
		return ch, waitsVoter, true
	case enough:
		return ch, "", true
	case len(l.Voters) == 1 && len(l.able) < 2: // do not get stuck at two voters
		if len(l.able) == 0 {
			return ch, waitsTwoMore, true
		}
		return ch, waitsOneMore, true
	case can && (len(l.Voters) == 1 || l.spare(l.with(next)) >= bears):
		return Change{Promote, next}, "", true
	case len(l.Voters) != 2:
		if can {
			return ch, waitsVoter, true
		}
		return ch, waitsOneMore, true
	case l.AwaitThird && len(l.going) == 0:
		return ch, waitsOneMore, true
	}
	return ch, "", false
}

// next picks the next non-voter to promote.
func (l *look) next() (Replica, bool) {
	if len(l.able) == 0 {
		return Replica{}, false
	}
	if l.Choose != nil {
		var all []Candidate
		for _, r := range l.good {
			all = append(all, Candidate{ID: r.Broker, Attributes: l.brokers[r.Broker].Attributes, Voter: true})
		}
		for _, r := range l.able {
			all = append(all, Candidate{ID: r.Broker, Attributes: l.brokers[r.Broker].Attributes})
		}
		chosen := l.Choose(all, Wanted)
		if i := slices.IndexFunc(l.able, func(r Replica) bool { return slices.Contains(chosen, r.Broker) }); i >= 0 {
			return l.able[i], true
		}
	}
	return l.able[0], true
}

// towardsOne makes the oldest live broker the only voter. All groups pick the same one, so any other broker can fail.
func (l *look) towardsOne() (Change, string) {
	if len(l.able) > 0 {
		first := l.able[0]
		older := len(l.Voters) == 1 && l.sorted([]Replica{first, l.Voters[0]})[0] == first
		if (len(l.good) == 0 || older) && (len(l.Voters) == 1 || l.spare(l.with(first)) >= 1) {
			if !l.Numbered && len(l.Voters) == 1 && len(l.good) > 0 {
				return Change{}, "" // it could not be demoted later
			}
			return Change{Promote, first}, ""
		}
	}
	// A decommissioning broker votes until it can be replaced.
	keepers := l.heirs
	if len(keepers) == 0 {
		keepers = slices.DeleteFunc(l.sorted(l.Voters), func(r Replica) bool { return !l.Runs(r) })
	}
	if len(keepers) == 0 {
		return Change{}, waitsVoter // the leader is running but has not probed itself yet
	}
	keeper := keepers[0]
	rest := l.without(keeper)
	if !l.Numbered && slices.ContainsFunc(rest, l.stays) {
		return Change{}, waitsLevel // wait until both extra voters can be removed
	}
	slices.SortStableFunc(rest, func(a, b Replica) int { // the dead ones first
		return map[bool]int{true: 1}[l.Runs(a)] - map[bool]int{true: 1}[l.Runs(b)]
	})
	if len(rest) > 0 {
		if l.spare(l.without(rest[0])) >= 0 {
			return l.take(rest[0], []Replica{keeper})
		}
		return Change{}, fmt.Sprintf("%s: broker %s", waitsVoter, rest[0].Broker)
	}
	if len(l.going) > 0 {
		return Change{}, waitsHeir
	}
	return Change{}, ""
}
