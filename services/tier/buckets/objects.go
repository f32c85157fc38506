package buckets

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/storage/timeindex"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/coldread"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// Name returns the components of a segment's object key.
func Name(seg *metadata.Segment) tiering.Name {
	n := tiering.Name{Segment: seg.ID, Base: seg.Base, Attempt: seg.Object.Attempt}
	if o := seg.Object.Origin; o != nil {
		n.Segment.Range.Topic = o.Topic
	}
	return n
}

// Key returns a segment's object key.
func (bs *Buckets) Key(seg *metadata.Segment) string {
	if o := seg.Object.Origin; o != nil {
		return Name(seg).Key(o.Cluster)
	}
	return Name(seg).Key(bs.Cluster)
}

// Object describes a segment's object for the cold reader.
func (bs *Buckets) Object(seg *metadata.Segment) coldread.Object {
	held := seg.Stored()
	return coldread.Object{
		Key:    bs.Key(seg),
		Bytes:  int64(seg.Object.Bytes),
		ID:     seg.ID,
		Base:   seg.Base,
		End:    held.End,
		Data:   int64(held.DataBytes),
		Digest: held.Digest,
	}
}

// ForSegment returns the bucket that holds a segment's object. Errors: storage.ErrUnavailable (no
// object), *coldread.UnreachableError.
func (bs *Buckets) ForSegment(ctx context.Context, seg *metadata.Segment) (*Bucket, error) {
	if seg.Object == nil {
		return nil, fmt.Errorf("segment %s has no object: %w", seg.ID, storage.ErrUnavailable)
	}
	b, err := bs.Get(ctx, seg.Object.Bucket)
	if err != nil {
		return nil, &coldread.UnreachableError{Bucket: bs.topics.Location(seg.Object.Bucket).URL, Why: err}
	}
	return b, nil
}

// Open opens a segment's object as if it were a local replica, without verifying it; see OpenAs.
// Open and ReadAt return storage.ErrCorrupt for missing data and storage.ErrUnavailable for an
// unreachable bucket.
func (bs *Buckets) Open(ctx context.Context, seg *metadata.Segment) (io.ReaderAt, error) {
	return bs.openWith(ctx, seg, 1)
}

// OpenParallel is Open for a caller that reads one object at a time. Once the reading has passed
// BufferBytes, it uses several connections and as many times the memory.
func (bs *Buckets) OpenParallel(ctx context.Context, seg *metadata.Segment) (io.ReaderAt, error) {
	return bs.openWith(ctx, seg, parallelGets)
}

func (bs *Buckets) openWith(ctx context.Context, seg *metadata.Segment, gets int64) (io.ReaderAt, error) {
	b, err := bs.ForSegment(ctx, seg)
	if err != nil {
		return nil, err
	}
	f, err := OpenAs(ctx, b, bs.Key(seg), int64(seg.Object.Bytes), bs.HeaderOf(seg))
	if err != nil {
		return nil, ToStorageError(err)
	}
	f.ahead *= gets
	return file{f}, nil
}

// HeaderOf reconstructs a segment's header from the metadata, as far as possible.
func (bs *Buckets) HeaderOf(seg *metadata.Segment) segment.Header {
	h := segment.Header{ID: seg.ID, Base: seg.Base, CreateTime: seg.CreateTime}
	if seg.Object != nil {
		h.IndexesTimes = segment.IndexesTimes(int64(seg.Object.Bytes - seg.Stored().DataBytes))
	}
	t, ok := bs.topics.CachedTopicByUID(seg.ID.Range.Topic)
	if !ok {
		return h
	}
	h.Topic = t.Name
	if r := t.Range(seg.ID.Range); r != nil {
		h.Slice = r.Slice
		for _, p := range r.Parents {
			h.Lineage = append(h.Lineage, segment.Parent(p))
		}
	}
	return h
}

// file converts an object's read errors with ToStorageError.
type file struct{ io.ReaderAt }

// ReadAt implements io.ReaderAt.
func (f file) ReadAt(p []byte, off int64) (int, error) {
	n, err := f.ReaderAt.ReadAt(p, off)
	return n, ToStorageError(err)
}

// ToStorageError maps a missing or truncated object to storage.ErrCorrupt, and other bucket errors
// to storage.ErrUnavailable.
func ToStorageError(err error) error {
	switch {
	case err == nil, errors.Is(err, io.EOF), errors.Is(err, storage.ErrCorrupt), errors.Is(err, storage.ErrNewerFormat):
		return err
	case errors.Is(err, objectstore.ErrNotFound), errors.Is(err, objectstore.ErrRange):
		return fmt.Errorf("%w: %w", storage.ErrCorrupt, err)
	}
	return fmt.Errorf("%w: %w", storage.ErrUnavailable, err)
}

