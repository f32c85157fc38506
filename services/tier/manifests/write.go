package manifests

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/claim"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// EnsureManifest makes sure that b has a manifest with seg's range, and with its loss if it has
// one. A restore needs it to interpret the object, so it must precede the upload. The topic's
// coordinator has usually written it already; the uploader calls this to avoid depending on another
// broker.
func (s *Service) EnsureManifest(
	ctx context.Context, b *buckets.Bucket, t *metadata.Topic, seg *metadata.Segment,
) error {
	if err := s.ensureSchemas(ctx, b); err != nil {
		return err
	}
	isKnown := func() bool { return b.ManifestRanges.Has(seg.ID.Range) && b.ManifestRanges.HasRoles(t) }
	if seg.Loss() == nil && isKnown() {
		return nil
	}
	if seg.Loss() == nil { // the first uploads of a topic start together, and need only one manifest
		wrote := false
		_, err, _ := s.ensuring.Do(t.UID.String()+b.URL, func() (any, error) {
			wrote = true
			return nil, s.writeForUpload(ctx, b, t, seg)
		})
		if wrote || (err == nil && isKnown()) {
			return err
		}
	}
	return s.writeForUpload(ctx, b, t, seg)
}

func (s *Service) writeForUpload(
	ctx context.Context, b *buckets.Bucket, t *metadata.Topic, seg *metadata.Segment,
) error {
	now, err := s.deps.ControlPlane.ReadTopic(ctx, t.Name)
	if draining := s.topics.Draining(t.UID); draining != nil { // it no longer has the name
		now, err = draining, nil
	}
	if err != nil {
		return buckets.ClusterError{Err: err}
	}
	if now.Range(seg.ID.Range) == nil {
		return fmt.Errorf("manifest of topic %s: the topic was deleted and recreated: %w",
			t.Name, storage.ErrTopicNotFound)
	}
	err = s.writeManifest(ctx, b, now)
	if errors.Is(err, storage.ErrNewerFormat) {
		return nil // a newer build has written this version
	}
	if err != nil { // not wrapped, so the caller cannot mistake it for a corrupt replica or a superseded upload
		return fmt.Errorf("cannot write the topic's manifest: %w: %s", storage.ErrUnavailable, err.Error())
	}
	return nil
}

// writeManifest writes t's manifest to b. t must come from a linearizable read, or be deleted.
func (s *Service) writeManifest(ctx context.Context, b *buckets.Bucket, t *metadata.Topic) error {
	m := FromTopic(s.buckets.Cluster, t)
	first := !slices.ContainsFunc(t.Ranges(), func(r *metadata.Range) bool { return b.ManifestRanges.Has(r.ID) })
	if first {
		beyond, err := manifest.HighestAbove(ctx, b, m.Ref())
		if err != nil {
			return err
		}
		if err := s.relinquishIfRolledBack(ctx, b, t, beyond); err != nil {
			return err
		}
	}
	err := manifest.WriteOrRepair(ctx, b, m)
	if errors.Is(err, storage.ErrConflict) {
		return errors.Join(err, s.relinquishIfRolledBack(ctx, b, t, t.MetaVersion+1))
	}
	if first && t.State != metadata.TopicDeleting { // a write that has failed may have been stored too
		err = cmp.Or(s.recordIfDeleted(ctx, b, t.Name, m.Ref()), err)
	}
	if err == nil {
		b.ManifestRanges.Add(t)
	}
	return err
}

// recordIfDeleted follows a topic's first manifest in a bucket with a tombstone, if the topic was
// deleted meanwhile. WriteTombstone skips former buckets without a manifest. Either it sees the
// manifest, or this read sees the deletion (INV-F3).
func (s *Service) recordIfDeleted(ctx context.Context, b *buckets.Bucket, name string, ref manifest.Ref) error {
	if _, err := s.readTopic(ctx, name, ref.Topic); !errors.Is(err, storage.ErrTopicNotFound) {
		return err
	}
	if write := s.prepareTombstone(ctx, b, ref); write != nil {
		return write()
	}
	return nil
}

// prepareTombstone returns a function that records a deletion after the manifest ref, or nil if the
// cache does not show the topic as deleted.
func (s *Service) prepareTombstone(ctx context.Context, b *buckets.Bucket, ref manifest.Ref) func() error {
	if t, ok := s.topics.CachedTopicByUID(ref.Topic); ok && t.State == metadata.TopicDeleting {
		return func() error { return manifest.Write(ctx, b, FromTopic(s.buckets.Cluster, t)) }
	}
	if _, err := s.topics.CachedActiveTopic(ref.Topic); !errors.Is(err, storage.ErrTopicNotFound) {
		return nil
	}
	return func() error { // its removal may have given up on the bucket
		if err := manifest.EnsureTombstone(ctx, b, ref); !errors.Is(err, storage.ErrCorrupt) {
			return err
		}
		return nil // no restore can read the topic either
	}
}

// relinquishIfRolledBack relinquishes a bucket whose manifest version is ahead of the topic's,
// which means that the cluster was rolled back. Restores use the highest version, so they would
// ignore new manifests. Claims miss this case if no broker restarted after the snapshot.
func (s *Service) relinquishIfRolledBack(
	ctx context.Context, b *buckets.Bucket, t *metadata.Topic, version uint64,
) error {
	if version <= t.MetaVersion {
		return nil
	}
	if t.IsDraining() { // it comes from the cache, and every later manifest is a tombstone too
		return nil
	}
	now, err := s.deps.ControlPlane.ReadTopic(ctx, t.Name)
	if err != nil || now.UID != t.UID || now.MetaVersion >= version { // it has changed since it was read
		return err
	}
	b.Relinquish()
	s.log.ErrorContext(ctx, "stopped writing to the bucket", "bucket", b.URL, "topic", t.Name,
		"version", now.MetaVersion, "there", version, "reason", claim.ErrTaken, "what_to_do", claim.Help)
	return claim.TakenError(b.URL)
}

// CheckRollback relinquishes a bucket if any topic has a newer manifest there than in this cluster.
// It lets a reclaim fail immediately instead of at the next manifest write. Errors:
// storage.ErrConflict, storage.ErrUnavailable.
func (s *Service) CheckRollback(ctx context.Context, b *buckets.Bucket) error {
	bucketVersions := map[storage.TopicUID]uint64{}
	err := objectstore.Each(ctx, b, manifest.Prefix(s.buckets.Cluster), func(o objectstore.Info) error {
		if r, err := manifest.ParseKey(s.buckets.Cluster, o.Key); err == nil && !r.Topic.IsZero() {
			bucketVersions[r.Topic] = max(bucketVersions[r.Topic], r.Version)
		}
		return nil
	})
	if err != nil {
		return buckets.ToStorageError(err)
	}
	for uid, version := range bucketVersions {
		t := s.topics.Active(uid)
		if t == nil {
			continue
		}
		if err := s.relinquishIfRolledBack(ctx, b, t, version); errors.Is(err, claim.ErrTaken) {
			return fmt.Errorf("topic %s has newer metadata in %s than in this cluster, "+
				"so the bucket cannot be reclaimed: %w", t.Name, b.URL, err)
		} else if err != nil && !errors.Is(err, storage.ErrTopicNotFound) {
			return err
		}
	}
	return nil
}
