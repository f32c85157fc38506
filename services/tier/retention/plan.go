package retention

import (
	"cmp"
	"context"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

type pageReader func(context.Context, *metadata.Segment) (metadata.Page, error)

// makePlan plans with the pages in which expiry ends. If one is unreadable, it returns the error
// together with a plan that is safe but expires less.
func makePlan(ctx context.Context, t *metadata.Topic, in tiering.Input, read pageReader) (tiering.Plan, error) {
	var first error
	in.ReadPage = func(id storage.SegmentID) []tiering.Segment {
		p, err := read(ctx, t.FoldedAt(id))
		first = cmp.Or(first, err)
		if err != nil {
			return nil
		}
		out := make([]tiering.Segment, p.Len())
		for i := range out {
			out[i] = topics.Segment(t, p.At(i), 0)
		}
		return out
	}
	plan := tiering.NewPlan(in)
	return plan, first
}

// Preview returns the actions that policy p would cause, including evictions after the uploads. It
// assumes a trusted clock, because an untrusted one only delays deletions. Errors: those of
// buckets.Buckets.Page.
func (s *Service) Preview(ctx context.Context, t *metadata.Topic, p tiering.Policy) (tiering.Plan, error) {
	in := s.topics.Input(t, s.topics.WithDefaults(p))
	in.ClockTrusted = true
	now, err := makePlan(ctx, t, in, s.deps.ReadPage)
	if err != nil {
		return now, err
	}
	var uploads []tiering.Action
	done := map[storage.SegmentID]bool{}
	for _, a := range now.Actions {
		if a.Kind == tiering.Upload {
			uploads, done[a.Segment] = append(uploads, a), true
		}
	}
	for _, r := range in.Ranges {
		for i := range r.Segments {
			s := &r.Segments[i]
			s.Tiered = s.Tiered || done[storage.SegmentID{Range: r.ID, Seq: s.Seq}]
		}
	}
	afterUploads, err := makePlan(ctx, t, in, s.deps.ReadPage)
	afterUploads.Actions = append(uploads, afterUploads.Actions...)
	return afterUploads, err
}

// AdvanceStart expires a range's segments before start, which must be the end of one of them. If
// that segment is folded, it first splits the folded entry. Errors: storage.ErrConflict (t is
// outdated; plan again), those of buckets.Buckets.Page, of Deps.SaveProducers, and of a proposal.
func (s *Service) AdvanceStart(ctx context.Context, t *metadata.Topic, r storage.RangeID, start storage.Offset) error {
	if lanes := topics.FindLanes(t, t.Range(r)); lanes != nil && lanes.Base < start && lanes.DeleteTime() == 0 {
		if err := s.deps.SaveProducers(ctx, t, t.Range(r), start); err != nil { // INV-X2
			s.expireAllButLast(ctx, t, t.Range(r), start)
			return err
		}
	}
	if err := s.deps.Fold.SplitAt(ctx, t, r, start); err != nil {
		return err
	}
	_, err := s.deps.ControlPlane.Tier(ctx, &metadata.AdvanceStart{
		TopicName: t.Name, Topic: t.UID, Range: r, Start: start, Time: s.topics.Now(),
	})
	return err
}

// expireAllButLast expires the segments before start, except the one with the producer table. They
// may be what fills the disk, so that the table could not be saved. The caller reports that.
func (s *Service) expireAllButLast(ctx context.Context, t *metadata.Topic, r *metadata.Range, start storage.Offset) {
	if last := r.LastWithData(); last != nil && r.Start < last.Base && last.Base < start {
		_ = s.AdvanceStart(ctx, t, r.ID, last.Base)
	}
}
