package fetch

import (
	"context"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/timeindex"
)

// segmentsPerMark is about how many footers a search reads at most, and how many seals share the
// cost of one metadata command.
var segmentsPerMark = sizes.Get("fetch.segments-per-mark", 16)

// maxMarksPerCommand lets other topics have their turn while a long history is indexed.
const maxMarksPerCommand = 16

// PlanTimeMarks reads the footers of a range's next unmarked segments, and returns the command that
// records their timestamps. It returns nil, without I/O, while there are too few.
func (s *Service) PlanTimeMarks(
	ctx context.Context, t *metadata.Topic, r *metadata.Range,
) (*metadata.AddTimeMarks, error) {
	if !needsTimeMark(r) {
		return nil, nil
	}
	cmd := &metadata.AddTimeMarks{TopicName: t.Name, Range: r.ID, From: r.FirstUnmarked()}
	for at := cmd.From; r.SealedEnd.Holds(at) && len(cmd.Marks) < maxMarksPerCommand; at = cmd.Marks.End().Next() {
		mark, err := s.readTimeMark(ctx, t, r, at)
		if err != nil && len(cmd.Marks) == 0 {
			return nil, err
		}
		if err != nil {
			break // the next call reports it
		}
		cmd.Marks = append(cmd.Marks, mark)
	}
	return cmd, nil
}

// needsTimeMark also accepts the few last segments of a sealed range, because a search can pass
// many such ranges.
func needsTimeMark(r *metadata.Range) bool {
	unmarked := 0
	for _, seg := range slices.Backward(r.Closed) {
		if !seg.End.Holds(r.FirstUnmarked()) {
			break
		}
		unmarked += seg.CountWithData()
	}
	return unmarked >= segmentsPerMark || (unmarked > 0 && r.State == metadata.RangeSealed)
}

// readTimeMark returns one mark for the sealed segments from an offset on.
func (s *Service) readTimeMark(
	ctx context.Context, t *metadata.Topic, r *metadata.Range, from storage.Offset,
) (timeindex.Mark, error) {
	var segments []*metadata.Segment
	for r.SealedEnd.Holds(from) && len(segments) < segmentsPerMark {
		seg, err := s.segmentAt(ctx, t, r, from)
		if err != nil {
			return timeindex.Mark{}, err
		}
		segments = append(segments, seg)
		from = seg.End.Next()
	}
	bounds := make(timeindex.Marks, len(segments))
	err := askRanges(len(segments), func(i int) error {
		seg := segments[i]
		bounds[i] = timeindex.Mark{End: seg.End, Max: timeindex.None}
		if !seg.HasData() {
			return nil
		}
		marks, err := s.deps.Replicas.ReadTimes(ctx, seg)
		if end, _, _ := seg.Remaining(); err == nil && marks.End() < end {
			return fmt.Errorf("a replica of segment %s is incomplete: %w", seg.ID, storage.ErrUnavailable)
		}
		bounds[i].Max = marks.Join().Max
		return err
	})
	return bounds.Join(), err
}
