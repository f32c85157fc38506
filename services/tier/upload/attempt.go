package upload

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync/atomic"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// attempt is a running upload.
type attempt struct {
	segment storage.SegmentID
	number  atomic.Uint32 // 0 until it is reserved
	cancel  func()
}

// CancelObsolete cancels a topic's uploads that can no longer be recorded, and reports whether
// there were any.
func (s *Service) CancelObsolete(topic storage.TopicUID) (found bool) {
	for key := range s.attempts.Range {
		a, _ := key.(*attempt)
		name := metadata.Name{Segment: a.segment, Attempt: a.number.Load()}
		if why, _ := s.topics.ObsoleteReason(name); why != "" && a.segment.Range.Topic == topic {
			a.cancel()
			found = true
		}
	}
	return found
}

// source is a segment's file, including its footer.
type source struct {
	file   io.ReaderAt
	size   int64
	remote bool
}

// uploadAndRecord uploads a segment under a new key and records the object in the metadata.
func (s *Service) uploadAndRecord(
	ctx context.Context, b *buckets.Bucket, t *metadata.Topic, seg *metadata.Segment, p tiering.Policy,
	from source,
) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	running := &attempt{segment: seg.ID, cancel: cancel}
	s.attempts.Store(running, nil)
	defer s.attempts.Delete(running)
	// Only a successful command reserves the key. After an unknown outcome, the retry raises the
	// attempt again.
	claimed, err := s.deps.ControlPlane.Tier(ctx, &metadata.RaiseAttempt{
		TopicName: t.Name, Topic: t.UID, Segment: seg.ID, Expect: seg.Attempt, Renew: seg.Object != nil,
	})
	if err != nil {
		return buckets.ClusterError{Err: err}
	}
	running.number.Store(claimed.Attempt)
	if err := s.deps.EnsureManifest(ctx, b, t, claimed); err != nil {
		return err
	}
	end, bytes, digest := claimed.Remaining()
	out, err := Send(ctx, b, s.Throttle(ctx, from.file), from.size, Job{
		Cluster: s.buckets.Cluster, Name: tiering.Name{Segment: seg.ID, Base: seg.Base, Attempt: claimed.Attempt},
		End: end, Bytes: int64(bytes), Digest: digest, StorageClass: p.StorageClass, ReadOnce: from.remote,
		MD5: b.UsesMD5(), Verifying: s.verifying,
	})
	if err != nil {
		return err
	}
	if err := s.checkTargetUnchanged(ctx, b, p.Bucket); err != nil {
		return err
	}
	// The object is complete, but counts only once it is recorded. After a crash here, the next
	// upload raises the attempt, which makes this object obsolete.
	return s.recordObject(ctx, &metadata.MarkTiered{
		TopicName: t.Name, Topic: t.UID, Segment: seg.ID, Attempt: claimed.Attempt, DataBytes: bytes, Digest: digest,
		ObjectBytes: uint64(max(out.Bytes, int64(bytes)+1)), Bucket: b.URL, Time: s.topics.Now(),
	})
}

// checkTargetUnchanged returns storage.ErrConflict if tiering was paused or the bucket moved during
// the upload, because a move may have missed the new object.
func (s *Service) checkTargetUnchanged(ctx context.Context, b *buckets.Bucket, url string) error {
	st, err := s.deps.ControlPlane.ReadState(ctx)
	if err != nil {
		return buckets.ClusterError{Err: err}
	}
	now, err := s.buckets.Get(ctx, url)
	if err == nil && (now != b || st.TieringPaused) {
		err = fmt.Errorf("tiering was paused, or the bucket has moved, while the upload ran: %w", storage.ErrConflict)
	}
	return err
}

// recordObject proposes the idempotent cmd until it gets a definite result.
func (s *Service) recordObject(ctx context.Context, cmd *metadata.MarkTiered) error {
	for {
		_, err := s.deps.ControlPlane.Tier(ctx, cmd)
		if !errors.Is(err, storage.ErrUnavailable) && !errors.Is(err, storage.ErrOutcomeUnknown) {
			return err
		}
		if pause.For(ctx, recordPause) != nil {
			return fmt.Errorf("%w: %w", err, ctx.Err())
		}
	}
}

// Copy uploads a segment to b from its existing object, in any bucket.
func (s *Service) Copy(
	ctx context.Context, b *buckets.Bucket, t *metadata.Topic, seg *metadata.Segment, p tiering.Policy,
) error {
	file, err := s.buckets.Open(ctx, seg)
	if err != nil {
		return err
	}
	return s.uploadAndRecord(ctx, b, t, seg, p, source{file: file, size: int64(seg.Object.Bytes), remote: true})
}
