package consumer

import (
	"cmp"
	"encoding/binary"
	"slices"
)

// The assignors, as Kafka names them.
const (
	// Uniform gives the members equal numbers of partitions, and moves as few as it can.
	Uniform = "uniform"
	// Range divides each topic into consecutive ranges, so that members with the same topics get
	// the same partitions of topics of equal size.
	Range = "range"
)

// plan has the member that should own each partition, or 0, by topic and number. It is immutable.
type plan [][]ref

func (p plan) at(topic ref, number int) ref {
	if int(topic) >= len(p) || number >= len(p[topic]) {
		return 0
	}
	return p[topic][number]
}

// electAssignor returns the assignor that most members ask for.
func (t *Table) electAssignor() string {
	votes := map[string]int{}
	for _, m := range t.members.all {
		votes[m.Assignor]++
	}
	if votes[Range] > votes[Uniform] {
		return Range
	}
	return Uniform
}

// assign returns a plan for all topics that are not held back. It stays close to the previous plan,
// which may be nil, and to the owners. The plan of a balanced table is therefore that table, and no
// plan needs to be stored.
func (t *Table) assign(previous plan, isHeld func(topic ref) bool) plan {
	isRange := t.electAssignor() == Range
	next, subscribers := make(plan, len(t.topics)), t.listSubscribers(t.listMembers(isRange), isHeld)
	for r, topic := range t.topics.all {
		if len(subscribers[r]) > 0 {
			next[r] = make([]ref, topic.Partitions)
		}
	}
	if isRange {
		divideIntoRanges(next, subscribers)
		return next
	}
	b := &balancer{table: t, plan: next, loads: make([]int, len(t.members))}
	b.keep(previous)
	b.fill(subscribers)
	for b.level() { // one pass is enough if all members have the same topics
	}
	return next
}

// listMembers orders the members by their refs, or by their names. The name of a static member is
// its instance, so that a restart moves no range.
func (t *Table) listMembers(byName bool) (members []ref) {
	for r := range t.members.all {
		members = append(members, r)
	}
	if byName {
		nameOf := func(r ref) string { return cmp.Or(t.members[r].Instance, t.members[r].ID) }
		slices.SortStableFunc(members, func(a, b ref) int { return cmp.Compare(nameOf(a), nameOf(b)) })
	}
	return members
}

// listSubscribers returns, by topic, its subscribers in the order of members. The topics that are
// in the same subscriptions share one list, which must not be changed.
func (t *Table) listSubscribers(members []ref, isHeld func(topic ref) bool) [][]ref {
	keys := make([][]byte, len(t.topics)) // the refs of each topic's subscriptions
	for r, s := range t.subscriptions.all {
		for _, topic := range s.topics {
			keys[topic] = binary.BigEndian.AppendUint16(keys[topic], uint16(r))
		}
	}
	subscribers, shared := make([][]ref, len(t.topics)), map[string][]ref{}
	isIncluded := make([]bool, len(t.subscriptions))
	for topic, key := range keys {
		if len(key) == 0 || isHeld(ref(topic)) {
			continue
		}
		found, isKnown := shared[string(key)]
		if !isKnown {
			clear(isIncluded)
			for encoded := range slices.Chunk(key, 2) {
				isIncluded[binary.BigEndian.Uint16(encoded)] = true
			}
			for _, r := range members {
				if isIncluded[t.members[r].subscription] {
					found = append(found, r)
				}
			}
			shared[string(key)] = found
		}
		subscribers[topic] = found
	}
	return subscribers
}

func divideIntoRanges(p plan, subscribers [][]ref) {
	for topic, row := range p {
		members := subscribers[topic]
		for i, member := range members {
			left := len(members) - i
			count := (len(row) + left - 1) / left
			for number := range count {
				row[number] = member
			}
			row = row[count:]
		}
	}
}

// partitionRef identifies a partition in a table.
type partitionRef struct {
	topic  ref
	number int
}

// balancer is the uniform assignor.
type balancer struct {
	table *Table
	plan  plan
	loads []int // by member
}

