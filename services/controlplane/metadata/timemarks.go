package metadata

import (
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/timeindex"
)

const (
	// maxTimeMarks limits the marks of one range. It is frozen with the level.
	maxTimeMarks = 4096
	// SegmentsPerMark is how many folded segments share a mark. It is frozen with the level.
	SegmentsPerMark = 16
)

// AddTimeMarks extends Range.Times over sealed offsets. A retry of a successful command conflicts.
type AddTimeMarks struct {
	TopicName string
	Range     storage.RangeID
	From      storage.Offset // at which the first mark begins
	Marks     timeindex.Marks
}

func (c *AddTimeMarks) routingName() (string, bool) { return c.TopicName, true }

// Of implements TierCommand.
func (c *AddTimeMarks) Of() (string, storage.RangeID) { return c.TopicName, c.Range }

func (c *AddTimeMarks) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_AddTimeMarks{AddTimeMarks: &intrav1.AddTimeMarks{
		TopicName: c.TopicName,
		Range:     rangeKey(c.Range),
		From:      uint64(c.From),
		Marks:     c.Marks.ToProto(),
	}}
}

func (d *decoder) decodeAddTimeMarks(p *intrav1.AddTimeMarks) *AddTimeMarks {
	return &AddTimeMarks{
		TopicName: p.TopicName,
		Range:     d.rangeID(p.Range),
		From:      storage.Offset(p.From),
		Marks:     timeindex.FromProto(p.Marks),
	}
}

func (c *AddTimeMarks) apply(s *state) Result {
	t, r, res := s.findLiveRange(c.TopicName, c.Range.Topic, c.Range)
	if t == nil {
		return res
	}
	// After a hole, the first mark would stand for records that its proposer has not considered.
	marks := c.Marks.From(r.FirstUnmarked())
	if c.From > r.FirstUnmarked() || len(marks) == 0 {
		res.Detail = "the marks do not continue the timestamp index"
		return res
	}
	for i, m := range c.Marks {
		if m.End > r.SealedEnd || (i > 0 && m.End <= c.Marks[i-1].End) {
			return reject(OutcomeInvalid, "the marks are out of order, or past the sealed segments")
		}
	}
	next := *r
	next.Times = r.Times.Extend(marks, maxTimeMarks)
	t = t.withRange(&next)
	s.put(t)
	return topicResult(t, false)
}

// FirstUnmarked returns the offset at which the next mark of Times must begin.
func (r *Range) FirstUnmarked() storage.Offset { return max(r.Start, r.Times.End().Next()) }

// withJoinedMarks returns r with fewer marks for entries that are being folded. Until then each
// segment has its own mark, so that a search for a local record reads nothing from the bucket.
func (r *Range) withJoinedMarks(entries []*Segment) *Range {
	next := *r
	for len(entries) > 0 {
		n := 0
		for n < min(len(entries), SegmentsPerMark) && entries[n].State != SegmentFolded {
			n++
		}
		if n > 0 {
			from := storage.EndBefore(entries[0].Base)
			next.Times = next.Times.JoinBetween(storage.EndBefore(r.Start), from, entries[n-1].End)
		}
		entries = entries[max(n, 1):]
	}
	return &next
}
