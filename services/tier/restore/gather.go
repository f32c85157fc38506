package restore

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// Source is the bucket that a restore reads. Nothing is ever written to it.
type Source struct {
	Bucket objectstore.Bucket
	URL    string
	// Open opens another bucket that a manifest refers to, and returns its read-only URL.
	Open func(ctx context.Context, url string) (b objectstore.Bucket, as string, err error)
	// WithoutUnreachable treats objects in other, unreachable buckets as missing.
	WithoutUnreachable bool
}

// Unreachable reports that another bucket with segments of the topic cannot be accessed.
type Unreachable struct {
	Bucket string
	Err    error
}

// Error includes only the kind of failure, because drivers' connection errors are very long.
func (e *Unreachable) Error() string {
	why := e.Err
	if fault, ok := errors.AsType[*objectstore.Error](why); ok {
		why = fault.Kind
	}
	return fmt.Sprintf("bucket %s, which holds some of its segments, is not accessible: %v", e.Bucket, why)
}

// Unwrap gives the bucket's error.
func (e *Unreachable) Unwrap() error { return e.Err }

// Clusters lists the clusters that have something in a bucket.
func Clusters(ctx context.Context, b objectstore.Bucket) (out []storage.ClusterID, err error) {
	// One request per cluster: each listing starts after the previous cluster's prefix.
	for after := ""; ; {
		page, err := b.List(ctx, "", after, 1)
		if err != nil {
			return nil, fmt.Errorf("list clusters: %w", err)
		}
		if len(page.Objects) == 0 && page.More {
			return nil, objectstore.Fail("list clusters",
				"", objectstore.ErrUnavailable, errors.New("the store returned an empty, truncated listing"))
		}
		if len(page.Objects) == 0 {
			return out, nil
		}
		first, _, _ := strings.Cut(page.Objects[0].Key, "/")
		if c, err := storage.ParseClusterID(first); err == nil {
			out = append(out, c)
		}
		after = first + "0" // "0" follows "/" in the order of bytes
	}
}

// Gather reads a topic's input for Plan. A failed read is an error, not a hole, unless
// src.WithoutUnreachable is set. Errors: manifest.Newest's, objectstore's, or *Unreachable.
func Gather(ctx context.Context, src Source, m *manifest.Topic) (Input, error) {
	in := Input{Manifest: m, UID: m.UID, Name: m.Name, Unreachable: map[string]bool{}}
	here, more, err := listObjects(ctx, src, m)
	if err != nil {
		return in, err
	}
	in.Unlisted = more
	places := map[string]string{}
	for i := range m.Ranges {
		r := &m.Ranges[i]
		for k := range r.Segments {
			s := &r.Segments[k]
			if s.Object == nil || s.End <= storage.EndBefore(r.Start) {
				continue
			}
			key := m.ObjectKey(r.ID, s, s.Object.Attempt, s.Object.Origin)
			if hasAllRecords(here[key], s) {
				places[key] = src.URL
				continue
			}
			if places[key], err = locateObject(ctx, src, in.Unreachable, key, s); err != nil {
				return in, fmt.Errorf("object %s of topic %s: %w", key, m.Name, err)
			}
		}
	}
	in.Locate = func(r storage.RangeID, s *manifest.Segment) string {
		return places[m.ObjectKey(r, s, s.Object.Attempt, s.Object.Origin)]
	}
	return in, nil
}

