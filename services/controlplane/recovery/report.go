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
	Position      Position
	// Groups is the result of comparing the survivors, the root group first. It is empty if that
	// failed.
	Groups []Assignment
	// Uncompared means that several brokers survive and no positions were given. Groups then has
	// this broker's positions, and another survivor may have newer metadata.
	Uncompared bool
	// Recovered lists the groups in which this broker becomes the only voter. Followed lists those
	// of them that continue from a non-voting replica, which may lack the last acknowledged
	// commands.
	Recovered, Followed []uint64
	// Refilled lists the recovered vnodes whose topics no survivor received from a split. They get
	// the topics that the buckets have. Missing lists those that cannot be refilled, whose topics
	// stay unavailable.
	Refilled, Missing []uint32
	// Topics counts those that this broker knows.
	Topics int
	// Short lists the open segments with too few surviving replicas to determine their end. Lost
	// lists the sealed segments with no surviving replica or object.
	Short, Lost []Affected
	// Unresolved is like Lost, for the vnodes that kept their quorum. No recovery records their
	// loss.
	Unresolved []Affected
	// Unverified lists the sealed segments without an object that have lost a whole write quorum,
	// so that their surviving replicas may be incomplete.
	Unverified []Affected
	// Backup is the path of the original Raft directory.
	Backup string
	// Metadata is this broker's state before Request.Rebuild.
	Metadata Metadata
}

// RecoveredBy returns the groups that a survivor recovers.
func (r Report) RecoveredBy(b storage.BrokerID) (shards []uint64) {
	for _, a := range r.Groups {
		if a.Broker == b && !a.Quorum {
			shards = append(shards, a.Shard)
		}
	}
	return shards
}

// MayOrphanTopics reports whether this broker recovers the root group without a comparison, beside
// a shard that has kept its quorum. That shard can have given topics away in a split of which this
// broker knows nothing, and no shard of the recovered ring would own them.
func (r Report) MayOrphanTopics() bool {
	return r.Uncompared && r.recovers(raft.RootShard) &&
		slices.ContainsFunc(r.Groups, func(a Assignment) bool { return a.Quorum })
}

func (r Report) recovers(shard uint64) bool { return slices.Contains(r.Recovered, shard) }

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

// buildReport fills in the metadata and the affected segments.
func (s *survivor) buildReport(ctx context.Context) error {
	st := s.node.CachedState()
	views := map[uint32]*metadata.View{}
	for _, v := range st.Ring.Vnodes {
		var err error
		if shard := raft.VnodeShard + uint64(v.ID); s.out.recovers(shard) {
			views[v.ID], err = s.node.ReadVnode(ctx, v.ID)
		} else if err = s.awaitApplied(ctx, shard); err == nil {
			views[v.ID] = s.node.CachedVnode(v.ID)
		}
		if err != nil {
			return err
		}
	}
	s.describeState(st, views)
	return nil
}

// describeState is buildReport for a given state. It modifies views.
func (s *survivor) describeState(st *root.State, views map[uint32]*metadata.View) {
	var recovered []uint32
	for _, v := range st.Ring.Vnodes {
		if s.out.recovers(raft.VnodeShard + uint64(v.ID)) {
			recovered = append(recovered, v.ID)
		}
	}
	settled := split.Recover(st, recovered, func(vnode uint32) *metadata.View { return views[vnode] })
	s.out.Metadata = Metadata{Root: settled.Root, Vnodes: settled.Vnodes}
	s.out.Refilled, s.out.Missing = settled.Refilled, settled.Missing
	maps.Copy(views, settled.Vnodes)
	for _, v := range st.Ring.Vnodes {
		shard := raft.VnodeShard + uint64(v.ID)
		quorum := slices.ContainsFunc(s.out.Groups, func(a Assignment) bool { return a.Shard == shard && a.Quorum })
		for t := range views[v.ID].Topics {
			if !t.IsStaging() {
				s.out.Topics++
			}
			if quorum {
				s.collectAffected(t, &s.out.Unresolved)
			} else if s.out.recovers(shard) { // otherwise another survivor reports it, from newer metadata
				s.collectAffected(t, &s.out.Lost)
			}
		}
	}
}

func (s *survivor) collectAffected(t *metadata.Topic, lost *[]Affected) {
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
		for _, seg := range rng.Sealed {
			switch {
			case !seg.HasData() || len(seg.Replicas) == 0 || seg.Object != nil:
			case left(seg) == 0:
				*lost = append(*lost, Affected{t.Name, seg.ID})
			case len(seg.Replicas)-left(seg) >= int(seg.Quorum):
				s.out.Unverified = append(s.out.Unverified, Affected{t.Name, seg.ID})
			}
		}
	}
}
