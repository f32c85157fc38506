package dirstore

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"path"
	"slices"
	"strings"
	"syscall"

	"github.com/malachilog/malachi/storage/vfs"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// Put implements objectstore.Bucket.
func (s *Store) Put(
	ctx context.Context, key string, c objectstore.Content, opts objectstore.PutOptions,
) (objectstore.Info, error) {
	if err := objectstore.CheckPut(key, c); err != nil {
		return objectstore.Info{}, err
	}
	if err := s.checkWritable(ctx, "put", key); err != nil {
		return objectstore.Info{}, err
	}
	name, err := s.writeTemp(ctx, []objectstore.Content{c})
	if err != nil {
		return objectstore.Info{}, s.mapError("put", key, err)
	}
	if err := s.renameIntoPlace(ctx, name, key, opts.IfAbsent); err != nil {
		return objectstore.Info{}, s.mapError("put", key, err)
	}
	return objectstore.Info{Key: key, Size: c.Size}, nil
}

// writeTemp writes contents to a verified, fsynced temporary file. It removes the file on error.
func (s *Store) writeTemp(ctx context.Context, contents []objectstore.Content) (string, error) {
	name := s.tmpName()
	f, err := s.fs.Create(name)
	if err != nil {
		return "", err
	}
	var off int64
	for _, c := range contents {
		if err == nil {
			off, err = copyTo(ctx, f, off, c)
		}
	}
	if err == nil {
		err = f.Sync()
	}
	if err = errors.Join(err, f.Close()); err != nil {
		return "", errors.Join(err, s.fs.Remove(name))
	}
	return name, nil
}

// copyTo writes c at off and returns the end position, or ErrCorrupt on a checksum mismatch.
func copyTo(ctx context.Context, f vfs.File, off int64, c objectstore.Content) (int64, error) {
	var werr error
	err := c.Check(ctx, func(p []byte) {
		if werr == nil {
			_, werr = f.WriteAt(p, off)
		}
		if werr == nil { // otherwise one large fsync would stall other writers on the device
			f.StartWriteback(off, int64(len(p)))
		}
		off += int64(len(p))
	})
	if werr != nil {
		return off, werr
	}
	return off, err
}

// renameIntoPlace publishes a synced temporary file under key, or removes it on error. The outcome
// is unknown unless the error is an *objectstore.Error.
func (s *Store) renameIntoPlace(ctx context.Context, tmp, key string, ifAbsent bool) (err error) {
	defer func() {
		if err != nil {
			if removeErr := s.fs.Remove(tmp); removeErr != nil && !vfs.IsNotExist(removeErr) {
				err = errors.Join(err, removeErr)
			}
		}
	}()
	// A rename overwrites its target, so only this lock makes the check for ifAbsent atomic.
	unlock, err := s.lockKey(ctx, key)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, unlock()) }()
	st, err := s.fs.Stat(key)
	switch {
	case err == nil && st.Dir:
		return errDirectory
	case err == nil && ifAbsent:
		// ErrExists implies durability, and the object's writer may have crashed before syncing the
		// directory.
		if err := s.syncObject(key, false); err != nil {
			return err
		}
		return objectstore.Fail("put", key, objectstore.ErrExists, nil)
	case err != nil && !vfs.IsNotExist(err) && !errors.Is(err, syscall.ENOTDIR):
		return err
	}
	if err := s.renameInto(tmp, key); err != nil {
		return err
	}
	return s.syncObject(key, true)
}

// openObject opens the file of an object; ErrNotFound if there is none.
func (s *Store) openObject(op, key string) (vfs.File, int64, error) {
	f, err := s.fs.Open(key)
	switch {
	case vfs.IsNotExist(err), errors.Is(err, syscall.EISDIR), errors.Is(err, syscall.ENOTDIR):
		return nil, 0, s.notFoundError(op, key, objectstore.ErrNotFound)
	case err != nil:
		return nil, 0, s.mapError(op, key, err)
	}
	size, err := f.Size()
	if err != nil {
		return nil, 0, errors.Join(s.mapError(op, key, err), f.Close())
	}
	return f, size, nil
}

// Get implements objectstore.Bucket. Unlike Head, it does not imply durability.
func (s *Store) Get(ctx context.Context, key string, r objectstore.Range) (io.ReadCloser, objectstore.Info, error) {
	if err := objectstore.CheckRange(key, r); err != nil {
		return nil, objectstore.Info{}, err
	}
	if ctx.Err() != nil {
		return nil, objectstore.Info{}, s.mapError("get", key, context.Cause(ctx))
	}
	f, size, err := s.openObject("get", key)
	if err != nil {
		return nil, objectstore.Info{}, err
	}
	n, err := r.Within(key, size)
	if err != nil {
		return nil, objectstore.Info{}, errors.Join(err, f.Close())
	}
	info := objectstore.Info{Key: key, Size: size}
	return objectstore.NewBody(ctx, struct {
		io.Reader
		io.Closer
	}{io.NewSectionReader(f, r.Offset, n), f}, r, n, info), info, nil
}

