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
	// Missing lists the recovered vnodes whose arc no local state holds. They are never initialized
	// as empty, because that would make their topics look deleted.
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
		if views[v.ID] = local(v.ID); v.Split == nil {
			continue
		}
		source, loaded := views[v.Split.Source], views[v.ID].Initialized()
		rest, part := source.WithoutOutgoing(), outgoingTo(v, source)
		// A source that kept its quorum may still own the arc, and be newer than the local view.
		stopped := loaded || v.Split.Finished || v.Confirmed && slices.Contains(recovered, v.Split.Source)
		if part == nil && stopped && source.OwnsArc(v.Split.Arc) {
			rest, part = source.Cut(&metadata.GiveArc{Target: v.ID, Arc: v.Split.Arc, RingVersion: st.Ring.Version})
		}
		v.Confirmed = v.Confirmed || loaded || part != nil
		if part == nil || !loaded && !slices.Contains(recovered, v.ID) {
			continue // the split resumes when the brokers run
		}
		if views[v.Split.Source] = rest; !loaded {
			views[v.ID] = part
		}
	}
	out := Recovered{Root: &next, Vnodes: map[uint32]*metadata.View{}}
	for _, id := range recovered {
		v := next.Ring.Vnode(id)
		if v == nil {
			continue
		}
		out.Vnodes[id] = views[id]
		coming := v.IsSplitTarget() && views[v.Split.Source].OwnsArc(v.Split.Arc)
		if !views[id].OwnsArc(v.Arc()) && !coming {
			out.Missing = append(out.Missing, id)
		}
	}
	return out
}
