package sweep

import (
	"context"
	"errors"
	"fmt"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// PurgeBuckets deletes the obsolete objects and multipart uploads of a topic with an erasure from
// all buckets, without a grace period. With giveUp, it counts a failing bucket that the topic does
// not use instead of returning its error, because such a bucket may have been deleted. For an
// undeleted topic, it fails until the objects of the deleted one are gone: with a *WaitError if
// nothing is wrong.
func (s *Service) PurgeBuckets(
	ctx context.Context, t *metadata.Topic, giveUp bool,
) (left compaction.Remains, err error) {
	used := map[string]bool{s.topics.Location(s.topics.Policy(t).Bucket).URL: true}
	for seg := range topics.SealedSegments(t) {
		if at := seg.Location(); at != nil && at.Origin == nil {
			used[s.topics.Location(at.Bucket).URL] = true
		}
	}
	copies, err := s.ListDeletedCopies(ctx, t)
	if err != nil {
		return left, err
	}
	hasCopy := false
	// The metadata does not list obsolete objects, and the topic may have changed its bucket. Any
	// bucket that the cluster has claimed can therefore hold an erased value (INV-K4).
	for _, url := range s.buckets.Claimed() {
		kept, failure := s.purgeBucket(ctx, url, t.UID)
		left.KeptObjects += uint32(kept)
		if failure == nil {
			failure = s.checkCopiesGone(ctx, url, copies)
		}
		switch {
		case errors.Is(failure, errCopyRemains):
			hasCopy = true
		case failure != nil && giveUp && !used[url]:
			s.log.WarnContext(ctx, "an erasure cannot search a bucket",
				"topic", t.Name, "bucket", url, "error", failure)
			left.UnreachedBuckets++
		case failure != nil:
			err = errors.Join(err, fmt.Errorf("bucket %s: %w", url, failure))
		}
	}
	if err == nil && hasCopy {
		err = s.explainRemaining(copies)
	}
	return left, err
}

func (s *Service) purgeBucket(ctx context.Context, url string, topic storage.TopicUID) (kept int, _ error) {
	if s.topics.CachedState().Claim(url).Epoch == 0 {
		return 0, nil // configured, but never written to
	}
	b, o, err := s.prepareSweep(ctx, url, false)
	if err != nil {
		return 0, err
	}
	o.Purge = true
	w, prefix := &sweeper{b: b, o: o}, tiering.TopicPrefix(o.Cluster, topic)
	err = w.sweepUploads(ctx, prefix)
	if err == nil {
		err = objectstore.Each(ctx, b, prefix, func(info objectstore.Info) error { return w.sweepSegment(ctx, info) })
	}
	if err == nil {
		err = w.flushDeletes(ctx)
	}
	if failed := w.out.Failed.First; err == nil && len(failed) > 0 {
		err = fmt.Errorf("cannot delete %s: %s: %w", failed[0].Key, failed[0].Why, storage.ErrUnavailable)
	}
	return w.out.Unknown.Count + w.out.Unparsable.Count + w.lent, err
}