// listObjects returns the sizes of a topic's objects by key, and the complete
// objects that m does not name.
func listObjects(ctx context.Context, src Source, m *manifest.Topic) (here map[string]int64, more []Object, err error) {
	named, known := map[string]bool{}, map[storage.SegmentID]bool{}
	for i := range m.Ranges {
		r := &m.Ranges[i]
		for k := range r.Segments {
			if s := &r.Segments[k]; s.Object != nil {
				named[m.ObjectKey(r.ID, s, s.Object.Attempt, s.Object.Origin)] = true
			}
			known[storage.SegmentID{Range: r.ID, Seq: r.Segments[k].Seq}] = true
		}
	}
	here = map[string]int64{}
	err = objectstore.Each(ctx, src.Bucket, tiering.TopicPrefix(m.Cluster, m.UID), func(o objectstore.Info) error {
		here[o.Key] = o.Size
		n, err := tiering.ParseKey(m.Cluster, o.Key)
		if err != nil || named[o.Key] || isDeletedSegment(m, n, known) {
			return nil
		}
		found, err := readObjectInfo(ctx, src.Bucket, o, n)
		if errors.Is(err, storage.ErrCorrupt) {
			return nil // an abandoned upload or corruption; Plan reports the hole
		}
		found.Bucket = src.URL
		more = append(more, found)
		return err
	})
	if err != nil {
		return nil, nil, fmt.Errorf("objects of topic %s: %w", m.Name, err)
	}
	return here, more, nil
}

// hasAllRecords reports whether an object of this size can hold all of a segment's records. A
// truncated footer can be rebuilt.
func hasAllRecords(size int64, s *manifest.Segment) bool {
	return size == int64(s.Object.Bytes) || size < int64(s.Object.Bytes) && size >= int64(s.Bytes)
}

// isDeletedSegment reports whether n names a segment that its range once had and has since deleted.
func isDeletedSegment(m *manifest.Topic, n tiering.Name, known map[storage.SegmentID]bool) bool {
	r := m.Range(n.Segment.Range)
	return r != nil && !known[n.Segment] && n.Segment.Seq < r.NextSegment
}

// locateObject looks for an unlisted object with HEAD, first in the source and then in its recorded
// bucket. It returns the bucket's URL, or "" if not found.
func locateObject(
	ctx context.Context, src Source, away map[string]bool, key string, s *manifest.Segment,
) (string, error) {
	o := s.Object
	info, err := src.Bucket.Head(ctx, key)
	if err == nil && hasAllRecords(info.Size, s) {
		return src.URL, nil
	}
	if err != nil && !errors.Is(err, objectstore.ErrNotFound) {
		return "", err
	}
	if o.Bucket == src.URL || src.Open == nil || away[o.Bucket] {
		return "", nil
	}
	b, url, err := src.Open(ctx, o.Bucket)
	if err == nil {
		info, err = b.Head(ctx, key)
	}
	switch {
	case errors.Is(err, errRefused):
	case err == nil && hasAllRecords(info.Size, s):
		return url, nil
	case err == nil, errors.Is(err, objectstore.ErrNotFound), errors.Is(err, objectstore.ErrNoBucket),
		errors.Is(err, storage.ErrInvalid):
		return "", nil // the URL may be obsolete
	}
	err = &Unreachable{o.Bucket, err}
	if !src.WithoutUnreachable || ctx.Err() != nil {
		return "", err
	}
	away[o.Bucket] = true
	return "", nil
}

// readObjectInfo reads an object's header and footer. It returns storage.ErrCorrupt unless the
// object is the complete segment n.
func readObjectInfo(ctx context.Context, b objectstore.Bucket, o objectstore.Info, n tiering.Name) (Object, error) {
	f := buckets.NewFile(ctx, b, o.Key, o.Size)
	h, raw, err := segment.ReadHeader(f)
	if err != nil {
		return Object{}, err
	}
	t, err := segment.ReadFooter(f, o.Size, int64(len(raw)))
	size := o.Size
	if errors.Is(err, storage.ErrCorrupt) { // the records may be intact, so scan the whole object
		var pos int64
		var footer []byte
		f.ReadAhead()
		if pos, footer, err = segment.RebuildFooter(f, o.Size, nil); err == nil {
			t, err = segment.ParseFooter(footer, int64(len(raw)))
			size = pos + int64(len(footer)) // the stored footer may be truncated
		}
	}
	if err != nil {
		return Object{}, err
	}
	if h.ID != n.Segment || h.Base != n.Base || t.Base != n.Base {
		return Object{}, fmt.Errorf("object %s holds segment %s from %d: %w", o.Key, h.ID, h.Base, storage.ErrCorrupt)
	}
	return Object{Name: n, Size: size, End: t.End, Bytes: uint64(t.Pos), Digest: t.Digest, Sealed: t.LastAppend}, nil
}
