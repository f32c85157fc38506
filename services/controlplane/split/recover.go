package split

import (
	"slices"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
)

// Recovered is the result of Recover.
type Recovered struct {
	Root   *root.State
	Vnodes map[uint32]*metadata.View // only the recovered ones
	// Refilled lists the recovered vnodes that were given hashes which no vnode owned. The caller
	// adds the missing topics from the buckets. A topic that stays unknown has no tombstone, so
	// nothing of it is deleted.
	Refilled []uint32
	// Missing lists the recovered vnodes that cannot own their arc, because another one holds a
	// part of it.
	Missing []uint32
}

// Recover completes steps 3 to 5 of splits offline, for the vnodes that a broker recovers. Each may
// have lost its last commands, so an arc can have two owners or none. Afterwards the recovery sees
// each topic once, in the vnode that will serve it. local returns the broker's view of any vnode.
func Recover(st *root.State, recovered []uint32, local func(uint32) *metadata.View) Recovered {
	next := *st
	next.Ring.Vnodes = slices.Clone(st.Ring.Vnodes)
	views := map[uint32]*metadata.View{}
	for i := range next.Ring.Vnodes {
		v := &next.Ring.Vnodes[i]
		views[v.ID] = local(v.ID)
		if v.Split == nil {
			continue
		}
		source, loaded := views[v.Split.Source], views[v.ID].Initialized()
		rest, part := source.WithoutOutgoing(), outgoingTo(v, source)
		// A source that kept its quorum may still own the arc, and be newer than the local view.
		stopped := loaded || v.Split.Finished || (v.Confirmed && slices.Contains(recovered, v.Split.Source))
		if part == nil && stopped && source.OwnsArc(v.Split.Arc) {
			rest, part = source.Cut(&metadata.GiveArc{Target: v.ID, Arc: v.Split.Arc, RingVersion: st.Ring.Version})
		}
		v.Confirmed = v.Confirmed || loaded || part != nil
		if part == nil || (!loaded && !slices.Contains(recovered, v.ID)) {
			continue // the split resumes when the brokers run
		}
		views[v.Split.Source] = rest
		if !loaded {
			views[v.ID] = part
		}
	}
	out := Recovered{Root: &next, Vnodes: map[uint32]*metadata.View{}}
	for _, id := range recovered {
		v := next.Ring.Vnode(id)
		if v == nil {
			continue
		}
		coming := v.IsSplitTarget() && views[v.Split.Source].OwnsArc(v.Split.Arc)
		switch {
		case coming || views[id].OwnsArc(v.Arc()):
		case isShared(v, views):
			out.Missing = append(out.Missing, id)
		default:
			views[id] = views[id].WithArc(st.Cluster, id, st.Ring.Version, v.Arc(), listAncestors(st, v, local)...)
			v.Confirmed = true
			out.Refilled = append(out.Refilled, id)
		}
		out.Vnodes[id] = views[id]
	}
	return out
}

// listAncestors returns the local views of the vnodes that owned v's arc before it, the latest
// first. A stale one may still have the arc's topics.
func listAncestors(st *root.State, v *root.Vnode, local func(uint32) *metadata.View) (views []*metadata.View) {
	for ; v.Split != nil; v = st.Ring.Vnode(v.Split.Source) {
		views = append(views, local(v.Split.Source))
	}
	return views
}

// isShared reports whether another vnode owns a part of v's arc, or v a part of another's.
func isShared(v *root.Vnode, views map[uint32]*metadata.View) bool {
	arc := v.Arc()
	for id, view := range views {
		for _, a := range view.Arcs() {
			inside, overlaps := arc.Holds(a.First) && arc.Holds(a.Last), a.First <= arc.Last && arc.First <= a.Last
			if (id == v.ID && !inside) || (id != v.ID && overlaps) {
				return true
			}
		}
	}
	return false
}
