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
		// rest is the source without the arc. part is the arc's frozen state, or nil unless the
		// local view of the source is between steps 3 and 5.
		source, loaded := views[v.Split.Source], views[v.ID].Initialized()
		rest, part := source.WithoutOutgoing(), outgoingTo(v, source)
		// The local view of the source can predate step 3, which is then repeated here. That is
		// safe only if the real source can no longer change the arc's topics: the split has passed
		// step 4, or the source itself is being recovered from this view. A source that has kept
		// its quorum may still own the arc, and be newer than the local view.
		isSourceRecovered := slices.Contains(recovered, v.Split.Source)
		hasSourceStopped := loaded || v.Split.Finished || (v.Confirmed && isSourceRecovered)
		if part == nil && hasSourceStopped && source.OwnsArc(v.Split.Arc) {
			rest, part = source.Cut(&metadata.GiveArc{Target: v.ID, Arc: v.Split.Arc, RingVersion: st.Ring.Version})
		}
		// Steps 3 and 4 follow step 2, even if the local root state has missed it.
		v.Confirmed = v.Confirmed || loaded || part != nil
		if part == nil || (!loaded && !slices.Contains(recovered, v.ID)) {
			continue // the split resumes when the brokers run
		}
		// Steps 4 and 5. A target that has loaded the arc keeps its own state, which can be newer
		// than the frozen one.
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
		awaitsArc := v.IsSplitTarget() && views[v.Split.Source].OwnsArc(v.Split.Arc)
		switch {
		case awaitsArc || views[id].OwnsArc(v.Arc()):
		case isShared(v, views): // giving it the arc would give some topics two owners (INV-M3)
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
