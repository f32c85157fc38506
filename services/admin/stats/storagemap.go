package stats

import (
	"cmp"
	"context"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

const (
	defaultIntervals, maxIntervals = 200, 1000
	// spanBudget is shared by the ranges in the window. Each gets at least one span.
	spanBudget = 8000
)

// GetStorageMap aggregates a topic's segments by range and time. It reads only the metadata, in
// which a page of folded segments is one entry, so its cost is bounded for any history.
func (s *Service) GetStorageMap(ctx context.Context, req *v1.GetStorageMapRequest) (*v1.GetStorageMapResponse, error) {
	if n := req.GetIntervals(); n < 0 || n > maxIntervals {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "intervals %d: want 1 to %d, or 0", n, maxIntervals)
	}
	if err := metadata.ValidTopicName(req.GetTopic()); err != nil {
		return nil, &rpc.Error{Reason: v1.Reason_INVALID_TOPIC_NAME, Cause: err}
	}
	t, err := s.deps.ReadTopic(ctx, req.GetTopic())
	if err != nil {
		return nil, err
	}
	ranges := t.Ranges()
	lifetimes, oldest, newest := findLifetimes(t.CreateTime, ranges)
	w := window{from: oldest, to: max(newest, storage.Time(time.Now().UnixNano()))}
	for to, given := range map[*storage.Time]*timestamppb.Timestamp{&w.from: req.GetFrom(), &w.to: req.GetTo()} {
		if given == nil {
			continue
		}
		if year := given.AsTime().Year(); !given.IsValid() || year < 1970 || year > 2200 {
			return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "from and to must be times from 1970 to 2200")
		}
		*to = storage.Time(given.AsTime().UnixNano())
	}
	if w.from > w.to {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "the window starts after its end: check from and to")
	}
	return mapRanges(ranges, lifetimes, w, int(cmp.Or(req.GetIntervals(), defaultIntervals))), nil
}

// window is a closed interval of time.
type window struct{ from, to storage.Time }

// forever is the end of an active range or an open segment.
const forever = storage.Time(1<<63 - 1)

func (w window) overlaps(other window) bool { return w.from <= other.to && other.from <= w.to }

func (w window) endTime() *timestamppb.Timestamp {
	if w.to == forever {
		return nil
	}
	return rpc.Timestamp(w.to)
}

// entries yields a range's retained entries with data. Their times never go backwards, even if the
// clocks of its primaries did.
func entries(r *metadata.Range, notBefore storage.Time) func(func(*metadata.Segment, window) bool) {
	return func(yield func(*metadata.Segment, window) bool) {
		previous := notBefore // the end of the previous entry, or 0
		for _, seg := range r.Sealed {
			start := seg.CreateTime
			if f := seg.Folded(); f != nil {
				start = cmp.Or(previous, f.FirstSeal)
			}
			start = max(previous, cmp.Or(start, previous, seg.SealTime))
			previous = max(start, seg.SealTime)
			if seg.DeleteTime() == 0 && seg.CountWithData() > 0 && !yield(seg, window{start, previous}) {
				return
			}
		}
		if r.Open != nil {
			yield(r.Open, window{max(previous, r.Open.CreateTime), forever})
		}
	}
}

// findReplaceTimes returns when ranges were split or merged, as far as that is known. An idle range
// has no segment to seal at that time, but the first segments of its children are opened at once.
func findReplaceTimes(ranges []*metadata.Range) map[storage.RangeID]storage.Time {
	replaced := map[storage.RangeID]storage.Time{}
	for _, r := range ranges {
		first := r.Open
		if len(r.Sealed) > 0 {
			first = r.Sealed[0]
		}
		if first == nil || first.ID.Seq != 0 || first.CreateTime == 0 {
			continue
		}
		for _, p := range r.Parents {
			replaced[p.Range] = min(cmp.Or(replaced[p.Range], forever), first.CreateTime)
		}
	}
	return replaced
}

