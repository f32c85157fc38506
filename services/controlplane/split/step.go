// Package split holds the decisions of an online vnode split: the order of its steps, the routing
// of topic names while it runs, and its completion in a cluster recovery. It does no I/O; package
// controlplane executes the steps.
//
// A split moves one arc of the hash ring from a source vnode to a new target vnode:
//
//  1. root: StartSplit adds the target, whose Raft group starts empty.
//  2. root: ConfirmVnode, once that group has its voters. Until then CancelSplit undoes step 1.
//  3. source: GiveArc freezes the arc's state. No vnode owns the arc now.
//  4. target: TakeArc loads a snapshot of that state. The target owns the arc.
//  5. source: DropArc discards the frozen state, once the healthy brokers have applied step 4.
//  6. root: FinishSplit.
//
// Each step follows from replicated state alone and is idempotent, so any broker can resume a split
// and two may run it at once.
package split

import (
	"fmt"
	"iter"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// Observation is the input of Next.
type Observation struct {
	// Vnode is the target's record in the root state, which may be stale.
	Vnode       *root.Vnode
	RingVersion uint64
	// Source and Target come from linearizable reads, in that order.
	Source, Target *metadata.View
	// Unready returns what the target's Raft group lacks, or "" if it has as many voters as the
	// source and every healthy broker has applied Target. It is not called while the arc is frozen.
	Unready func() string
}

// Step is the next action of a split. At most one of Root, Commands and Waits is set, and none if
// the split is complete.
type Step struct {
	Root root.Command
	// Commands go to Vnode, in order.
	Commands []metadata.Command
	Vnode    uint32
	// Waits is what the split is waiting for.
	Waits string
}

// IsPending reports whether the split that added v has steps left. After a cluster recovery, a
// finished split has if its source has lost its last commands.
func IsPending(v *root.Vnode, source *metadata.View) bool {
	return v.Split != nil && (!v.Split.Finished || source.OwnsArc(v.Split.Arc) || outgoingTo(v, source) != nil)
}

func outgoingTo(v *root.Vnode, source *metadata.View) *metadata.View {
	if part := source.Outgoing(); part != nil && part.Vnode() == v.ID {
		return part
	}
	return nil
}

// Next returns the next step of a split. An error means that the arc cannot move, and comes with
// the step that cancels the split if that is still possible.
func Next(o Observation) (Step, error) {
	v := o.Vnode
	give := &metadata.GiveArc{Target: v.ID, Arc: v.Split.Arc, RingVersion: o.RingVersion}
	frozen := outgoingTo(v, o.Source)
	switch {
	case !v.Confirmed:
		return confirm(o, give)
	case o.Source.OwnsArc(give.Arc):
		return Step{Vnode: v.Split.Source, Commands: []metadata.Command{give}}, nil
	case frozen != nil && !o.Target.Initialized():
		return transfer(frozen, o.Target)
	case frozen != nil:
		// A broker that has not loaded the target serves cached lookups from the frozen state.
		if waits := o.Unready(); waits != "" {
			return Step{Waits: waits}, nil
		}
		return Step{Vnode: v.Split.Source, Commands: []metadata.Command{&metadata.DropArc{Target: v.ID}}}, nil
	case !o.Target.Initialized():
		return Step{Waits: "the metadata of its arc, which was lost in a cluster recovery"}, nil
	case !v.Split.Finished:
		return Step{Root: &root.FinishSplit{Target: v.ID}}, nil
	}
	return Step{}, nil
}

// confirm passes the point of no return, after which the arc depends on the target's Raft group.
func confirm(o Observation, give *metadata.GiveArc) (Step, error) {
	if waits := o.Unready(); waits != "" {
		return Step{Waits: waits}, nil
	}
	if err := checkArc(o.Source, give); err != nil {
		return Step{Root: &root.CancelSplit{Target: give.Target}}, err
	}
	return Step{Root: &root.ConfirmVnode{Vnode: give.Target}}, nil
}

func transfer(frozen, target *metadata.View) (Step, error) {
	chunks, err := frozen.Chunks()
	step := Step{Vnode: frozen.Vnode()}
	for _, c := range chunks {
		if !target.HasChunk(c) {
			step.Commands = append(step.Commands, c)
		}
	}
	return step, err
}

// MaxArcBytes limits the snapshot of an arc, because its topics' metadata is frozen while it moves.
const MaxArcBytes = 32 << 20

// checkArc tries steps 3 and 4 in memory.
func checkArc(source *metadata.View, give *metadata.GiveArc) error {
	if !source.OwnsArc(give.Arc) {
		return nil // the split is past step 3
	}
	_, part := source.Cut(give)
	chunks, err := part.Chunks()
	if err != nil {
		return err
	}
	if size := chunks[0].Size; size > MaxArcBytes {
		return fmt.Errorf("the arc up to token %#016x holds %d MiB of metadata, and a split moves at most %d MiB: "+
			"choose a lower token, closer to %#016x: %w",
			give.Arc.Last, (size-1)>>20+1, MaxArcBytes>>20, give.Arc.First, storage.ErrArcTooLarge)
	}
	return metadata.CheckChunks(chunks, part.Level())
}

// CheckSize returns storage.ErrArcTooLarge if a valid StartSplit would move too much of the source.
func CheckSize(c *root.StartSplit, ring root.Ring, source *metadata.View) error {
	arc := metadata.Arc{First: ring.Vnode(c.Source).Arc().First, Last: c.Token}
	return checkArc(source, &metadata.GiveArc{Target: c.Target, Arc: arc, RingVersion: ring.Version})
}

// Midpoint returns the token that halves an arc.
func Midpoint(arc metadata.Arc) uint64 { return arc.First + (arc.Last-arc.First)/2 }

// Fullest returns the vnode with the most topics, and of those the first with the widest arc.
func Fullest(ring root.Ring, topics func(vnode uint32) int) uint32 {
	width := func(v root.Vnode) uint64 { return v.Arc().Last - v.Arc().First }
	best := ring.Vnodes[0]
	for _, v := range ring.Vnodes[1:] {
		if more := topics(v.ID) - topics(best.ID); more > 0 || (more == 0 && width(v) > width(best)) {
			best = v
		}
	}
	return best.ID
}

// InitCommand returns the first command of an uninitialized vnode of the bootstrap. It returns nil
// for a target, which would become a second, empty owner of its arc.
func InitCommand(st *root.State, v *root.Vnode) *metadata.InitVnode {
	if v.Split != nil {
		return nil
	}
	return &metadata.InitVnode{Cluster: st.Cluster, Vnode: v.ID, RingVersion: st.Ring.Version, Arcs: v.Arcs}
}

// NeedsBroker reports whether a decommissioning broker must stay in a vnode's Raft group, because
// the vnode lists a replica on it or may do so after a split.
func NeedsBroker(v *metadata.View, b storage.BrokerID) bool {
	if !v.Initialized() || v.Outgoing() != nil {
		return true
	}
	return listsReplicaOn(v.Topics, b)
}

// AwaitsDeletionOn reports whether a deleted topic of a vnode still lists a replica on a broker.
func AwaitsDeletionOn(v *metadata.View, b storage.BrokerID) bool {
	return listsReplicaOn(v.Deleting, b)
}

func listsReplicaOn(topics iter.Seq[*metadata.Topic], b storage.BrokerID) bool {
	for t := range topics {
		if open, closed := t.CountReplicasOn(b); open+closed > 0 {
			return true
		}
	}
	return false
}
