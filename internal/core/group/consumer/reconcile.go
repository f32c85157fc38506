package consumer

import "github.com/malachilog/malachi/storage"

// reassign plans again after the members, their subscriptions or the topics have changed.
func (g *Group) reassign() {
	g.hasLeavers = false
	g.plan = g.table.assign(g.plan, func(topic ref) bool {
		_, isHeld := g.held[topic]
		return isHeld
	})
	// A member that is away reads nothing, so no one needs to wait for its report.
	for r, t := range g.table.topics.all {
		for number, o := range t.owners {
			mustMove := o.isRevoked || o.member != g.plan.at(r, number)
			if o.member != 0 && mustMove && g.table.members[o.member].IsAway {
				g.setOwner(partitionRef{r, number}, owner{})
			}
		}
	}
	g.dropUnused()
}

func (g *Group) setOwner(at partitionRef, o owner) {
	t := g.editTopic(at.topic)
	t.owners[at.number] = o
	t.fitOwners()
}

// memberStatus compares a member's partitions with the plan.
type memberStatus struct {
	assigned []TopicPartitions // what it owns and has not been told to release
	revoked  []partitionRef    // what it has been told to release
	surplus  []partitionRef    // what it is assigned, but should not own
	free     []partitionRef    // what it should own, and nobody does
}

func (s *memberStatus) needsStep() bool { return len(s.revoked)+len(s.surplus)+len(s.free) > 0 }

func (g *Group) compareWithPlan(member ref) (s memberStatus) {
	for r, t := range g.table.topics.all {
		for number, o := range t.owners {
			isPlanned := g.plan.at(r, number) == member
			switch {
			case o.member == member && o.isRevoked:
				s.revoked = append(s.revoked, partitionRef{r, number})
			case o.member == member:
				s.assigned = addPartition(s.assigned, t, number)
				if !isPlanned {
					s.surplus = append(s.surplus, partitionRef{r, number})
				}
			case isPlanned && o.member == 0:
				s.free = append(s.free, partitionRef{r, number})
			}
		}
	}
	return s
}

// release frees the revoked partitions that the member no longer reads, and reports whether there
// were any. The caller must know that the member has seen their revocation.
func (g *Group) release(member ref, isReading func(t Topic, number int32) bool) (hasReleased bool) {
	for _, at := range g.compareWithPlan(member).revoked {
		if !isReading(g.table.topics[at.topic].Topic, int32(at.number)) {
			g.setOwner(at, owner{})
			hasReleased = true
		}
	}
	if hasReleased {
		g.dropUnused()
	}
	return hasReleased
}

// advance takes the member's next step towards the plan, and reports whether there was one. The
// caller must then call raiseEpoch. As in Kafka, a member releases partitions before it gets any.
func (g *Group) advance(member ref, now storage.Time) (hasChanged bool) {
	s := g.compareWithPlan(member)
	switch {
	case len(s.revoked) > 0:
		return false
	case len(s.surplus) > 0:
		for _, at := range s.surplus {
			g.editTopic(at.topic).owners[at.number].isRevoked = true
		}
		g.sessions[member].asked = now // each revocation has the whole rebalance timeout
		return true
	}
	for _, at := range s.free {
		g.setOwner(at, owner{member: member, since: g.nextEpoch()})
	}
	return len(s.free) > 0
}

// nextEpoch stays positive if it overflows.
func (g *Group) nextEpoch() int32 { return max(g.epoch+1, 1) }

// raiseEpoch gives a member an epoch that no member has had. That fences the requests of its
// earlier epochs, even if it has left and returned under the same ID.
func (g *Group) raiseEpoch(member ref) {
	g.epoch = g.nextEpoch()
	m := g.editMember(member)
	m.PreviousEpoch, m.Epoch = m.Epoch, g.epoch
}
