package metadata

import (
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// TrimRange hides the records of a range before an offset, and frees no storage. It is idempotent.
//
// The offset can be in the open segment, but must not be past its committed end, which only the
// proposer can check. No seal falls below that end, so a later record never gets a hidden offset.
type TrimRange struct {
	TopicName string
	Range     storage.RangeID
	Before    storage.Offset
}

func (c *TrimRange) routingName() (string, bool) { return c.TopicName, true }

// Of implements TierCommand.
func (c *TrimRange) Of() (string, storage.RangeID) { return c.TopicName, c.Range }

func (c *TrimRange) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_TrimRange{TrimRange: &intrav1.TrimRange{
		TopicName: c.TopicName,
		Range:     rangeKey(c.Range),
		Before:    uint64(c.Before),
	}}
}

func (d *decoder) decodeTrimRange(p *intrav1.TrimRange) *TrimRange {
	return &TrimRange{TopicName: p.TopicName, Range: d.rangeID(p.Range), Before: storage.Offset(p.Before)}
}

func (c *TrimRange) apply(s *state) Result {
	t, r, res := s.findLiveRange(c.TopicName, c.Range.Topic, c.Range)
	switch {
	case t == nil:
		return res
	case c.Before <= max(r.Start, r.Trimmed):
		return topicResult(t, true)
	case t.IsStaging():
		return reject(OutcomeInvalid, "staged records are deleted only by their transactions")
	case c.Before > storage.MaxOffset || (r.Open == nil && c.Before > r.SealedEnd.Next()):
		return reject(OutcomeInvalid, "the offset is past the end of the range")
	}
	next := *r
	next.Trimmed = c.Before
	t = t.withRange(&next)
	s.put(t)
	return topicResult(t, false)
}

// FirstVisible returns the offset at which the range begins for readers. Code that manages stored
// bytes uses Start instead: hidden records must still be repaired, uploaded and erased.
func (r *Range) FirstVisible() storage.Offset {
	first := max(r.Start, r.Trimmed)
	if r.Open == nil { // a restore can lack the segment in which the trim ended
		return min(first, r.SealedEnd.Next())
	}
	return first
}
