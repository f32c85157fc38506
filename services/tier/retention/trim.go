package retention

import (
	"context"
	"errors"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
)

// Expired counts segments that are deleted.
type Expired struct {
	Segments       int
	Bytes, Offsets uint64
}

// Bound selects the segments that were sealed before Time or, if KafkaOffsets is not nil, those
// that are entirely below the offset that it has for their partition.
type Bound struct {
	Time         storage.Time
	KafkaOffsets map[int32]int64
	// Prepare, if not nil, must succeed before the start of a range is advanced.
	Prepare func(ctx context.Context, t *metadata.Topic, r *metadata.Range, start storage.Offset) error
}

// covers reports whether it selects a segment of r with this seal time and end.
func (b Bound) covers(r *metadata.Range, sealed storage.Time, next storage.Offset) bool {
	if b.KafkaOffsets == nil {
		return sealed < b.Time
	}
	return r.Partition.OffsetOf(next) <= b.KafkaOffsets[r.Partition.Number]
}

// rangeTrim is the plan for one range.
type rangeTrim struct {
	keepsTable bool // the producer table must outlive the trim

	Expired
	id    storage.RangeID
	start storage.Offset
}

// ExpireBefore advances each range's start offset past the segments that a bound selects.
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
			if plan.start > r.Start {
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
		converted := before.KafkaOffsets != nil && now.Partitions.Count == 0 // its new ranges have no offsets
		if now.UID != t.UID || converted || now.MetaVersion == t.MetaVersion {
			return total, err
		}
		t, err = now, nil
	}
}

func (s *Service) applyTrim(ctx context.Context, t *metadata.Topic, plan rangeTrim, before Bound) error {
	if before.Prepare != nil {
		if err := before.Prepare(ctx, t, t.Range(plan.id), plan.start); err != nil {
			return err
		}
	}
	s.log.InfoContext(ctx, "trimming a range", "topic", t.Name, "range", plan.id.String(), "start", uint64(plan.start))
	return s.AdvanceStart(ctx, t, plan.id, plan.start)
}

func (s *Service) planTrim(ctx context.Context, t *metadata.Topic, r *metadata.Range, before Bound) (rangeTrim, error) {
	plan := rangeTrim{id: r.ID, start: r.Start, keepsTable: before.KafkaOffsets != nil || topics.FindLanes(t, r) != nil}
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
	if c := seg.Compacted(); c != nil {
		p.Offsets += c.Records
	} else {
		p.Offsets += uint64(seg.End.Next() - seg.Base)
	}
	p.start = seg.End.Next()
	return true
}
