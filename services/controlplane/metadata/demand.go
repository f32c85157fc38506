package metadata

import (
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/demand"
	"github.com/malachilog/malachi/storage"
)

// SetMinRanges records the number of ranges that somebody has asked for. Automatic merges stop
// there, even if automatic splits have made those ranges. It is idempotent.
type SetMinRanges struct {
	Name   string
	UID    storage.TopicUID
	Ranges int
}

func (c *SetMinRanges) routingName() (string, bool) { return c.Name, true }

func (c *SetMinRanges) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_SetMinRanges{SetMinRanges: &intrav1.SetMinRanges{
		Name: c.Name, Uid: c.UID[:], Ranges: uint32(c.Ranges),
	}}
}

func (d *decoder) decodeSetMinRanges(p *intrav1.SetMinRanges) *SetMinRanges {
	return &SetMinRanges{Name: p.Name, UID: storage.TopicUID(d.id(p.Uid)), Ranges: int(p.Ranges)}
}

func (c *SetMinRanges) apply(s *state) Result {
	t, refused := s.findActiveTopic(c.Name, c.UID)
	switch {
	case t == nil:
		return refused
	case c.Ranges < 1 || c.Ranges > rulesOf(max(s.level, storage.LevelDemand)).maxActiveRanges:
		return reject(OutcomeInvalid, "the minimum number of ranges is out of bounds")
	case c.Ranges == t.MinRanges:
		return topicResult(t, true)
	}
	next := *t
	next.MetaVersion++
	next.MinRanges = c.Ranges
	s.put(&next)
	return topicResult(&next, false)
}

// mayMergeAutomatically reports whether a merge of two siblings takes nothing away that somebody
// has asked for. The coordinator checks this too, but on cached metadata.
func (t *Topic) mayMergeAutomatically(low, high *Range) bool {
	return low.AutomaticSplits > 0 && high.AutomaticSplits > 0 && len(t.owners) > t.MinRanges
}

// countAutomaticSplits returns Range.AutomaticSplits of the ranges that replace the old ones.
func (c *ReplaceRanges) countAutomaticSplits(old []*Range) uint8 {
	switch {
	case c.Decision == nil:
		return 0
	case len(old) == 1:
		return old[0].AutomaticSplits + 1
	}
	return min(old[0].AutomaticSplits, old[1].AutomaticSplits) - 1
}

// decisionToProto encodes a decision, which may be nil.
func decisionToProto(d *demand.Decision) *intrav1.RangeDecision {
	if d == nil {
		return nil
	}
	return &intrav1.RangeDecision{
		Time: int64(d.Time), Cause: uint32(d.Cause), Amount: d.Amount, Group: d.Group,
		RangesBefore: uint32(d.RangesBefore), RangesAfter: uint32(d.RangesAfter),
	}
}

// decisionFromProto reverses decisionToProto.
func decisionFromProto(p *intrav1.RangeDecision) *demand.Decision {
	if p == nil {
		return nil
	}
	return &demand.Decision{
		Time: storage.Time(p.Time), Cause: demand.Cause(p.Cause), Amount: p.Amount, Group: p.Group,
		RangesBefore: int(p.RangesBefore), RangesAfter: int(p.RangesAfter),
	}
}
