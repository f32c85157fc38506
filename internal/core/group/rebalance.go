package group

import (
	"cmp"
	"slices"
)

// rebalance spreads the positions evenly over the members, and moves as few as possible. An unowned
// position is assigned immediately, any other when its owner releases it.
func (e *edit) rebalance() {
	if len(e.Members) == 0 {
		return
	}
	// Start from the assignment that will hold once all revoked positions are released.
	targets := make([]MemberID, len(e.Positions))
	counts := map[MemberID]int{}
	for i, p := range e.Positions {
		if targets[i] = p.Next; targets[i].IsZero() {
			targets[i] = p.Owner
		}
		counts[targets[i]]++
	}
	quotas := e.computeQuotas(counts)
	var free []int
	for i := range targets {
		if targets[i].IsZero() {
			free = append(free, i)
		}
	}
	// Take positions from members that have too many. First take those that a member is still
	// waiting for, because moving them interrupts no consumer.
	for _, isOwner := range []bool{false, true} {
		for i := len(targets) - 1; i >= 0; i-- {
			if m := targets[i]; !m.IsZero() && quotas[m] < 0 && (e.Positions[i].Owner == m) == isOwner {
				quotas[m]++
				targets[i] = MemberID{}
				free = append(free, i)
			}
		}
	}
	slices.Sort(free)
	// Return a free position to its current owner if that has room, which cancels a revocation.
	for _, i := range free {
		if m := e.Positions[i].Owner; !m.IsZero() && quotas[m] > 0 {
			quotas[m]--
			targets[i] = m
		}
	}
	// Give the rest to the members that have room, in the order in which they joined. The quotas
	// add up to the number of unassigned positions, so there always is such a member.
	next := 0
	for _, i := range free {
		if !targets[i].IsZero() {
			continue
		}
		for quotas[e.Members[next].ID] <= 0 {
			next++
		}
		targets[i] = e.Members[next].ID
		quotas[targets[i]]--
	}
	for i := range e.Positions {
		e.setTarget(&e.Positions[i], targets[i])
	}
}

// computeQuotas returns how many positions each member must gain, or lose if negative. The
// remainder goes to the members that already have most.
func (e *edit) computeQuotas(counts map[MemberID]int) map[MemberID]int {
	order := slices.Clone(e.Members)
	slices.SortStableFunc(order, func(a, b Member) int { return cmp.Compare(counts[b.ID], counts[a.ID]) })
	quotas := make(map[MemberID]int, len(order))
	perMember, remainder := len(e.Positions)/len(order), len(e.Positions)%len(order)
	for i, m := range order {
		quotas[m.ID] = perMember - counts[m.ID]
		if i < remainder {
			quotas[m.ID]++
		}
	}
	return quotas
}

// setTarget records that p should belong to m. If p has another owner, it is only revoked: m gets
// it when that owner releases it or is removed (INV-G1).
func (e *edit) setTarget(p *Position, m MemberID) {
	next := m
	if m == p.Owner {
		next = MemberID{}
	}
	if next == p.Next && !p.Owner.IsZero() {
		return
	}
	p.Next, e.reassigned = next, true
	if p.Owner.IsZero() {
		e.transferOwnership(p)
	}
}
