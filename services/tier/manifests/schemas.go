package manifests

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
)

// registryTimeout is how long an upload waits for the metadata shard of the schema registry.
const registryTimeout = 2 * time.Second

// ensureSchemas precedes an upload, so that b has every schema that was registered before the
// segment was sealed (INV-Y2). While the registry's shard is unavailable, it takes those that this
// broker knows: the uploads of all other shards must not stop with it.
func (s *Service) ensureSchemas(ctx context.Context, b *buckets.Bucket) error {
	callCtx, cancel := context.WithTimeout(ctx, registryTimeout)
	defer cancel()
	t, err := s.deps.ControlPlane.ReadSchemas(callCtx)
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
		return nil, s.schemasIn(b).Write(ctx, t)
	})
	if err == nil {
		b.SchemasVersion.Store(t.Version())
	}
	return err
}

func (s *Service) schemasIn(b *buckets.Bucket) manifest.Schemas {
	return manifest.Schemas{Bucket: b, Cluster: s.buckets.Cluster}
}

// verifySchemas reads the backup of t, and writes it if it is missing or corrupt.
func (s *Service) verifySchemas(ctx context.Context, b *buckets.Bucket, t *registry.Table) error {
	if t.Version() == 0 {
		return nil
	}
	if err := s.schemasIn(b).WriteOrRepair(ctx, t); err != nil {
		b.SchemasVersion.Store(0) // so that uploads ask the bucket again
		return err
	}
	b.SchemasVersion.Store(t.Version())
	return nil
}

// syncSchemas verifies the registry's backup in every bucket after a change, and every
// RewriteInterval. It then prunes the old backups.
func (s *Service) syncSchemas(ctx context.Context) (failed error) {
	st, t := s.topics.CachedState(), s.deps.ControlPlane.CachedSchemas()
	if t.Version() == 0 || !s.topics.LeadsCluster() {
		return nil
	}
	for _, url := range append(s.otherBuckets(st), s.topics.Bucket) {
		if at := st.Location(url); url != "" && s.checkAvailable(ctx, at) == nil {
			failed = errors.Join(failed, s.syncSchemasTo(ctx, at, t))
		}
	}
	return failed
}

func (s *Service) syncSchemasTo(ctx context.Context, at root.Location, t *registry.Table) error {
	b, err := s.buckets.Get(ctx, at.URL)
	if err != nil {
		return err
	}
	last := s.syncer.schemas[at]
	if min(last.version, b.SchemasVersion.Load()) >= t.Version() && s.isRecent(last.at) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	err = s.verifySchemas(ctx, b, t)
	s.failures.observe(backup{kind: ofSchemas, in: at}, err)
	if err != nil {
		delete(s.syncer.schemas, at)
		b.FormerTopics.Trip(time.Now(), err)
		return err
	}
	s.syncer.schemas[at] = manifestState{version: t.Version(), at: time.Now()}
	return s.schemasIn(b).Prune(ctx, t) // the next check repeats a failed deletion
}
