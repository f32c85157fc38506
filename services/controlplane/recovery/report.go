package recovery

import (
	"context"
	"slices"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// Report is what is left of a cluster whose metadata groups have lost their quorum, as one broker that was left holds it.
type Report struct {
	Cluster storage.ClusterID
	Broker  storage.BrokerID
	// GivenUp are the brokers whose disks are lost; Left are the others, this one included.
	GivenUp, Left []root.Broker
	// Term and Entry are where this broker's log of root ends. Of two brokers that are left, the one with the higher term, then entry, knows more.
	Term, Entry uint64
	// Recovered counts the groups of which this broker is the only voter afterwards. Quorum are those that the brokers that are left can run without this,
	// Elsewhere those in which only others have votes. Of Followed no voter was left: they go on from what this broker had applied as a follower, and a command
	// that was answered last may be missing. Groups are named as in the cluster's status.
	Recovered                   int
	Quorum, Elsewhere, Followed []string
	// Topics counts those that this broker knows.
	Topics int
	// Short are segments that took records and have too few replicas left to tell where they end; Lost are closed ones of which nobody is left that holds a
	// copy, nor an object.
	Short, Lost []Affected
	// Backup is where the folder lies as it was before.
	Backup string
	// Metadata is this broker's state before Request.Rebuild.
	Metadata Metadata
}

// Metadata is the state of root, and of the vnodes that a broker recovers.
type Metadata struct {
	Root   *root.State
	Vnodes map[uint32]*metadata.View
}

// Affected is a segment that a loss of disks has hurt.
type Affected struct {
	Topic   string
	Segment storage.SegmentID
}

// buildReport finds out what the loss has hurt.
func (s *survivor) buildReport(ctx context.Context) error {
	st := s.node.CachedState()
	s.out.Cluster, s.out.Broker = st.Cluster, s.cfg.ID.Broker
	s.out.Left = slices.DeleteFunc(slices.Clone(st.Brokers), func(b root.Broker) bool { return s.lost(b.ID) })
	s.out.Metadata = Metadata{Root: st, Vnodes: map[uint32]*metadata.View{}}
	for _, vnode := range s.node.Vnodes() {
		view := s.node.CachedVnode(vnode)
		if slices.Contains(s.recovered, raft.VnodeShard+uint64(vnode)) {
			var err error
			if view, err = s.node.ReadVnode(ctx, vnode); err != nil {
				return err
			}
			s.out.Metadata.Vnodes[vnode] = view
		}
		for t := range view.Topics {
			s.out.Topics++
			s.collectAffected(t)
		}
	}
	return nil
}

func (s *survivor) collectAffected(t *metadata.Topic) {
	left := func(seg *metadata.Segment) (n int) {
		for _, b := range seg.Replicas {
			if !s.lost(b) {
				n++
			}
		}
		return n
	}
	for _, rng := range t.Ranges() {
		if seg := rng.Open; seg != nil && left(seg) < seg.N()-int(seg.Quorum)+1 {
			s.out.Short = append(s.out.Short, Affected{t.Name, seg.ID})
		}
		for _, seg := range rng.Closed {
			if seg.HasData() && len(seg.Replicas) > 0 && seg.Object == nil && left(seg) == 0 {
				s.out.Lost = append(s.out.Lost, Affected{t.Name, seg.ID})
			}
		}
	}
}