// Head implements objectstore.Bucket. It fsyncs the object's directory.
func (s *Store) Head(ctx context.Context, key string) (objectstore.Info, error) {
	if err := objectstore.CheckKey("head", key); err != nil {
		return objectstore.Info{}, err
	}
	if ctx.Err() != nil {
		return objectstore.Info{}, s.mapError("head", key, context.Cause(ctx))
	}
	f, size, err := s.openObject("head", key)
	if err != nil {
		return objectstore.Info{}, err
	}
	err = f.Close()
	if err == nil && !s.cfg.ReadOnly { // a read-only copy has no pending writes
		if err := s.checkNoSyncFailure("head", key); err != nil {
			return objectstore.Info{}, err
		}
		if err = s.syncObject(key, false); vfs.IsNotExist(err) { // it was deleted in between
			return objectstore.Info{}, s.notFoundError("head", key, objectstore.ErrNotFound)
		}
	}
	if err != nil {
		return objectstore.Info{}, s.mapError("head", key, err)
	}
	return objectstore.Info{Key: key, Size: size}, nil
}

// Delete implements objectstore.Bucket.
func (s *Store) Delete(ctx context.Context, keys []string) []error {
	errs, ok := objectstore.CheckDelete(keys)
	if !ok {
		return errs
	}
	var dirs []string
	for i, key := range keys {
		if errs[i] = s.checkWritable(ctx, "delete", key); errs[i] == nil {
			errs[i] = s.deleteObject(ctx, key)
		}
		if errs[i] == nil {
			dirs = append(dirs, path.Dir(key))
		}
	}
	slices.Sort(dirs)
	for _, dir := range slices.Compact(dirs) {
		s.removeEmpty(dir)
	}
	return errs
}

func (s *Store) deleteObject(ctx context.Context, key string) (err error) {
	unlock, err := s.lockKey(ctx, key)
	if err != nil {
		return s.mapError("delete", key, err)
	}
	defer func() { err = errors.Join(err, s.mapError("delete", key, unlock())) }()
	s.forgetWitness(key)
	st, err := s.fs.Stat(key)
	if err == nil && !st.Dir {
		err = s.fs.Remove(key)
	}
	if vfs.IsNotExist(err) || errors.Is(err, syscall.ENOTDIR) {
		if err = s.checkBucketExists(); err != nil {
			return s.notFoundError("delete", key, objectstore.ErrNoBucket)
		}
	}
	// Sync even if the file was missing, because an earlier removal may not be durable.
	for dir := path.Dir(key); err == nil; dir = path.Dir(dir) {
		if err = s.syncDir(dir); !vfs.IsNotExist(err) && !errors.Is(err, syscall.ENOTDIR) {
			break
		}
		err = nil // the directory is missing too, so sync its parent
	}
	return s.mapError("delete", key, err)
}

// List implements objectstore.Bucket. It reads only the directories that can contribute to the
// page, in key order. Modified is not set.
func (s *Store) List(ctx context.Context, prefix, after string, limit int) (objectstore.Page, error) {
	limit, err := objectstore.CheckList("list", prefix, after, limit)
	if err != nil {
		return objectstore.Page{}, err
	}
	if err := s.checkBucketExists(); err != nil {
		return objectstore.Page{}, s.notFoundError("list", prefix, objectstore.ErrNoBucket)
	}
	base := prefix[:strings.LastIndexByte(prefix, '/')+1]
	if base != "" && objectstore.CheckKey("list", strings.TrimSuffix(base, "/")) != nil {
		return objectstore.Page{}, nil // no valid key has this prefix, and it might escape the directory
	}
	w := walk{s: s, prefix: prefix, after: after, limit: limit}
	if err := w.listDir(ctx, base); err != nil {
		return objectstore.Page{}, s.mapError("list", prefix, err)
	}
	return w.page, nil
}

type walk struct {
	s             *Store
	prefix, after string
	limit         int
	page          objectstore.Page
}

// listDir adds one directory's objects to the page. base is "" or ends with a slash.
func (w *walk) listDir(ctx context.Context, base string) error {
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	entries, err := w.s.fs.List(path.Clean(base))
	if vfs.IsNotExist(err) || (base != "" && (errors.Is(err, fs.ErrPermission) || errors.Is(err, syscall.ENOTDIR))) {
		return nil // removed, inaccessible or a file; listings are best effort
	}
	if err != nil {
		return err
	}
	sortAsKeys(entries)
	for _, e := range entries {
		name := base + e.Name
		if e.Name[0] == '.' { // never part of a key; includes .malachi
			continue
		}
		if e.Dir {
			name += "/"
			canMatchPrefix := strings.HasPrefix(name, w.prefix) || strings.HasPrefix(w.prefix, name)
			isAlreadyListed := name < w.after && !strings.HasPrefix(w.after, name) // all its keys precede after
			if !canMatchPrefix || isAlreadyListed {
				continue
			}
			if err := w.listDir(ctx, name); err != nil || w.page.More {
				return err
			}
			continue
		}
		if !strings.HasPrefix(name, w.prefix) || name <= w.after || objectstore.CheckKey("list", name) != nil {
			continue
		}
		if len(w.page.Objects) == w.limit {
			w.page.More = true
			return nil
		}
		w.page.Objects = append(w.page.Objects, objectstore.Info{Key: name, Size: e.Size})
	}
	return nil
}
