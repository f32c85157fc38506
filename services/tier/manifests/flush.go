package manifests

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
)

// Flush writes the policies, the schemas, and the tombstones of all topics that were deleted before
// the call, to the default bucket and to those that policies name. It updates their manifests of
// topics that now use another bucket, or have no policy. It also tries the former buckets, which
// may no longer exist. Errors: storage.ErrUnavailable, or those of manifest.Write.
func (s *Service) Flush(ctx context.Context) error {
	st, err := s.deps.ControlPlane.ReadState(ctx)
	if err != nil {
		return err
	}
	all, err := s.deps.ControlPlane.ReadAll(ctx) // also so that the cache has every deletion
	if err != nil {
		return err
	}
	// These come before the policies, which no longer name their buckets.
	if err := s.flushOrphans(ctx, all); err != nil {
		return fmt.Errorf("write the manifests of topics without a policy: %w", buckets.ToStorageError(err))
	}
	current := []string{s.topics.Bucket}
	var former []string
	for _, url := range s.otherBuckets(st) {
		if s.isInUse(st, st.Location(url)) {
			current = append(current, url)
		} else {
			former = append(former, url)
		}
	}
	for _, url := range current {
		if err := s.flushBucket(ctx, url); err != nil {
			return fmt.Errorf("write the policies and deletions to bucket %s: %w", url, buckets.ToStorageError(err))
		}
	}
	callCtx, cancel := context.WithTimeout(ctx, trimTimeout)
	defer cancel()
	for _, url := range former {
		if err := s.flushBucket(callCtx, url); err != nil {
			s.log.WarnContext(ctx, "failed to record deletions in a former bucket; will retry",
				"bucket", url, "error", err)
		}
	}
	return nil
}

// isInUse reports whether a bucket is the default one, or is named by a policy.
func (s *Service) isInUse(st *root.State, at root.Location) bool {
	names := func(p root.NamedPolicy) bool { return st.Location(p.TieringBucket) == at }
	return at == st.Location(s.topics.Bucket) || slices.ContainsFunc(st.Policies, names)
}

// flushOrphans updates the manifests of topics without a policy in the default bucket. It skips the
// current ones, so that a flush which times out and is repeated makes progress.
func (s *Service) flushOrphans(ctx context.Context, all *metadata.Catalog) error {
	var unbound []*metadata.Topic
	url := ""
	for t := range all.Topics() {
		if p := s.topics.Policy(t); !p.Resolved {
			unbound, url = append(unbound, t), p.Bucket
		}
	}
	if url == "" || s.topics.Paused() || s.buckets.ClaimLost(url) {
		return nil
	}
	b, listed, err := s.listManifests(ctx, url)
	if err != nil {
		return err
	}
	versions := map[storage.TopicUID]uint64{}
	for _, ref := range listed {
		versions[ref.Topic] = ref.Version
	}
	var writes each.ErrGroup
	writes.SetLimit(workersPerBucket)
	for _, t := range unbound {
		writes.Go(func() error {
			callCtx, cancel := context.WithTimeout(ctx, trimTimeout) // a former bucket may no longer exist
			defer cancel()
			if version := versions[t.UID]; version >= t.MetaVersion ||
				(version == 0 && !s.isOrphaned(callCtx, t, map[root.Location]manifestState{})) {
				return nil
			}
			return s.updateManifest(ctx, b, t)
		})
	}
	return writes.Wait()
}

func (s *Service) flushBucket(ctx context.Context, url string) error {
	if url == "" || s.buckets.ClaimLost(url) {
		return nil
	}
	b, listed, err := s.listManifests(ctx, url)
	if err != nil {
		return err
	}
	if err := s.flushTopics(ctx, b, url, listed); err != nil {
		return err
	}
	return s.flushCluster(ctx, b, url)
}

// listManifests opens a bucket, and lists the newest manifest of each topic in it.
func (s *Service) listManifests(ctx context.Context, url string) (*buckets.Bucket, []manifest.Ref, error) {
	b, err := s.buckets.Get(ctx, url)
	if err != nil {
		return nil, nil, err
	}
	listed, err := manifest.ListNewest(ctx, b, s.buckets.Cluster, storage.TopicUID{}, 0)
	return b, listed, err
}

// flushTopics replaces the listed manifests of topics that were deleted, or have left the bucket.
func (s *Service) flushTopics(ctx context.Context, b *buckets.Bucket, url string, listed []manifest.Ref) error {
	var writes each.ErrGroup
	writes.SetLimit(workersPerBucket)
	// The work follows from the bucket's listing, because a restore sees only that. Each manifest
	// of a deleted topic must be followed by a tombstone, or the topic would return (INV-F3).
	for _, ref := range listed {
		if write := s.prepareTombstone(ctx, b, ref); write != nil {
			writes.Go(write)
		} else if t, ok := s.topics.CachedTopicByUID(ref.Topic); ok && s.isLeftBehind(t, url, ref) {
			writes.Go(func() error { return s.updateManifest(ctx, b, t) })
		}
	}
	return writes.Wait()
}

// flushCluster writes the schemas, the brokers, the rights, the users and the policies.
func (s *Service) flushCluster(ctx context.Context, b *buckets.Bucket, url string) error {
	if err := s.verifySchemas(ctx, b, s.deps.ControlPlane.CachedSchemas()); err != nil {
		return err
	}
	if url == s.topics.Bucket {
		if err := s.repairBrokers(ctx, b); err != nil {
			return err
		}
	}
	if url == s.topics.Bucket && s.topics.CachedState().Access.Version() > 0 {
		if err := s.writeRights(ctx, b); err != nil { // a delayed PUT can have left an older version
			return err
		}
	}
	if url == s.findUsersBucket(s.topics.CachedState()) {
		if err := s.writeUsers(ctx, b); err != nil {
			return err
		}
	}
	return s.WriteCluster(ctx, url)
}

// isLeftBehind reports whether ref is an outdated manifest in a bucket that the topic has left. A
// restore from there would lack the topic's newer segments, and could not know it (INV-F3).
func (s *Service) isLeftBehind(t *metadata.Topic, url string, ref manifest.Ref) bool {
	return ref.Version < t.MetaVersion && !s.topics.Paused() &&
		s.topics.Location(s.topics.Policy(t).Bucket) != s.topics.Location(url)
}

// updateManifest writes a topic's current manifest to b, unless the topic is no longer active.
func (s *Service) updateManifest(ctx context.Context, b *buckets.Bucket, t *metadata.Topic) error {
	t, err := s.readTopic(ctx, t.Name, t.UID)
	if errors.Is(err, storage.ErrTopicNotFound) {
		return nil
	}
	if err != nil {
		return err
	}
	return s.writeManifest(ctx, b, t)
}
