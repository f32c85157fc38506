package fetch

import (
	"context"
	"errors"
	"fmt"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/timeindex"
	"github.com/malachilog/malachi/tiering/coldread"
)

// segmentsPerMark is about how many footers a search reads at most, and how many seals share the
// cost of one metadata command.
var segmentsPerMark = sizes.Get("fetch.segments-per-mark", metadata.SegmentsPerMark)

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
		marks, err := s.readTimeMarks(ctx, t, r, at)
		if err != nil && len(cmd.Marks) == 0 {
			return nil, err
		}
		if err != nil {
			break // the next call reports it
		}
		cmd.Marks = append(cmd.Marks, marks...)
	}
	return cmd, nil
}

// needsTimeMark also accepts the few last segments of a sealed range, because a search can pass
// many such ranges. An evicted segment is marked immediately, because every search would otherwise
// need the bucket.
func needsTimeMark(r *metadata.Range) bool {
	unmarked := 0
	for _, seg := range slices.Backward(r.Sealed) {
		if !seg.End.Holds(r.FirstUnmarked()) {
			break
		}
		if seg.CountWithData() > 0 && seg.LocalWanted == 0 {
			return true
		}
		unmarked += seg.CountWithData()
	}
	return unmarked >= segmentsPerMark || (unmarked > 0 && r.State == metadata.RangeSealed)
}

// readTimeMarks returns the marks of the next sealed segments from an offset on: one for each, or
// one for all if they are folded.
func (s *Service) readTimeMarks(
	ctx context.Context, t *metadata.Topic, r *metadata.Range, from storage.Offset,
) (timeindex.Marks, error) {
	isFolded := func(o storage.Offset) bool { return r.SegmentAt(o).State == metadata.SegmentFolded }
	folded := isFolded(from)
	var segments []*metadata.Segment
	for r.SealedEnd.Holds(from) && len(segments) < segmentsPerMark && isFolded(from) == folded {
		seg, err := s.segmentAt(ctx, t, r, from)
		if err != nil {
			return nil, err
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
		if err != nil && isLost(err, s.confirmMissingObject(ctx, t, seg, err)) {
			bounds[i].Max = timeindex.Unknown // the later segments must still get their marks
			return nil
		}
		if end, _, _ := seg.Remaining(); err == nil && marks.End() < end {
			return fmt.Errorf("a replica of segment %s is incomplete: %w", seg.ID, storage.ErrUnavailable)
		}
		bounds[i].Max = marks.Join().Max
		return err
	})
	if folded {
		bounds = timeindex.Marks{bounds.Join()}
	}
	return bounds, err
}

// isLost reports whether every copy of a sealed segment is corrupt or missing, given the failure of
// a read and the result of confirmMissingObject.
func isLost(failure, confirmed error) bool {
	if _, isMissing := errors.AsType[*coldread.Missing](failure); !isMissing {
		isCorrupt := errors.Is(failure, storage.ErrCorrupt) || errors.Is(failure, storage.ErrDamaged)
		return isCorrupt && !errors.Is(failure, storage.ErrUnavailable)
	}
	final, ok := errors.AsType[*rpc.Error](confirmed)
	return ok && final.Reason == v1.Reason_DATA_CORRUPT
}
