package metadata

import (
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// Arc is the part of the hash ring from First to Last, inclusive. See HashName.
type Arc struct{ First, Last uint64 }

// Holds reports whether h is in the arc.
func (a Arc) Holds(h uint64) bool { return a.First <= h && h <= a.Last }

// InitVnode is the first command of a vnode and assigns its arcs. It is idempotent, and conflicts
// if the values differ. Until it is applied, all commands and queries return OutcomeStaleRoute.
type InitVnode struct {
	Cluster     storage.ClusterID
	Vnode       uint32
	RingVersion uint64
	Arcs        []Arc
}

func (*InitVnode) routingName() (string, bool) { return "", false }

func (c *InitVnode) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_InitVnode{InitVnode: &intrav1.InitVnode{
		Vnode:       c.Vnode,
		RingVersion: c.RingVersion,
		Arcs:        arcsToProto(c.Arcs),
		ClusterId:   c.Cluster[:],
	}}
}

func (d *decoder) decodeInitVnode(p *intrav1.InitVnode) *InitVnode {
	return &InitVnode{
		Cluster:     storage.ClusterID(d.id(p.ClusterId)),
		Vnode:       p.Vnode,
		RingVersion: p.RingVersion,
		Arcs:        arcsFromProto(p.Arcs),
	}
}

func (c *InitVnode) apply(s *state) Result {
	if len(s.arcs) > 0 {
		if s.vnode == c.Vnode && s.cluster == c.Cluster && s.ringVersion == c.RingVersion &&
			slices.Equal(s.arcs, c.Arcs) {
			return Result{Outcome: OutcomeOK, Already: true}
		}
		return Result{Outcome: OutcomeConflict, Detail: "the shard was initialized with different values"}
	}
	if err := validArcs(c.Arcs); err != "" || c.Cluster.IsZero() || c.RingVersion == 0 {
		return Result{Outcome: OutcomeInvalid, Detail: "malformed arcs, cluster or ring version: " + err}
	}
	s.vnode, s.cluster, s.ringVersion, s.arcs = c.Vnode, c.Cluster, c.RingVersion, slices.Clone(c.Arcs)
	return Result{Outcome: OutcomeOK}
}

// maxArcs bounds the arcs of a vnode.
const maxArcs = 4096

func validArcs(arcs []Arc) string {
	if len(arcs) == 0 || len(arcs) > maxArcs {
		return "no arcs or too many"
	}
	for i, a := range arcs {
		if a.Last < a.First || (i > 0 && arcs[i-1].Last >= a.First) {
			return "arcs are not sorted or overlap"
		}
	}
	return ""
}

func arcsToProto(arcs []Arc) []*intrav1.HashArc {
	out := make([]*intrav1.HashArc, len(arcs))
	for i, a := range arcs {
		out[i] = &intrav1.HashArc{First: a.First, Last: a.Last}
	}
	return out
}

func arcsFromProto(arcs []*intrav1.HashArc) []Arc {
	out := make([]Arc, len(arcs))
	for i, a := range arcs {
		out[i] = Arc{First: a.GetFirst(), Last: a.GetLast()}
	}
	return out
}
