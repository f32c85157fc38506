package manifest

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
)

const (
	schemasSuffix = ".schemas"
	// keptSchemas is how many backups stay, so that the loss of one loses little.
	keptSchemas = 2
)

// EncodeSchemas returns the backup of a registry.
func EncodeSchemas(t *registry.Table) ([]byte, error) {
	return encodeFile(formatVersion, kindSchemas, t.ToProto())
}

// DecodeSchemas is the inverse of EncodeSchemas. Errors: storage.ErrCorrupt,
// storage.ErrNewerFormat.
func DecodeSchemas(file []byte) (*registry.Table, error) {
	var edit intrav1.SchemaEdit
	if err := decodeFile(file, kindSchemas, &edit); err != nil {
		return nil, err
	}
	t, err := registry.NewTable().ApplyEdit(&edit)
	if err != nil {
		return nil, corrupt("its contents")
	}
	return t, nil
}

// Schemas are the backups of a cluster's schema registry in a bucket. Each has the whole registry:
//
//	<cluster>/s1/<version>.schemas
type Schemas struct {
	Bucket  objectstore.Bucket
	Cluster storage.ClusterID
}

func (s Schemas) prefix() string { return s.Cluster.String() + "/s1/" }

func (s Schemas) key(version uint64) string {
	return fmt.Sprintf("%s%020d%s", s.prefix(), version, schemasSuffix)
}

// Write durably stores a registry, unless its version is there. Errors: objectstore's.
func (s Schemas) Write(ctx context.Context, t *registry.Table) error {
	key := s.key(t.Version())
	if exists, err := probeKey(ctx, s.Bucket, key); exists || err != nil { // every broker asks
		return err
	}
	file, err := EncodeSchemas(t)
	if err != nil {
		return err
	}
	opts := objectstore.SendOptions{PutOptions: objectstore.PutOptions{IfAbsent: true, Metadata: true}}
	_, err = objectstore.Send(ctx, s.Bucket, key, objectstore.ContentOf(file), opts)
	if objectstore.Exists(err) {
		return nil
	}
	return err
}

// WriteOrRepair is Write, but downloads an existing backup, and replaces it if it is corrupt.
func (s Schemas) WriteOrRepair(ctx context.Context, t *registry.Table) error {
	_, err := s.Read(ctx, t.Version())
	switch {
	case errors.Is(err, objectstore.ErrNotFound):
		return s.Write(ctx, t)
	case errors.Is(err, storage.ErrNewerFormat):
		return nil // a newer build has written this version
	case !isUndecodable(err):
		return err
	}
	file, err := EncodeSchemas(t)
	if err != nil {
		return err
	}
	return replaceFile(ctx, s.Bucket, s.key(t.Version()), file)
}

// List returns the versions in ascending order.
func (s Schemas) List(ctx context.Context) (versions []uint64, err error) {
	err = objectstore.Each(ctx, s.Bucket, s.prefix(), func(o objectstore.Info) error {
		digits := strings.TrimSuffix(strings.TrimPrefix(o.Key, s.prefix()), schemasSuffix)
		if version, err := strconv.ParseUint(digits, 10, 64); err == nil && s.key(version) == o.Key {
			versions = append(versions, version)
		}
		return nil
	})
	slices.Sort(versions)
	return versions, err
}

// Read returns one version. Errors: storage.ErrCorrupt, storage.ErrNewerFormat, objectstore's.
func (s Schemas) Read(ctx context.Context, version uint64) (t *registry.Table, _ error) {
	file, err := readFile(ctx, s.Bucket, s.key(version))
	if err == nil {
		t, err = DecodeSchemas(file)
	}
	if err == nil && t.Version() != version {
		err = corrupt("its version")
	}
	if err != nil {
		return nil, fmt.Errorf("backup %s: %w", s.key(version), err)
	}
	return t, nil
}

// ReadAll returns the readable ones of the listed versions, and a note on each damaged one. Errors:
// storage.ErrNewerFormat, objectstore's.
func (s Schemas) ReadAll(ctx context.Context, versions []uint64) (all []*registry.Table, notes []string, _ error) {
	for i, version := range versions {
		switch t, err := s.Read(ctx, version); {
		case err == nil:
			all = append(all, t)
		case errors.Is(err, storage.ErrCorrupt):
			notes = append(notes, "schemas may be missing: "+err.Error())
		case !errors.Is(err, objectstore.ErrNotFound):
			return nil, nil, err
		case i == len(versions)-1: // it was pruned for versions that the listing lacks
			return nil, nil, objectstore.Fail("read schemas", s.key(version), objectstore.ErrUnavailable,
				errors.New("the object is listed but was not found"))
		}
	}
	return all, notes, nil
}

// Prune deletes the old backups that have no ID beyond those of t, which must have been written.
func (s Schemas) Prune(ctx context.Context, t *registry.Table) error {
	versions, err := s.List(ctx)
	if err != nil {
		return err
	}
	for _, version := range versions[:max(0, slices.Index(versions, t.Version())+1-keptSchemas)] {
		old, err := s.Read(ctx, version)
		if err == nil && t.Knows(old) {
			err = s.Bucket.Delete(ctx, []string{s.key(version)})[0]
		}
		if err != nil && !errors.Is(err, objectstore.ErrNotFound) && !errors.Is(err, storage.ErrCorrupt) {
			return err
		}
	}
	return nil
}
