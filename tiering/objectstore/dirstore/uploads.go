package dirstore

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"path"
	"slices"
	"strconv"
	"strings"

	"github.com/malachilog/malachi/storage/vfs"
	"github.com/malachilog/malachi/tiering/objectstore"
)

const keyFile = "key"

// sortAsKeys sorts directory entries in key order: "a-b" before "a/c", because "-" < "/".
func sortAsKeys(entries []vfs.DirEntry) {
	name := func(e vfs.DirEntry) string {
		if e.Dir {
			return e.Name + "/"
		}
		return e.Name
	}
	slices.SortFunc(entries, func(a, b vfs.DirEntry) int { return cmp.Compare(name(a), name(b)) })
}

// upload is a multipart upload, stored as a directory of parts.
type upload struct {
	s       *Store
	key, id string
}

// StartUpload implements objectstore.Bucket.
func (s *Store) StartUpload(ctx context.Context, key string, _ objectstore.PutOptions) (objectstore.Upload, error) {
	if err := objectstore.CheckKey("start upload", key); err != nil {
		return nil, err
	}
	if err := s.checkWritable(ctx, "start upload", key); err != nil {
		return nil, err
	}
	var random [12]byte
	_, _ = rand.Read(random[:]) // never fails
	u := &upload{s: s, key: key, id: hex.EncodeToString(random[:])}
	if err := s.createUploadDir(ctx, u); err != nil {
		return nil, s.mapError("start upload", key, err)
	}
	return u, nil
}

// createUploadDir atomically creates an upload's directory.
func (s *Store) createUploadDir(ctx context.Context, u *upload) error {
	note, err := s.writeTemp(ctx, []objectstore.Content{objectstore.ContentOf([]byte(u.key))})
	if err != nil {
		return err
	}
	dir := s.tmpName()
	if err := s.fs.MkdirAll(dir); err != nil {
		return err
	}
	if err := s.fs.Rename(note, path.Join(dir, keyFile)); err != nil {
		return err
	}
	if err := s.syncDir(dir); err != nil {
		return err
	}
	if err := s.fs.Rename(dir, u.dir()); err != nil {
		return err
	}
	if err := s.syncDir(uploadDir); err != nil {
		return err
	}
	// Make the old name's removal durable too, or after a power loss the parts could be swept as
	// temporary files.
	return s.syncDir(s.tmp)
}

// ResumeUpload implements objectstore.Bucket.
func (s *Store) ResumeUpload(key, id string) objectstore.Upload {
	return &upload{s: s, key: key, id: id}
}

// ListUploads implements objectstore.Bucket.
func (s *Store) ListUploads(ctx context.Context, prefix, after string, limit int) (objectstore.UploadPage, error) {
	limit, err := objectstore.CheckList("list uploads", prefix, after, limit)
	if err != nil {
		return objectstore.UploadPage{}, err
	}
	dirs, err := s.fs.List(uploadDir)
	if vfs.IsNotExist(err) && s.checkBucketExists() == nil { // never opened for writing
		return objectstore.UploadPage{}, nil
	}
	if err != nil {
		return objectstore.UploadPage{}, s.mapError("list uploads", prefix, err)
	}
	var all []objectstore.UploadInfo
	for _, d := range dirs {
		if ctx.Err() != nil {
			return objectstore.UploadPage{}, s.mapError("list uploads", prefix, context.Cause(ctx))
		}
		key, err := s.keyOf(d.Name)
		if errors.Is(err, objectstore.ErrNoUpload) {
			continue // gone since, or half removed
		}
		if err != nil {
			return objectstore.UploadPage{}, s.mapError("list uploads", prefix, err)
		}
		all = append(all, objectstore.UploadInfo{Key: key, ID: d.Name})
	}
	return objectstore.PageOfUploads(all, prefix, after, limit), nil
}

// keyOf reads the key of an upload; ErrNoUpload if there is none of this id.
func (s *Store) keyOf(id string) (string, error) {
	raw, err := hex.DecodeString(id)
	if err != nil || len(raw) != 12 || hex.EncodeToString(raw) != id { // also prevents path traversal
		return "", objectstore.Fail("upload", "", objectstore.ErrNoUpload, nil)
	}
	f, err := s.fs.Open(path.Join(uploadDir, id, keyFile))
	if vfs.IsNotExist(err) {
		return "", s.notFoundError("upload", "", objectstore.ErrNoUpload)
	}
	if err != nil {
		return "", err
	}
	buf := make([]byte, objectstore.MaxKey+1)
	n, err := f.ReadAt(buf, 0)
	if errors.Is(err, io.EOF) {
		err = nil
	}
	return string(buf[:n]), errors.Join(err, f.Close())
}