// Read returns batches of a sealed segment from its object: see coldread.Reader.Read. Errors beside
// those: storage.ErrUnavailable (it has no object).
func (bs *Buckets) Read(
	ctx context.Context, seg *metadata.Segment, from storage.Offset, limit storage.End, maxBytes int,
	alloc func(n int) []byte,
) ([]reader.Batch, error) {
	b, err := bs.ForSegment(ctx, seg)
	if err != nil {
		return nil, err
	}
	o := bs.Object(seg)
	got, err := b.Cold.Read(ctx, o, from, limit, maxBytes, alloc)
	if err != nil {
		if ctx.Err() == nil && isReadFault(err) {
			b.Reads.Trip(time.Now(), err)
		}
		bs.deps.OnReadError(ctx, seg, err)
		if errors.Is(err, storage.ErrUnavailable) {
			err = &coldread.UnreachableError{Bucket: b.URL, Why: err}
		}
		return nil, err
	}
	b.Reads.Reset()
	bs.readBehind(ctx, seg, bs.scans.note(seg, time.Now()))
	// A read of a single batch is a lookup, which does not continue in the next segment.
	if pace, near := b.Cold.NearEnd(o, got[len(got)-1].Header.End().Next()); near && maxBytes > 1 {
		bs.readAhead(ctx, seg, pace)
	}
	return got, nil
}

// isReadFault reports whether the bucket caused the error of a cold read. A lack of memory or an
// invalid offset says nothing about the bucket.
func isReadFault(err error) bool {
	return errors.Is(err, storage.ErrUnavailable) || errors.Is(err, storage.ErrCorrupt) ||
		errors.Is(err, coldread.ErrGone)
}

// readAhead prefetches the segments after seg, as far as the window extends.
func (bs *Buckets) readAhead(ctx context.Context, seg *metadata.Segment, pace coldread.Pace) {
	for n := range coldread.Pace(coldread.MaxObjectsAhead) {
		if seg = bs.findEvicted(seg.ID.Range, seg.End.Next()); seg == nil {
			return
		}
		if b, err := bs.ForSegment(ctx, seg); err != nil || !b.Cold.Prefetch(bs.Object(seg), pace-n) {
			return
		}
	}
}

// findEvicted returns the segment at an offset if it is only in a bucket, or nil. It does no I/O,
// so it also returns nil if the segment's page is not cached.
func (bs *Buckets) findEvicted(id storage.RangeID, at storage.Offset) *metadata.Segment {
	t, ok := bs.topics.CachedTopicByUID(id.Topic)
	if !ok || t.Range(id) == nil || at < t.Range(id).Start {
		return nil
	}
	seg := t.Range(id).SegmentAt(at)
	if seg != nil && seg.State == metadata.SegmentFolded {
		p, ok := bs.CachedPage(seg)
		if !ok {
			return nil
		}
		seg = p.At(p.IndexAt(at))
	}
	if seg == nil || seg.Object == nil || len(seg.Replicas) > 0 {
		return nil
	}
	return seg
}

// ReadTimes returns the timestamp index of a sealed segment, from its object.
func (bs *Buckets) ReadTimes(ctx context.Context, seg *metadata.Segment) (timeindex.Marks, error) {
	b, err := bs.ForSegment(ctx, seg)
	if err != nil {
		return nil, err
	}
	marks, err := b.Cold.ReadTimes(ctx, bs.Object(seg))
	if err != nil {
		bs.deps.OnReadError(ctx, seg, err)
	}
	return marks, err
}

// OffsetAt is the first offset of a sealed segment that was appended at or after a time, from its
// object.
func (bs *Buckets) OffsetAt(ctx context.Context, seg *metadata.Segment, at storage.Time) (storage.Offset, error) {
	b, err := bs.ForSegment(ctx, seg)
	if err != nil {
		return 0, err
	}
	o, err := b.Cold.OffsetAt(ctx, bs.Object(seg), at)
	if err != nil {
		bs.deps.OnReadError(ctx, seg, err)
	}
	end, _, _ := seg.Remaining()
	return min(o, end.Next()), err
}

// DropCache empties the cache of cold reads.
func (bs *Buckets) DropCache() { bs.memory.DropCache() }
