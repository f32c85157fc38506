package manifests

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
)

// movedPage is how many topics of a moved bucket share one listing and one timeout.
const movedPage = 256

// flushMovedBuckets flushes the destination of each bucket move. A topic that was deleted between
// the copy and the move has its tombstone only in the source, and no scan visits it again. A
// restore from the destination would revive it (INV-F3).
//
// The bucket's listing shows which tombstones it has. A retry or a new leader thus writes only the
// missing ones, and needs no stored progress.
func (s *Service) flushMovedBuckets(ctx context.Context, _ storage.TopicUID) {
	st := s.topics.CachedState()
	var failed error
	for _, url := range append([]string{s.topics.Bucket}, s.otherBuckets(st)...) {
		at := st.Location(url)
		if at.Moves == 0 || s.syncer.flushed[at] || s.checkAvailable(ctx, at) != nil {
			continue
		}
		err := s.flushMovedBucket(ctx, url)
		s.syncer.flushed[at] = err == nil
		s.failures.observe(backup{kind: ofDeletions, in: at}, err)
		failed = errors.Join(failed, err)
	}
	s.warn(ctx, syncFailure, "deletions", failed)
}

func (s *Service) flushMovedBucket(ctx context.Context, url string) (err error) {
	// Either this read sees a deletion, or the deletion's WriteTombstone sees the move.
	all, err := s.deps.ControlPlane.ReadAll(ctx)
	if err != nil {
		return err
	}
	finalVersions := map[storage.TopicUID]uint64{}
	for _, d := range all.ListDeletions() {
		finalVersions[d.UID] = d.FinalVersion
	}
	isTombstone := func(ref manifest.Ref) bool {
		final, isDeleted := finalVersions[ref.Topic]
		return isDeleted && ref.Version >= final
	}
	b, err := s.buckets.Get(ctx, url)
	if err != nil {
		return err
	}
	defer func() { b.FormerTopics.Observe(time.Now(), err) }()
	var after storage.TopicUID
	for {
		after, err = s.flushMovedPage(ctx, b, url, after, isTombstone)
		if err != nil || after.IsZero() {
			return err
		}
	}
}

// flushMovedPage flushes the topics that follow a UID, and returns the last of them. If there are
// none, it flushes the cluster's metadata, and returns zero.
func (s *Service) flushMovedPage(
	ctx context.Context, b *buckets.Bucket, url string, after storage.TopicUID, isTombstone func(manifest.Ref) bool,
) (last storage.TopicUID, _ error) {
	ctx, cancel := context.WithTimeout(ctx, formerBucketTimeout) // it must not hold up the other buckets
	defer cancel()
	listed, err := manifest.ListNewest(ctx, b, s.buckets.Cluster, after, movedPage)
	if err != nil {
		return last, err
	}
	if len(listed) == 0 {
		return last, s.flushCluster(ctx, b, url)
	}
	last = listed[len(listed)-1].Topic
	return last, s.flushTopics(ctx, b, url, slices.DeleteFunc(listed, isTombstone))
}