func (u *upload) dir() string { return path.Join(uploadDir, u.id) }

// Key implements objectstore.Upload.
func (u *upload) Key() string { return u.key }

// ID implements objectstore.Upload.
func (u *upload) ID() string { return u.id }

// IsSequential implements objectstore.Upload.
func (u *upload) IsSequential() bool { return false }

// checkExists returns nil if the upload exists and belongs to its key.
func (u *upload) checkExists(op string) error {
	if err := objectstore.CheckKey(op, u.key); err != nil {
		return err
	}
	key, err := u.s.keyOf(u.id)
	var typed *objectstore.Error
	if errors.As(err, &typed) {
		return objectstore.Fail(op, u.key, typed.Kind, typed.Err)
	}
	if err == nil && key != u.key {
		return objectstore.Fail(op, u.key, objectstore.ErrNoUpload, fmt.Errorf("upload %s is for another key", u.id))
	}
	return u.s.mapError(op, u.key, err)
}

// partName includes the size and CRC, so that replacing a part never changes one that Parts has
// returned.
func partName(p objectstore.Part) string {
	return fmt.Sprintf("%05d-%d-%s", p.Number, p.Size, formatCRC(p.Sum.CRC32C))
}

func parsePart(name string) (objectstore.Part, bool) {
	f := strings.Split(name, "-")
	if len(f) != 3 {
		return objectstore.Part{}, false
	}
	number, err1 := strconv.Atoi(f[0])
	size, err2 := strconv.ParseInt(f[1], 10, 64)
	crc, err3 := strconv.ParseUint(f[2], 16, 32)
	p := objectstore.Part{Number: number, Size: size, Sum: objectstore.FullSum(uint32(crc)), Tag: name}
	return p, errors.Join(err1, err2, err3) == nil && partName(p) == name
}

// PutPart implements objectstore.Upload.
func (u *upload) PutPart(ctx context.Context, number int, c objectstore.Content) (objectstore.Part, error) {
	if err := objectstore.CheckPart(u.key, number, c); err != nil {
		return objectstore.Part{}, err
	}
	if err := errors.Join(u.s.checkWritable(ctx, "put part", u.key), u.checkExists("put part")); err != nil {
		return objectstore.Part{}, err
	}
	p := objectstore.Part{Number: number, Size: c.Size, Sum: objectstore.FullSum(c.CRC32C)}
	p.Tag = partName(p)
	tmp, err := u.s.writeTemp(ctx, []objectstore.Content{c})
	if err != nil {
		return objectstore.Part{}, u.s.mapError("put part", u.key, err)
	}
	if err := u.s.fs.Rename(tmp, path.Join(u.dir(), p.Tag)); err != nil {
		err = errors.Join(err, u.s.fs.Remove(tmp))
		if existsErr := u.checkExists("put part"); existsErr != nil { // completed or aborted meanwhile
			return objectstore.Part{}, existsErr
		}
		return objectstore.Part{}, u.s.mapError("put part", u.key, err)
	}
	err = u.s.syncDir(u.dir())
	if err == nil { // older ones of the number; a crash here leaves two whole parts, and Complete names one
		err = u.removeParts(func(old objectstore.Part) bool { return old.Number == number && old.Tag != p.Tag })
	}
	if vfs.IsNotExist(err) { // aborted meanwhile
		return objectstore.Part{}, u.s.notFoundError("put part", u.key, objectstore.ErrNoUpload)
	}
	if err != nil {
		return objectstore.Part{}, u.s.mapError("put part", u.key, err)
	}
	return p, nil
}

func (u *upload) removeParts(shouldRemove func(objectstore.Part) bool) error {
	parts, err := u.listParts()
	for _, p := range parts {
		if err == nil && shouldRemove(p) {
			if err = u.s.fs.Remove(path.Join(u.dir(), p.Tag)); vfs.IsNotExist(err) {
				err = nil
			}
		}
	}
	return err
}

func (u *upload) listParts() ([]objectstore.Part, error) {
	entries, err := u.s.fs.List(u.dir())
	if err != nil {
		return nil, err
	}
	var parts []objectstore.Part
	for _, e := range entries {
		if p, ok := parsePart(e.Name); ok && p.Size == e.Size {
			parts = append(parts, p)
		}
	}
	return parts, nil
}

