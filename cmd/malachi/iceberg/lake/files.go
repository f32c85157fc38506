package lake

// This file gives the library Malachi's drivers, so that bucket URLs and credentials work as they
// do everywhere else.

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"strings"
	"sync/atomic"

	iceio "github.com/apache/iceberg-go/io"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// smallObjectBytes is the size up to which a file is read and written in memory.
const smallObjectBytes = 4 << 20

// Place is a directory of a bucket.
type Place struct {
	Bucket objectstore.Bucket
	// Location is its name in a table's metadata, without a slash at the end.
	Location string
}

// findKey returns the key of a file within the place. Engines spell the schemes differently.
func (p Place) findKey(name string) (key string, isInside bool) {
	return strings.CutPrefix(normalizeLocation(name), normalizeLocation(p.Location)+"/")
}

func normalizeLocation(name string) string {
	scheme, rest, _ := strings.Cut(name, ":")
	switch scheme {
	case "file":
		name = path.Clean(rest)
	case "s3a", "s3n":
		name = "s3:" + rest
	}
	return strings.TrimSuffix(name, "/")
}

func (p Place) locate(key string) string { return p.Location + "/" + key }

func (p Place) enter(directory string) (Place, error) {
	bucket, err := objectstore.WithPrefix(p.Bucket, directory)
	return Place{bucket, p.locate(directory)}, err
}

func (p Place) read(ctx context.Context, key string) (_ []byte, err error) {
	body, _, err := p.Bucket.Get(ctx, key, objectstore.Whole)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, body.Close()) }()
	return io.ReadAll(io.LimitReader(body, objectstore.MaxPut))
}

func (p Place) write(ctx context.Context, key string, data []byte) error {
	_, err := p.Bucket.Put(ctx, key, objectstore.ContentOf(data), objectstore.PutOptions{Metadata: true})
	return err
}

// libraryIO implements iceio.WriteFileIO for one operation on a table.
type libraryIO struct {
	ctx   context.Context //nolint:containedctx // the library's interface passes none
	place Place
	// directory gets the files that are created, whatever directory their names have.
	directory string
	// failure is the first error of the bucket, whose kind the library does not always keep.
	failure atomic.Pointer[error]
}

// note returns only the text of an error. The library would take a broken connection's io.EOF for
// the end of a file.
func (l *libraryIO) note(err error) error {
	if err == nil {
		return nil
	}
	l.failure.CompareAndSwap(nil, &err)
	return errors.New(err.Error())
}

// explain returns the cause of an error of the library.
func (l *libraryIO) explain(err error) error {
	if cause := l.failure.Load(); err != nil && cause != nil {
		return *cause
	}
	return err
}

func (l *libraryIO) load(context.Context) (iceio.IO, error) { return l, nil }

// Open implements iceio.IO.
func (l *libraryIO) Open(name string) (_ iceio.File, err error) {
	defer func() { err = l.note(err) }()
	key, isInside := l.place.findKey(name)
	if !isInside {
		return nil, fmt.Errorf("the table lists %s, which is outside its location: rewrite that file into %s: %w",
			name, l.place.Location, ledger.ErrUnfit)
	}
	body, info, err := l.place.Bucket.Get(l.ctx, key, objectstore.Whole)
	if err != nil {
		return nil, err
	}
	defer func() { _ = body.Close() }() // it is read to its end, or not at all
	if info.Size > smallObjectBytes {
		return openFile{io.NewSectionReader(rangeReader{l, key}, 0, info.Size)}, nil
	}
	data, err := io.ReadAll(body)
	return openFile{io.NewSectionReader(bytes.NewReader(data), 0, int64(len(data)))}, err
}

// Remove implements iceio.IO. It does nothing, because only a sweep knows what is safe to delete.
func (*libraryIO) Remove(string) error { return nil }

// Create implements iceio.WriteFileIO.
func (l *libraryIO) Create(name string) (iceio.FileWriter, error) {
	return &newFile{io: l, key: l.findCreated(name)}, nil
}

// findCreated returns the key of a file that the library has created. Its own names are not usable,
// because it would escape a space in the table's location, which other engines take literally.
func (l *libraryIO) findCreated(name string) string { return l.directory + path.Base(name) }

// WriteFile implements iceio.WriteFileIO.
func (l *libraryIO) WriteFile(name string, data []byte) error {
	return l.note(l.place.write(l.ctx, l.findCreated(name), data))
}

// openFile implements iceio.File.
type openFile struct{ *io.SectionReader }

func (openFile) Close() error               { return nil }
func (openFile) Stat() (fs.FileInfo, error) { return nil, errors.ErrUnsupported }

type rangeReader struct {
	io  *libraryIO
	key string
}

func (r rangeReader) ReadAt(p []byte, offset int64) (int, error) {
	if len(p) == 0 {
		return 0, nil
	}
	body, _, err := r.io.place.Bucket.Get(r.io.ctx, r.key, objectstore.Range{Offset: offset, Length: int64(len(p))})
	if err != nil {
		return 0, r.io.note(err)
	}
	n, err := io.ReadFull(body, p)
	return n, r.io.note(errors.Join(err, body.Close()))
}

// newFile implements iceio.FileWriter. It stores its object in one request, when it is closed: an
// interrupted multipart upload could keep erased rows out of sight.
type newFile struct {
	io       *libraryIO
	key      string
	buffer   bytes.Buffer
	spool    *os.File // replaces the buffer of a large file
	size     int64
	isClosed bool
}

func (f *newFile) Write(p []byte) (int, error) {
	f.size += int64(len(p))
	if f.spool == nil && f.size <= smallObjectBytes {
		return f.buffer.Write(p)
	}
	if f.spool == nil {
		if err := f.startSpool(); err != nil {
			return 0, f.io.note(fmt.Errorf("buffer a data file: %w: set TMPDIR to a writable directory", err))
		}
	}
	n, err := f.spool.Write(p)
	return n, f.io.note(err)
}

func (f *newFile) startSpool() (err error) {
	if f.spool, err = os.CreateTemp("", "malachi-iceberg-"); err != nil {
		return err
	}
	if err := os.Remove(f.spool.Name()); err != nil { // so that a crash leaves no records behind
		return err
	}
	_, err = f.buffer.WriteTo(f.spool)
	f.buffer = bytes.Buffer{}
	return err
}

func (f *newFile) ReadFrom(r io.Reader) (int64, error) { return io.Copy(struct{ io.Writer }{f}, r) }

func (f *newFile) Close() (err error) {
	if f.isClosed {
		return nil
	}
	f.isClosed = true
	content := objectstore.ContentOf(f.buffer.Bytes())
	if f.spool != nil {
		defer func() { _ = f.spool.Close() }() // it has no name
		content, err = objectstore.SumContent(f.io.ctx, f.spool, 0, f.size)
	}
	if err == nil {
		_, err = f.io.place.Bucket.Put(f.io.ctx, f.key, content, objectstore.PutOptions{})
	}
	return f.io.note(err)
}