func (b *balancer) give(at partitionRef, member ref) {
	if old := b.plan[at.topic][at.number]; old != 0 {
		b.loads[old]--
	}
	b.plan[at.topic][at.number] = member
	b.loads[member]++
}

func (b *balancer) mayRead(member, topic ref) bool {
	return b.table.members.at(member) != nil && b.table.subscriptionOf(member).includes(topic)
}

// keep leaves each partition with its planned member, or else with its owner.
func (b *balancer) keep(previous plan) {
	for r, topic := range b.table.topics.all {
		for number := range b.plan[r] {
			planned, o := previous.at(r, number), topic.owners[number]
			if b.mayRead(planned, r) {
				b.give(partitionRef{r, number}, planned)
			} else if !o.isRevoked && b.mayRead(o.member, r) {
				b.give(partitionRef{r, number}, o.member)
			}
		}
	}
}

// fill gives each other partition to the subscriber that has the fewest. It starts with the topics
// that leave the least choice.
func (b *balancer) fill(subscribers [][]ref) {
	var order []ref
	for r := range b.table.topics.all {
		order = append(order, r)
	}
	slices.SortStableFunc(order, func(x, y ref) int { return cmp.Compare(len(subscribers[x]), len(subscribers[y])) })
	byLoad := func(x, y ref) int { return cmp.Compare(b.loads[x], b.loads[y]) }
	for _, topic := range order {
		for number, member := range b.plan[topic] {
			if member == 0 {
				b.give(partitionRef{topic, number}, slices.MinFunc(subscribers[topic], byLoad))
			}
		}
	}
}

// level moves partitions from the most loaded members to those that have at least two fewer, and
// reports whether it has moved any. Each move lowers the sum of the squared loads, so repeating it
// ends.
func (b *balancer) level() (hasMoved bool) {
	offers := b.listOffers()
	for {
		donor := ref(0)
		for r := range b.table.members.all {
			if offers[r] != nil && (donor == 0 || b.loads[r] > b.loads[donor]) {
				donor = r
			}
		}
		if donor == 0 {
			return hasMoved
		}
		if b.donate(donor, offers[donor]) {
			hasMoved = true
		} else {
			offers[donor] = nil
		}
	}
}

// offer lists a member's partitions in the order in which it gives them away.
type offer struct {
	partitions []partitionRef
	// skipped counts, by subscription, the leading partitions that its members cannot take.
	skipped map[ref]int
}

// listOffers puts first the partitions that a member does not own yet, which move at no cost. The
// others alternate between the topics, so that each topic stays spread over the members.
func (b *balancer) listOffers() []*offer {
	offers := make([]*offer, len(b.loads))
	for topic, row := range b.plan {
		for number, member := range row {
			if offers[member] == nil {
				offers[member] = &offer{skipped: map[ref]int{}}
			}
			offers[member].partitions = append(offers[member].partitions, partitionRef{ref(topic), number})
		}
	}
	for member, o := range offers {
		if o == nil {
			continue
		}
		cost := func(at partitionRef) int {
			if now := b.table.topics[at.topic].owners[at.number]; now.member == ref(member) && !now.isRevoked {
				return 1
			}
			return 0
		}
		slices.SortFunc(o.partitions, func(x, y partitionRef) int {
			return cmp.Or(cost(x)-cost(y), y.number-x.number, int(x.topic-y.topic))
		})
	}
	return offers
}

// donate moves one partition to the least loaded member that can take any, if that narrows a gap.
func (b *balancer) donate(donor ref, o *offer) bool {
	var recipient ref
	var moved partitionRef
	limit := b.loads[donor] - 1
	for r, m := range b.table.members.all {
		if b.loads[r] >= limit {
			continue
		}
		i := o.skipped[m.subscription]
		for ; i < len(o.partitions); i++ {
			at := o.partitions[i]
			if b.plan[at.topic][at.number] == donor && b.mayRead(r, at.topic) {
				recipient, moved, limit = r, at, b.loads[r]
				break
			}
		}
		o.skipped[m.subscription] = i
	}
	if recipient != 0 {
		b.give(moved, recipient)
	}
	return recipient != 0
}
