package autoresize

import (
	"math"

	"github.com/malachilog/malachi/internal/core/demand"
	"github.com/malachilog/malachi/internal/core/traffic"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/tiering"
)

// newVisit describes a topic for package demand, without the backlogs of its groups.
func (s *Service) newVisit(w *watched, t *metadata.Topic, rates *traffic.Snapshot) *visit {
	v := &visit{watched: w, topic: t, state: demand.Topic{
		Policy: s.findPolicy(t), MinRanges: t.MinRanges, Created: len(t.Ranges()), MaxCreated: metadata.MaxRanges,
	}}
	for _, r := range t.Owners() {
		v.state.Ranges = append(v.state.Ranges, demand.Range{
			ID: r.ID, Slice: r.Slice, IsAutomatic: r.AutomaticSplits > 0, Reading: rates.Ranges[r.ID],
		})
	}
	if !v.state.Policy.SplitForConsumers && v.state.Policy.MergeAfter == 0 {
		return v
	}
	for _, g := range s.deps.ControlPlane.CachedGroupsOf(t.UID) {
		if g.IsKafka() { // its offsets have no meaning in an elastic topic
			continue
		}
		described := demand.Group{Name: g.Name, Members: len(g.Members), Positions: len(g.Positions)}
		for _, p := range g.Positions {
			described.Committed += uint64(p.Offset)
		}
		v.groups, v.state.Groups = append(v.groups, g), append(v.state.Groups, described)
	}
	return v
}

func (s *Service) findPolicy(t *metadata.Topic) demand.Policy {
	p, _ := s.deps.ControlPlane.CachedState().PolicyOf(t)
	out := demand.Policy{
		Threshold: traffic.Rate{
			Bytes: orInfinity(p.SplitBytesPerSecond), Records: orInfinity(p.SplitRecordsPerSecond),
		},
		SplitAfter: s.cfg.SplitAfter, MaxRanges: p.MaxRanges, SplitForConsumers: p.SplitForConsumers,
	}
	// Without a rate, nothing says that a range is quiet, and traffic could not undo a wrong merge.
	if p.MergeAfter.On && p.SplitBytesPerSecond.On && p.SplitRecordsPerSecond.On {
		out.MergeAfter = p.MergeAfter.Value
	}
	return out
}

func orInfinity(limit tiering.Limit[uint64]) float64 {
	if !limit.On {
		return math.Inf(1)
	}
	return float64(limit.Value)
}
