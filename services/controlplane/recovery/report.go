package recovery

import (
	"context"
	"maps"
	"slices"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/split"
	"github.com/malachilog/malachi/storage"
)

// Report describes a recovery from the point of view of one surviving broker.
type Report struct {
	Cluster storage.ClusterID
	Broker  storage.BrokerID
	// GivenUp are the brokers whose disks are lost; Left are the others, this one included.
	GivenUp, Left []root.Broker
	// Term and Entry are the end of this broker's root log. The survivor with the highest term, and
	// then entry, is the most current.
	Term, Entry uint64
	// Recovered counts the groups in which this broker becomes the only voter. Quorum lists those
	// that need no recovery, and Elsewhere those that another broker must recover. Followed lists
	// those that lost all voters: they continue from this broker's non-voting replica, and may lack
	// the last acknowledged commands. The names are those of the cluster status.
	Recovered                   int
	Quorum, Elsewhere, Followed []string
	// Missing lists the recovered vnodes whose topics this broker never received from a split.
	// Those topics stay unavailable.
	Missing []uint32
	// Topics counts those that this broker knows.
	Topics int
	// Short lists the open segments with too few surviving replicas to determine their end. Lost
	// lists the sealed segments with no surviving replica or object.
	Short, Lost []Affected
	// Backup is the path of the original Raft directory.
	Backup string
	// Metadata is this broker's state before Request.Rebuild.
	Metadata Metadata
}

// Metadata is the state of root, and of the vnodes that a broker recovers.
type Metadata struct {
	Root   *root.State
	Vnodes map[uint32]*metadata.View
}

// Affected identifies a segment that has lost replicas.
type Affected struct {
	Topic   string
	Segment storage.SegmentID
}

// buildReport fills in the surviving brokers, the metadata and the affected segments.
func (s *survivor) buildReport(ctx context.Context) error {
	st := s.node.CachedState()
	s.out.Cluster, s.out.Broker = st.Cluster, s.cfg.ID.Broker
	s.out.Left = slices.DeleteFunc(slices.Clone(st.Brokers), func(b root.Broker) bool { return s.lost(b.ID) })
	views := map[uint32]*metadata.View{}
	var recovered []uint32
	for _, v := range st.Ring.Vnodes {
		views[v.ID] = s.node.CachedVnode(v.ID)
		if slices.Contains(s.recovered, raft.VnodeShard+uint64(v.ID)) {
			var err error
			if views[v.ID], err = s.node.ReadVnode(ctx, v.ID); err != nil {
				return err
			}
			recovered = append(recovered, v.ID)
		}
	}
	settled := split.Recover(st, recovered, func(vnode uint32) *metadata.View { return views[vnode] })
	s.out.Metadata, s.out.Missing = Metadata{Root: settled.Root, Vnodes: settled.Vnodes}, settled.Missing
	maps.Copy(views, settled.Vnodes)
	for _, v := range st.Ring.Vnodes {
		for t := range views[v.ID].Topics {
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
