package audit

import (
	"context"
	"errors"
	"slices"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/upload"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/coldread"
)

// rewriteQueueSize bounds the rewrite queue. The next scrub finds any overflow.
const rewriteQueueSize = 256

// ScheduleRewrite queues an object whose batches are intact but whose header or footer is corrupt.
// It does not block.
func (s *Service) ScheduleRewrite(o coldread.Object) {
	select {
	case s.rewrites <- o.ID:
	default:
	}
}

// rewriteLoop rewrites queued objects from their own batches under a new key. It needs no local
// replica, and the old object serves reads until the new one is recorded. The next scrub retries
// failures.
func (s *Service) rewriteLoop(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case id := <-s.rewrites:
			jobs.Try(ctx, jobs.Topic(id.Range.Topic), func() {
				err := s.rewriteObject(ctx, id)
				if err != nil && ctx.Err() == nil && !errors.Is(err, storage.ErrConflict) {
					s.log.WarnContext(ctx, "failed to rewrite an object with a corrupt footer; "+
						"its records are still readable", "segment", id.String(), "error", err)
				}
			})
		}
	}
}

func (s *Service) rewriteObject(ctx context.Context, id storage.SegmentID) error {
	t := s.topics.Active(id.Range.Topic)
	if t == nil || s.topics.Paused() {
		return nil
	}
	seg := s.lookupTiered(ctx, id)
	if seg == nil || seg.Object.Origin != nil || seg.Outdated() {
		return nil // not ours, or about to be replaced or deleted
	}
	ctx, cancel := context.WithTimeout(ctx, upload.Timeout)
	defer cancel()
	b, err := s.buckets.ForSegment(ctx, seg)
	if err != nil {
		return err
	}
	if t, err = s.deps.Fold.Unfold(ctx, t, id, 1); err != nil {
		return err
	}
	if err := s.deps.Upload.Copy(ctx, b, t, seg, s.topics.Policy(t)); err != nil {
		return err
	}
	s.log.InfoContext(ctx, "rewrote an object with a corrupt footer", "segment", id.String(), "was", s.buckets.Key(seg))
	return nil
}

// HandleReadError requests a re-upload if err shows that the segment's object is corrupt.
func (s *Service) HandleReadError(ctx context.Context, seg *metadata.Segment, err error) {
	var damage *coldread.Damage
	if errors.As(err, &damage) {
		s.findings.setCorrupt(seg, true)
		s.log.ErrorContext(ctx, "an object is damaged", "segment", seg.ID.String(), "object", damage.Key,
			"position", damage.Pos, "copies", len(seg.Replicas), "error", damage.Reason)
		s.requestReupload(ctx, seg)
	}
}

// requestReupload removes a segment's object from the metadata, so that it is uploaded under a new
// key. It does so only if the local replica is valid; otherwise the bad object may be the only data
// left.
func (s *Service) requestReupload(ctx context.Context, seg *metadata.Segment) {
	t, ok := s.topics.CachedTopicByUID(seg.ID.Range.Topic)
	if !ok || !slices.Contains(seg.Replicas, s.topics.Self) || s.deps.Check(seg) != nil {
		return
	}
	_, err := s.deps.ControlPlane.Tier(ctx, &metadata.ForgetObject{
		TopicName: t.Name, Topic: t.UID, Segment: seg.ID, Attempt: seg.Object.Attempt,
	})
	if err != nil && !errors.Is(err, storage.ErrConflict) {
		s.log.WarnContext(ctx, "failed to remove a bad object from the metadata",
			"segment", seg.ID.String(), "error", err)
	}
}
