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
	to := make([]MemberID, len(e.Positions)) // target owner of each position
	has := map[MemberID]int{}
	for i, p := range e.Positions {
		if to[i] = p.Next; to[i].IsZero() {
			to[i] = p.Owner
		}
		has[to[i]]++
	}
	room := e.computeQuotas(has)
	var free []int
	for i := range to {
		if to[i].IsZero() {
			free = append(free, i)
		}
	}
	// Take from overloaded members: first their pending positions, then their last ones.
	for _, reading := range []bool{false, true} {
		for i := len(to) - 1; i >= 0; i-- {
			if m := to[i]; !m.IsZero() && room[m] < 0 && (e.Positions[i].Owner == m) == reading {
				room[m]++
				to[i] = MemberID{}
				free = append(free, i)
			}
		}
	}
	slices.Sort(free)
	for _, i := range free { // prefer the current owner
		if m := e.Positions[i].Owner; !m.IsZero() && room[m] > 0 {
			room[m]--
			to[i] = m
		}
	}
	next := 0
	for _, i := range free {
		if !to[i].IsZero() {
			continue
		}
		for room[e.Members[next].ID] <= 0 {
			next++
		}
		to[i] = e.Members[next].ID
		room[to[i]]--
	}
	for i := range e.Positions {
		e.setTarget(&e.Positions[i], to[i])
	}
}

// computeQuotas returns how many positions each member must gain, or lose if negative. The
// remainder goes to the members that already have most.
func (e *edit) computeQuotas(has map[MemberID]int) map[MemberID]int {
	order := slices.Clone(e.Members)
	slices.SortStableFunc(order, func(a, b Member) int { return cmp.Compare(has[b.ID], has[a.ID]) })
	room := make(map[MemberID]int, len(order))
	each, over := len(e.Positions)/len(order), len(e.Positions)%len(order)
	for i, m := range order {
		room[m.ID] = each - has[m.ID]
		if i < over {
			room[m.ID]++
		}
	}
	return room
}

// setTarget records that p should belong to m.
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
