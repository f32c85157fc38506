package manifests

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/schema"
	"github.com/malachilog/malachi/storage/schema/registry"
	"github.com/malachilog/malachi/tiering/manifest"
)

// registryPatience is how long an upload waits for the metadata shard of the schema registry.
const registryPatience = 2 * time.Second

// ensureSchemas precedes an upload, so that b has every schema that was registered before the
// segment was sealed (INV-Y2). While the registry's shard is unavailable, it takes those that this
// broker knows: the uploads of all other shards must not stop with it.
func (s *Service) ensureSchemas(ctx context.Context, b *buckets.Bucket) error {
	if s.topics.CachedState().Level < schema.Level {
		return nil
	}
	hasty, cancel := context.WithTimeout(ctx, registryPatience)
	defer cancel()
	t, err := s.deps.ControlPlane.ReadSchemas(hasty)
	if err != nil {
		t = s.deps.ControlPlane.CachedSchemas()
	}
	if err := s.writeSchemas(ctx, b, t); err != nil { // not wrapped: see writeForUpload
		return fmt.Errorf("cannot back up the schema registry: %w: %s", storage.ErrUnavailable, err.Error())
	}
	return nil
}

// writeSchemas makes sure that b has t, or a newer state. A version has only one content, so t can
// be stale.
func (s *Service) writeSchemas(ctx context.Context, b *buckets.Bucket, t *registry.Table) error {
	if b.SchemasVersion.Load() >= t.Version() {
		return nil
	}
	_, err, _ := s.ensuring.Do(fmt.Sprint(t.Version(), " ", b.URL), func() (any, error) {
		return nil, manifest.Schemas{Bucket: b, Cluster: s.buckets.Cluster}.Write(ctx, t)
	})
	if err == nil {
		b.SchemasVersion.Store(t.Version())
	}
	return err
}

// syncSchemas backs up the registry to every bucket after it has changed, and prunes the old
// backups.
func (s *Service) syncSchemas(ctx context.Context) (failed error) {
	st, t := s.topics.CachedState(), s.deps.ControlPlane.CachedSchemas()
	if t.Version() == 0 || !s.topics.LeadsCluster() {
		return nil
	}
	for _, url := range append(s.otherBuckets(st), s.topics.Bucket) {
		at := st.Place(url)
		if url == "" || s.checkAvailable(ctx, at) != nil {
			continue
		}
		b, err := s.buckets.Get(ctx, url)
		if err == nil && (b.SchemasVersion.Load() < t.Version() || s.syncer.pruned[at] < t.Version()) {
			hasty, cancel := context.WithTimeout(ctx, time.Minute)
			if err = s.writeSchemas(hasty, b, t); err == nil {
				s.syncer.pruned[at] = t.Version() // the next change repeats a failed deletion
				err = manifest.Schemas{Bucket: b, Cluster: s.buckets.Cluster}.Prune(hasty, t)
			} else {
				b.FormerTopics.Observe(time.Now(), err)
			}
			cancel()
		}
		failed = errors.Join(failed, err)
	}
	return failed
}
