package retention

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/workqueue"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
)

// Expired counts the segments that are deleted as a whole, and all offsets that readers lose.
type Expired struct {
	Segments       int
	Bytes, Offsets uint64
	// Hidden counts the offsets that stay stored although no reader gets them.
	Hidden uint64
}

func (e *Expired) add(more Expired) {
	e.Segments += more.Segments
	e.Bytes += more.Bytes
	e.Offsets += more.Offsets
	e.Hidden += more.Hidden
}

// Bound selects the records that a trim deletes.
type Bound struct {
	// Offsets has the first offset that stays in each range. The records below it must all be
	// committed. Those that share a segment with later records are hidden.
	Offsets map[storage.RangeID]storage.Offset
	// SkipsPages leaves a folded entry that is selected in part to deleteHidden.
	SkipsPages bool
	// IsKafka means that a Kafka client has named the offsets, and expects them as the new starts.
	IsKafka bool
	// Prepare, if not nil, must succeed before the start of a range is advanced.
	Prepare func(ctx context.Context, t *metadata.Topic, r *metadata.Range, start storage.Offset) error
}

// covers reports whether it selects all records of r below next.
func (b Bound) covers(r *metadata.Range, next storage.Offset) bool {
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

// maxConcurrentTrims limits the ranges that are trimmed at a time.
const maxConcurrentTrims = 32

// ExpireBefore deletes what a bound selects from the front of each range. t must come from a
// linearizable read. If a page is unreadable, its records are hidden, and a dry run fails.
func (s *Service) ExpireBefore(
	ctx context.Context, t *metadata.Topic, before Bound, dryRun bool,
) (total Expired, _ error) {
	for {
		plans, err := s.planTrims(ctx, t, before, dryRun)
		if err != nil {
			return total, err
		}
		total.Hidden = 0
		// If the trim is interrupted, no key may have lost its newer records and kept older ones.
		for _, generation := range groupByGeneration(t, plans) {
			errs := make([]error, len(generation))
			if !dryRun {
				each.Run(len(generation), maxConcurrentTrims, func(i int) {
					errs[i] = s.applyTrim(ctx, t, generation[i], before)
				})
			}
			for i, plan := range generation {
				if errs[i] == nil {
					total.add(plan.Expired)
				}
			}
			if err = cmp.Or(errs...); err != nil {
				break
			}
		}
		if !errors.Is(err, storage.ErrConflict) {
			return total, err
		}
		// Entries were folded in between. The ranges that are done yield empty plans.
		now, readErr := s.deps.ControlPlane.ReadTopic(ctx, t.Name)
		if readErr != nil {
			return total, readErr
		}
		if now.UID != t.UID || now.MetaVersion == t.MetaVersion {
			return total, err
		}
		t = now
	}
}

// planTrims returns a plan for each range, in the topic's order.
func (s *Service) planTrims(ctx context.Context, t *metadata.Topic, before Bound, dryRun bool) ([]rangeTrim, error) {
	ranges := t.Ranges()
	plans, errs := make([]rangeTrim, len(ranges)), make([]error, len(ranges))
	each.Run(len(ranges), maxConcurrentTrims, func(i int) {
		r, plan := ranges[i], &plans[i]
		var err error
		*plan, err = s.planTrim(ctx, t, r, before)
		if err != nil && dryRun { // a real trim continues, because deleteHidden retries the page
			errs[i] = fmt.Errorf("the segments that a trim of topic %s would delete cannot be counted, because a "+
				"page could not be read (%s): try again later, or trim without a preview (--yes): %w",
				t.Name, storage.Text(err), storage.ErrUnavailable)
		}
		plan.hideRest(r, before)
		plan.Hidden = uint64(max(plan.start, plan.trimmed, r.FirstVisible()) - plan.start)
	})
	return plans, cmp.Or(errs...)
}

// groupByGeneration puts the plan of each range into a later group than the plans of its ancestors.
func groupByGeneration(t *metadata.Topic, plans []rangeTrim) (groups [][]rangeTrim) {
	generations := make(map[storage.RangeID]int, len(plans))
	for _, plan := range plans { // a range follows its parents
		n := generations[plan.id]
		if n == len(groups) {
			groups = append(groups, nil)
		}
		groups[n] = append(groups[n], plan)
		for _, child := range t.Range(plan.id).Children {
			generations[child] = max(generations[child], n+1)
		}
	}
	return groups
}

// deleteHidden deletes the sealed segments whose records a trim has all hidden, and returns when
// the topic is due again. t can come from the cache, because no trim is ever undone.
func (s *Service) deleteHidden(ctx context.Context, t *metadata.Topic) storage.Time {
	next, hidden := storage.Never, Bound{}
	for _, r := range t.Ranges() {
		if r.Trimmed == 0 {
			continue
		}
		if s.topics.Paused() || s.topics.ClockFault() != "" {
			return workqueue.Again
		}
		plan, err := s.planTrim(ctx, t, r, hidden)
		// Producers can still retry, and the next segment loads their table from the last one.
		last := r.LastWithData()
		if last != nil && last.Base < plan.start && len(t.FindProducerTableUsers(r, nil)) > 0 {
			if expiry := last.SealTime.Add(storage.Time(s.topics.ProducerExpiry)); expiry > s.topics.Now() {
				plan.start = last.Base
				next = min(next, expiry)
			}
		}
		if err = cmp.Or(s.applyTrim(ctx, t, plan, hidden), err); err != nil {
			next = workqueue.Again
			if ctx.Err() == nil && !errors.Is(err, storage.ErrConflict) && s.warnings.Allow("hidden") {
				s.log.WarnContext(ctx, "failed to delete trimmed segments; will retry", "topic", t.Name, "error", err)
			}
		}
	}
	return next
}

// deleteHiddenEarly frees the local replicas that deleteHidden keeps only for their producer table,
// by writing that table again.
func (s *Service) deleteHiddenEarly(ctx context.Context, t *metadata.Topic) {
	if s.topics.Paused() || s.topics.ClockFault() != "" {
		return
	}
	for _, r := range t.Ranges() {
		last := r.LastWithData()
		isHidden := last != nil && last.DeleteTime() == 0 && last.End.Next() <= r.Trimmed
		if !isHidden || last.HasOnlyControls() || !slices.Contains(last.Replicas, s.topics.Self) {
			continue
		}
		plan := rangeTrim{id: r.ID, start: last.End.Next()}
		err := s.applyTrim(ctx, t, plan, Bound{Prepare: s.deps.SaveProducers})
		if ctx.Err() != nil {
			return
		}
		if err != nil && !errors.Is(err, storage.ErrConflict) && s.warnings.Allow("hidden") {
			s.log.WarnContext(ctx, "failed to delete trimmed segments; will retry", "topic", t.Name, "error", err)
		}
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
			s.expireAllButLast(ctx, t, t.Range(plan.id), plan.start)
			return err
		}
	}
	s.log.InfoContext(ctx, "trimming a range", "topic", t.Name, "range", plan.id.String(), "start", uint64(plan.start))
	return s.AdvanceStart(ctx, t, plan.id, plan.start)
}

// planTrim selects whole segments. After an error, the plan ends before the unreadable page.
func (s *Service) planTrim(ctx context.Context, t *metadata.Topic, r *metadata.Range, before Bound) (rangeTrim, error) {
	plan := rangeTrim{id: r.ID, start: r.Start, keepsTable: before.IsKafka || topics.FindLanes(t, r) != nil}
	for _, seg := range r.Sealed {
		if seg.DeleteTime() != 0 || plan.take(r, seg, before) {
			continue
		}
		if seg.Folded() == nil || before.SkipsPages || !before.covers(r, seg.Base+1) {
			break
		}
		page, err := s.deps.Fold.ReadPage(ctx, seg)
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
	if !before.covers(r, seg.End.Next()) {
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
