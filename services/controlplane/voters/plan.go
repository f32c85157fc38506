package voters

import (
	"fmt"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// What the next change of a group waits for.
const (
	waitsOneMore = "one more broker that answers"
	waitsTwoMore = "two more brokers that answer"
	waitsVoter   = "a voter that is down"
	waitsFree    = "the segments on a broker that leaves"
	waitsHeir    = "another broker that answers, to take over the vote"
	waitsLevel   = "the cluster's level: raise it with `malachi cluster level 2` once all brokers run this version"
)

// look is a group as its leader sees it.
type look struct {
	Sight
	Members
	brokers map[storage.BrokerID]Broker
	able    []Replica // followers that may be given a vote, the oldest first
	good    []Replica // voters that are to stay, the oldest first
	going   []Replica // the other voters, the dead ones first
	heirs   []Replica // good voters that run
	barred  bool      // a broker that stays can't follow below the level of numbers
	three   bool      // as many brokers stay as should vote
}

// Plan is the next change of a group that s.Leader leads, or what it waits for. After each change, and between any two, the group has a quorum of
// voters that run if it had one before; where three vote, it also bears the failure of any one that it bore before.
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

// sorted are replicas by the age of their brokers.
func (l *look) sorted(rs []Replica) []Replica {
	rs = slices.Clone(rs)
	slices.SortFunc(rs, func(a, b Replica) int {
		x, y := l.brokers[a.Broker], l.brokers[b.Broker]
		x.ID, y.ID = a.Broker, b.Broker
		return byAge(x, y)
	})
	return rs
}

// out reports whether a replica is to go by what is recorded: its broker was removed, or never runs this number again.
func (l *look) out(r Replica) bool {
	b, known := l.brokers[r.Broker]
	return known && r.Number < b.Least || !known && l.Removed(r.Broker)
}

// followers lets every broker follow the group until it needs it no more.
func (l *look) followers() (Change, bool) {
	for _, b := range l.Brokers {
		if _, there := l.Find(b.ID); there || b.Leaving && b.Free {
			continue
		}
		// Below the level of numbers, leaders of an older build would take a higher one for a replica that was given up.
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

// spare is how many voters may fail beyond those that are down, if these voted; negative: there is no quorum.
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

// stays reports whether the broker of a replica is to remain in the cluster with it.
func (l *look) stays(r Replica) bool {
	b, known := l.brokers[r.Broker]
	return known && !b.Leaving && r.Number >= b.Least
}

// take takes a voter out; the leader hands over first.
func (l *look) take(r Replica, heirs []Replica) (Change, string) {
	b, known := l.brokers[r.Broker]
	switch {
	case r == l.Leader:
		return Change{Transfer, heirs[0]}, ""
	case !l.Numbered && known && !b.Free && l.Runs(r) && !l.stays(r) && r.Number >= b.Least:
		return Change{}, waitsFree // it could not follow on, and needs the group until all is moved
	case !l.Numbered && (l.stays(r) || known && r.Number >= b.Least && b.Fixed && l.Runs(r)):
		return Change{}, waitsLevel // it would come back under a number that leaders of an older build don't know
	}
	return Change{Remove, r}, ""
}

// voters gives and takes votes.
func (l *look) voters() (Change, string) {
	// A dead voter goes before its replacement comes: the group then never needs the newcomer, which may fail in turn.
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

// towardsThree makes a group vote with three, as there are brokers for it. Not done: it has two voters and no third, and is to go back to one.
func (l *look) towardsThree() (ch Change, waits string, done bool) {
	bears := 1 // more failures than there are, after each step
	if !l.three {
		bears = 0
	}
	enough := len(l.good) >= Wanted || !l.three
	if enough && len(l.heirs) > 0 {
		for _, r := range l.going { // a live one goes after its replacement came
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
	case len(l.Voters) == 1 && len(l.able) < 2: // from one to three in one go, or not at all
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

// next is the follower that is to vote next.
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

// towardsOne leaves the only vote to the oldest broker that answers: the same one in all groups, so that the loss of any other costs nothing.
func (l *look) towardsOne() (Change, string) {
	if len(l.able) > 0 {
		first := l.able[0]
		older := len(l.Voters) == 1 && l.sorted([]Replica{first, l.Voters[0]})[0] == first
		if (len(l.good) == 0 || older) && (len(l.Voters) == 1 || l.spare(l.with(first)) >= 1) {
			if !l.Numbered && len(l.Voters) == 1 && len(l.good) > 0 {
				return Change{}, "" // it could not give the vote back
			}
			return Change{Promote, first}, ""
		}
	}
	// One that leaves keeps the vote until another one can take it.
	keepers := l.heirs
	if len(keepers) == 0 {
		keepers = slices.DeleteFunc(l.sorted(l.Voters), func(r Replica) bool { return !l.Runs(r) })
	}
	if len(keepers) == 0 {
		return Change{}, waitsVoter // the leader at least runs: it has not answered itself yet
	}
	keeper := keepers[0]
	rest := l.without(keeper)
	if !l.Numbered && slices.ContainsFunc(rest, l.stays) {
		return Change{}, waitsLevel // one of two would be left with its vote: not before it can be taken, too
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
