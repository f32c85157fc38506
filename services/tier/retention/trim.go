package retention

import (
	"context"
	"errors"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
)

// Expired counts the segments that are deleted as a whole, and all offsets that readers lose.
type Expired struct {
	Segments       int
	Bytes, Offsets uint64
}

// Bound selects the segments that were sealed before Time or, if Offsets is not nil, those that are
// entirely below the offset of their range.
type Bound struct {
	Time    storage.Time
	Offsets map[storage.RangeID]storage.Offset
	// IsExact also hides the remaining records below Offsets, which must all be committed.
	IsExact bool
	// IsKafka means that a Kafka client has named the offsets, and expects them as the new starts.
	IsKafka bool
	// Prepare, if not nil, must succeed before the start of a range is advanced.
	Prepare func(ctx context.Context, t *metadata.Topic, r *metadata.Range, start storage.Offset) error
}

// covers reports whether it selects a segment of r with this seal time and end.
func (b Bound) covers(r *metadata.Range, sealed storage.Time, next storage.Offset) bool {
	if b.Offsets == nil {
		return sealed < b.Time
	}
	return next <= max(b.Offsets[r.ID], r.FirstVisible())
}

// rangeTrim is the plan for one range.
type rangeTrim struct {
	keepsTable bool // the producer table must outlive the trim

	Expired
	id      storage.RangeID
	start   storage.Offset
	trimmed storage.Offset // 0 unless records after start must be hidden
}

// ExpireBefore deletes what a bound selects from the front of each range.
// t must come from a linearizable read. If a page is unreadable, nothing is deleted.
func (s *Service) ExpireBefore(
	ctx context.Context, t *metadata.Topic, before Bound, dryRun bool,
) (total Expired, err error) {
	for {
		var plans []rangeTrim
		for _, r := range t.Ranges() {
			plan, err := s.planTrim(ctx, t, r, before)
			if err != nil {
				return total, err
			}
			if before.IsExact {
				plan.hideRest(r, before)
			}
			if plan.start > r.Start || plan.trimmed > 0 {
				plans = append(plans, plan)
			}
		}
		for _, plan := range plans {
			if !dryRun {
				if err = s.applyTrim(ctx, t, plan, before); err != nil {
					break
				}
			}
			total = Expired{total.Segments + plan.Segments, total.Bytes + plan.Bytes, total.Offsets + plan.Offsets}
		}
		if !errors.Is(err, storage.ErrConflict) {
			return total, err
		}
		// Entries were folded in between. The ranges that are done yield no plan again.
		now, readErr := s.deps.ControlPlane.ReadTopic(ctx, t.Name)
		if readErr != nil {
			return total, readErr
		}
		if now.UID != t.UID || now.MetaVersion == t.MetaVersion {
			return total, err
		}
		t, err = now, nil
	}
}

func (s *Service) applyTrim(ctx context.Context, t *metadata.Topic, plan rangeTrim, before Bound) error {
	if plan.start > t.Range(plan.id).Start {
		if err := s.deleteSegments(ctx, t, plan, before); err != nil {
			return err
		}
	}
	if plan.trimmed == 0 {
		return nil
	}
	_, err := s.deps.ControlPlane.Tier(ctx,
		&metadata.TrimRange{TopicName: t.Name, Range: plan.id, Before: plan.trimmed})
	return err
}

func (s *Service) deleteSegments(ctx context.Context, t *metadata.Topic, plan rangeTrim, before Bound) error {
	if before.Prepare != nil {
		if err := before.Prepare(ctx, t, t.Range(plan.id), plan.start); err != nil {
			return err
		}
	}
	s.log.InfoContext(ctx, "trimming a range", "topic", t.Name, "range", plan.id.String(), "start", uint64(plan.start))
	return s.AdvanceStart(ctx, t, plan.id, plan.start)
}

func (s *Service) planTrim(ctx context.Context, t *metadata.Topic, r *metadata.Range, before Bound) (rangeTrim, error) {
	plan := rangeTrim{id: r.ID, start: r.Start, keepsTable: before.IsKafka || topics.FindLanes(t, r) != nil}
	for _, seg := range r.Closed {
		if seg.DeleteTime() != 0 || plan.take(r, seg, before) {
			continue
		}
		if f := seg.Folded(); f == nil || !before.covers(r, f.FirstSeal, seg.Base+1) {
			break
		}
		page, err := s.deps.ReadPage(ctx, seg)
		if err != nil {
			return plan, err
		}
		for i := range page.Len() {
			if !plan.take(r, page.At(i), before) {
				break
			}
		}
		break
	}
	return plan, nil
}

// take adds an entry to the plan, unless it holds a segment that the bound does not select.
func (p *rangeTrim) take(r *metadata.Range, seg *metadata.Segment, before Bound) bool {
	if !seg.End.Holds(seg.Base) {
		return true
	}
	if !before.covers(r, seg.SealTime, seg.End.Next()) {
		return false
	}
	if p.keepsTable && r.State != metadata.RangeSealed && seg.End == r.SealedEnd && seg.HasOnlyControls() {
		return false // it holds only the producer table, which would be written to yet another segment
	}
	p.Segments += max(1, seg.CountWithData()) // a lost segment has offsets but no data
	p.Bytes += seg.DataBytes
	p.start = seg.End.Next()
	visible := uint64(p.start - min(p.start, max(seg.Base, r.FirstVisible())))
	if c := seg.Compacted(); c != nil {
		visible = min(visible, c.Records)
	}
	p.Offsets += visible
	return true
}

// hideRest adds the offsets below the bound whose segments stay.
func (p *rangeTrim) hideRest(r *metadata.Range, before Bound) {
	from, to := max(p.start, r.FirstVisible()), before.Offsets[r.ID]
	if to <= from {
		return
	}
	seg := r.SegmentAt(from)
	isOnlyTable := seg != nil && seg != r.Open && seg.End.Next() >= to && seg.HasOnlyControls()
	if isOnlyTable && !before.IsKafka {
		return // consumers would get a gap although they have missed no record
	}
	p.trimmed = to
	p.Offsets += uint64(to - from)
}