// lifetime is when a range existed. Its entries do not start before parentsEnd.
type lifetime struct {
	window
	parentsEnd storage.Time
}

// findLifetimes returns the lifetime of each range, the start of the oldest retained segment, and
// the latest time in the metadata.
func findLifetimes(
	created storage.Time, ranges []*metadata.Range,
) (lifetimes map[storage.RangeID]lifetime, oldest, newest storage.Time) {
	lifetimes, oldest, newest = make(map[storage.RangeID]lifetime, len(ranges)), forever, created
	ends := findReplaceTimes(ranges) // raised to the last seal of a range or its ancestors
	for _, r := range ranges {
		var life lifetime
		for _, p := range r.Parents {
			life.parentsEnd = max(life.parentsEnd, ends[p.Range])
		}
		life.from, life.to = cmp.Or(life.parentsEnd, created), life.parentsEnd
		for _, w := range entries(r, life.parentsEnd) {
			life.from, oldest, newest = min(life.from, w.from), min(oldest, w.from), max(newest, w.from)
			if w.to != forever {
				life.to = w.to
			}
		}
		life.to = max(life.to, ends[r.ID])
		ends[r.ID], newest = life.to, max(newest, life.to)
		life.to = max(life.from, life.to)
		if len(r.Children) == 0 {
			life.to = forever
		}
		lifetimes[r.ID] = life
	}
	return lifetimes, min(oldest, newest), newest
}

func mapRanges(
	ranges []*metadata.Range, lifetimes map[storage.RangeID]lifetime, w window, intervals int,
) *v1.GetStorageMapResponse {
	// A range has spans only in the intervals in which it existed.
	width := 0.0
	for _, life := range lifetimes {
		if life.overlaps(w) {
			width += float64(min(life.to, w.to)-max(life.from, w.from)+1) / float64(w.to-w.from+1)
		}
	}
	step := (w.to-w.from)/storage.Time(max(1, min(intervals, int(spanBudget/max(1, width))))) + 1
	out := &v1.GetStorageMapResponse{From: rpc.Timestamp(w.from), To: rpc.Timestamp(w.to)}
	for _, r := range ranges {
		life := lifetimes[r.ID]
		if !life.overlaps(w) {
			continue
		}
		h := &v1.RangeHistory{
			Id: r.ID.String(), Seq: r.ID.Seq, Slice: &v1.KeySlice{Prefix: r.Slice.Prefix, Depth: uint32(r.Slice.Depth)},
			StartTime: rpc.Timestamp(life.from), EndTime: life.endTime(), Spans: mergeEntries(r, life, w, step),
		}
		for _, p := range r.Parents {
			h.Parents = append(h.Parents, p.Range.Seq)
		}
		out.Ranges = append(out.Ranges, h)
	}
	return out
}

// mergeEntries merges the entries in a window that end in the same interval of step.
func mergeEntries(r *metadata.Range, life lifetime, w window, step storage.Time) (spans []*v1.SegmentSpan) {
	var (
		span     *v1.SegmentSpan
		interval storage.Time
	)
	for seg, during := range entries(r, life.parentsEnd) {
		if !during.overlaps(w) {
			continue
		}
		// Intervals are aligned to the epoch, not to the window, so that spans are stable while it
		// moves.
		if span == nil || during.to/step != interval {
			span = &v1.SegmentSpan{
				FirstSegment: seg.ID.String(),
				StartTime:    rpc.Timestamp(during.from),
				Base:         uint64(seg.Base),
			}
			spans, interval = append(spans, span), during.to/step
		}
		if seg == r.Open {
			break
		}
		span.EndTime, span.End, span.Bytes = during.endTime(), new(uint64(seg.End)), span.Bytes+seg.DataBytes
		if seg.Compacted() != nil {
			span.Compacted++
		}
		switch n := uint64(seg.CountWithData()); {
		case seg.Object == nil && seg.Folded() == nil:
			span.Local += n
		case len(seg.Replicas) > 0:
			span.Uploaded += n
		default:
			span.Evicted += n
		}
	}
	return spans
}
