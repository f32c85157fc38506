package bucketurl

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"time"

	"github.com/malachilog/malachi/storage/vfs"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/cloudconfig"
	"github.com/malachilog/malachi/tiering/objectstore/dirstore"
	"github.com/malachilog/malachi/tiering/objectstore/retry"
)

// Bucket is an open bucket. Close it after all calls have returned.
type Bucket struct {
	objectstore.Bucket
	// Retry is the layer below the prefix, for its Stats.
	Retry   *retry.Bucket
	closers []io.Closer
	moved   func() bool // set for directories
	usesMD5 bool
}

// UsesMD5 reports whether a put computes objectstore.Content.MD5 if it is missing.
func (b *Bucket) UsesMD5() bool { return b.usesMD5 }

// Rules implements objectstore.Prober.
func (b *Bucket) Rules(ctx context.Context, prefix string) (objectstore.Rules, error) {
	return objectstore.RulesOf(ctx, b.Bucket, prefix)
}

// Versioned implements objectstore.Prober.
func (b *Bucket) Versioned(ctx context.Context) (bool, error) {
	return objectstore.IsVersioned(ctx, b.Bucket)
}

// PutDamaged implements objectstore.Prober.
func (b *Bucket) PutDamaged(ctx context.Context, key string) error {
	return objectstore.PutDamaged(ctx, b.Bucket, key)
}

// Watch registers a callback for every request; see retry.Bucket.Watch.
func (b *Bucket) Watch(seen func(op string, err error, took time.Duration)) { b.Retry.Watch(seen) }

// Moved reports whether the bucket's directory was moved or mounted over since it was opened.
func (b *Bucket) Moved() bool { return b.moved != nil && b.moved() }

// Close releases connections, locks and temporary files.
func (b *Bucket) Close() error {
	err := b.Retry.Close()
	for _, c := range b.closers {
		err = errors.Join(err, c.Close())
	}
	return err
}

// Opener opens buckets by URL. The zero value opens only directories.
type Opener struct {
	// Cloud, if not nil, opens the driver of a URL that is not a directory.
	Cloud func(context.Context, Target) (objectstore.Bucket, error)
	// Driver, if not nil, supplies the store of every URL, below the retries and the prefix.
	Driver func(context.Context, Target) (objectstore.Bucket, error)
}

// Open is Opener.Open for a directory.
func Open(ctx context.Context, raw string) (*Bucket, error) { return Opener{}.Open(ctx, raw) }

// OpenExisting is Opener.OpenExisting for a directory.
func OpenExisting(ctx context.Context, raw string) (*Bucket, error) {
	return Opener{}.OpenExisting(ctx, raw)
}

// OpenExisting is like Open, but returns objectstore.ErrNoBucket instead of initializing a
// directory.
func (o Opener) OpenExisting(ctx context.Context, raw string) (*Bucket, error) {
	t, err := Parse(raw)
	if err != nil {
		return nil, err
	}
	if t.Dir != nil {
		t.Dir.Existing = !t.Dir.ReadOnly
	}
	return o.openWithPrefix(ctx, t)
}

// Open opens a bucket with retries, deadlines and a concurrency limit. It sends no request.
// Errors are Parse's or objectstore's.
func (o Opener) Open(ctx context.Context, raw string) (*Bucket, error) {
	t, err := Parse(raw)
	if err != nil {
		return nil, err
	}
	return o.openWithPrefix(ctx, t)
}

func (o Opener) openWithPrefix(ctx context.Context, t Target) (*Bucket, error) {
	b, err := o.openDriver(ctx, t)
	if err != nil {
		return nil, fmt.Errorf("open bucket %q: %w", t.url, err)
	}
	if b.Bucket, err = objectstore.WithPrefix(b.Retry, t.Prefix); err != nil {
		return nil, errors.Join(err, b.Close())
	}
	return b, nil
}

func (o Opener) openDriver(ctx context.Context, t Target) (*Bucket, error) {
	var driver objectstore.Bucket
	var err error
	switch {
	case o.Driver != nil:
		driver, err = o.Driver(ctx, t)
	case t.Dir != nil:
		return t.Dir.open(ctx)
	case o.Cloud != nil:
		driver, err = o.Cloud(ctx, t)
	default:
		err = fmt.Errorf("%w: this program has no cloud drivers: use a dir: URL", objectstore.ErrInvalid)
	}
	if err != nil {
		return nil, err
	}
	usesMD5 := t.Azure != nil || (t.S3 != nil && t.S3.Checksums == cloudconfig.MD5)
	return &Bucket{Retry: retry.Wrap(driver, retry.Config{}), usesMD5: usesMD5}, nil
}

// open opens the directory, durably creating it first if allowed.
func (d *Dir) open(ctx context.Context) (*Bucket, error) {
	if !d.ReadOnly && !d.Existing {
		if err := mkdirAllSynced(d.Path); err != nil {
			return nil, fmt.Errorf("create the directory: %w", err)
		}
	}
	cfg := d.Config
	cfg.Moved = newMoveDetector(d.Path)
	f, err := vfs.NewOS(d.Path)
	if d.Existing && errors.Is(err, os.ErrNotExist) {
		return nil, objectstore.Fail("open", "", objectstore.ErrNoBucket, err)
	}
	if err != nil {
		return nil, err
	}
	s, err := dirstore.Open(ctx, f, cfg)
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return &Bucket{Retry: retry.Wrap(s, retry.Config{}), closers: []io.Closer{f}, moved: cfg.Moved}, nil
}

// newMoveDetector returns a function that reports whether path no longer refers to the same
// directory. An open handle would otherwise follow the directory when it moves.
func newMoveDetector(path string) func() bool {
	path, aerr := filepath.Abs(path)
	first, err := os.Stat(path)
	if err = errors.Join(aerr, err); err != nil {
		return func() bool { return false } // the open reports the error
	}
	return func() bool {
		now, err := os.Stat(path)
		return errors.Is(err, os.ErrNotExist) || (err == nil && !os.SameFile(first, now))
	}
}

// mkdirAllSynced creates a directory and its parents, and fsyncs each new entry.
func mkdirAllSynced(path string) error {
	path, err := filepath.Abs(path)
	if err != nil {
		return err
	}
	if st, err := os.Stat(path); err == nil {
		if !st.IsDir() {
			return fmt.Errorf("%w: %s is not a directory", objectstore.ErrInvalid, path)
		}
		return nil
	} else if !errors.Is(err, os.ErrNotExist) {
		return err
	}
	if err := mkdirAllSynced(filepath.Dir(path)); err != nil {
		return err
	}
	if err := os.Mkdir(path, 0o750); err != nil && !errors.Is(err, os.ErrExist) {
		return err
	}
	parent, err := os.Open(filepath.Dir(path))
	if err != nil {
		return err
	}
	return errors.Join(parent.Sync(), parent.Close())
}