// Parts implements objectstore.Upload.
func (u *upload) Parts(ctx context.Context) ([]objectstore.Part, error) {
	if err := u.checkExists("list parts"); err != nil {
		return nil, err
	}
	if ctx.Err() != nil {
		return nil, u.s.mapError("list parts", u.key, context.Cause(ctx))
	}
	parts, err := u.listParts()
	if err == nil && !u.s.cfg.ReadOnly {
		err = u.s.syncDir(u.dir()) // returned parts must be durable
	}
	if vfs.IsNotExist(err) {
		return nil, u.s.notFoundError("list parts", u.key, objectstore.ErrNoUpload)
	}
	if err != nil {
		return nil, u.s.mapError("list parts", u.key, err)
	}
	// A crash can leave two complete parts with one number. Return one; the caller can upload the
	// other again.
	return slices.CompactFunc(parts, func(a, b objectstore.Part) bool { return a.Number == b.Number }), nil
}

// Complete implements objectstore.Upload. The parts are copied, verified on the way.
func (u *upload) Complete(
	ctx context.Context, parts []objectstore.Part, opts objectstore.PutOptions,
) (objectstore.Info, error) {
	if err := objectstore.CheckComplete(u.key, parts); err != nil {
		return objectstore.Info{}, err
	}
	if err := errors.Join(u.s.checkWritable(ctx, "complete", u.key), u.checkExists("complete")); err != nil {
		return objectstore.Info{}, err
	}
	tmp, size, err := u.concatParts(ctx, parts)
	if err != nil {
		return objectstore.Info{}, u.s.mapError("complete", u.key, err)
	}
	if err := u.s.renameIntoPlace(ctx, tmp, u.key, opts.IfAbsent); err != nil {
		return objectstore.Info{}, u.s.mapError("complete", u.key, err)
	}
	// The object is durable, so a failed cleanup only wastes space.
	_ = u.remove()
	return objectstore.Info{Key: u.key, Size: size}, nil
}

// concatParts writes one temporary file of the parts.
func (u *upload) concatParts(ctx context.Context, parts []objectstore.Part) (tmp string, size int64, err error) {
	contents := make([]objectstore.Content, len(parts))
	var files []io.Closer
	defer func() {
		for _, f := range files {
			err = errors.Join(err, f.Close())
		}
	}()
	for i, p := range parts {
		known, ok := parsePart(p.Tag)
		if !ok || known.Number != p.Number || (i < len(parts)-1 && known.Size < objectstore.MinPart) {
			return "", 0, fmt.Errorf("%w: part %d is not as PutPart returned it, "+
				"or smaller than %d bytes and not the last", objectstore.ErrInvalid, p.Number, objectstore.MinPart)
		}
		f := &lazyFile{fs: u.s.fs, name: path.Join(u.dir(), p.Tag)}
		files = append(files, f)
		contents[i] = objectstore.Content{Bytes: f, Size: known.Size, CRC32C: known.Sum.CRC32C}
		size += known.Size
	}
	tmp, err = u.s.writeTemp(ctx, contents)
	if vfs.IsNotExist(err) {
		if existsErr := u.checkExists("complete"); existsErr != nil {
			return "", 0, existsErr
		}
		return "", 0, fmt.Errorf("%w: a part is missing: %w", objectstore.ErrInvalid, err)
	}
	return tmp, size, err
}

// lazyFile is opened with the first read, and closed when it was read to its end: an upload may
// have more parts than a process has files. It is used by one goroutine.
type lazyFile struct {
	fs   vfs.FS
	name string
	f    vfs.File
}

func (l *lazyFile) ReadAt(p []byte, off int64) (int, error) {
	if l.f == nil {
		f, err := l.fs.Open(l.name)
		if err != nil {
			return 0, err
		}
		l.f = f
	}
	n, err := l.f.ReadAt(p, off)
	if err == nil {
		if size, serr := l.f.Size(); serr == nil && off+int64(n) == size {
			err = l.Close()
		}
	}
	return n, err
}

func (l *lazyFile) Close() error {
	if l.f == nil {
		return nil
	}
	f := l.f
	l.f = nil
	return f.Close()
}

// Abort implements objectstore.Upload.
func (u *upload) Abort(ctx context.Context) error {
	if err := u.s.checkWritable(ctx, "abort", u.key); err != nil {
		return err
	}
	if err := u.checkExists("abort"); errors.Is(err, objectstore.ErrNoUpload) {
		return nil
	} else if err != nil {
		return err
	}
	return u.s.mapError("abort", u.key, u.remove())
}

// remove deletes the upload atomically by first renaming it into tmp.
func (u *upload) remove() error {
	dir := u.s.tmpName()
	if err := u.s.fs.Rename(u.dir(), dir); err != nil {
		if vfs.IsNotExist(err) {
			return nil
		}
		return err
	}
	if err := u.s.syncDir(uploadDir); err != nil {
		return err
	}
	return u.s.removeAll(dir)
}
