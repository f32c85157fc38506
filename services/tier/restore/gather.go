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
	// Open opens another bucket that a manifest names, for reading, and says under which URL.
	Open func(ctx context.Context, url string) (b objectstore.Bucket, as string, err error)
	// WithoutUnreachable takes what lies in other buckets that do not answer for gone.
	WithoutUnreachable bool
}

// Unreachable is another bucket, which has segments of a topic and cannot be asked for them.
type Unreachable struct {
	Bucket string
	Err    error
}

// Error names the kind of fault only: what a driver says of a connection fills a page.
func (e *Unreachable) Error() string {
	why := e.Err
	if fault, ok := errors.AsType[*objectstore.Error](why); ok {
		why = fault.Kind
	}
	return fmt.Sprintf("bucket %s, where some of its segments are, cannot be asked: %v", e.Bucket, why)
}

// Unwrap gives the bucket's error.
func (e *Unreachable) Unwrap() error { return e.Err }

// Clusters lists the clusters that have something in a bucket.
func Clusters(ctx context.Context, b objectstore.Bucket) (out []storage.ClusterID, err error) {
	// One request per cluster: each is asked for behind the last name that the one before can have.
	for after := ""; ; {
		page, err := b.List(ctx, "", after, 1)
		if err != nil {
			return nil, fmt.Errorf("list clusters: %w", err)
		}
		if len(page.Objects) == 0 && page.More {
			return nil, objectstore.Fail("list clusters", "", objectstore.ErrUnavailable, errors.New("the store says that there is more and does not go on"))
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

// Gather reads what Plan needs of a topic. What cannot be read is an error, never a hole, unless src says so. Errors: manifest.Newest's, objectstore's, or an
// *Unreachable.
func Gather(ctx context.Context, src Source, m *manifest.Topic) (Input, error) {
	in := Input{Manifest: m, UID: m.UID, Name: m.Name, Away: map[string]bool{}}
	here, more, err := listObjects(ctx, src, m)
	if err != nil {
		return in, err
	}
	in.More = more
	places := map[string]string{}
	for i := range m.Ranges {
		r := &m.Ranges[i]
		for k := range r.Segments {
			s := &r.Segments[k]
			if s.Object == nil || s.End <= storage.EndBefore(r.Start) {
				continue
			}
			key := m.ObjectKey(r.ID, s, s.Object.Attempt, s.Object.Origin)
			if holds(here[key], s) {
				places[key] = src.URL
				continue
			}
			if places[key], err = locate(ctx, src, in.Away, key, s); err != nil {
				return in, fmt.Errorf("object %s of topic %s: %w", key, m.Name, err)
			}
		}
	}
	in.Have = func(r storage.RangeID, s *manifest.Segment) string {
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
	err = objectstore.Each(ctx, src.Bucket, tiering.OfTopic(m.Cluster, m.UID), func(o objectstore.Info) error {
		here[o.Key] = o.Size
		n, err := tiering.ParseKey(m.Cluster, o.Key)
		if err != nil || named[o.Key] || below(m, n, known) {
			return nil
		}
		found, err := read(ctx, src.Bucket, o, n)
		if errors.Is(err, storage.ErrCorrupt) {
			return nil // an upload that was given up, or rot: Plan finds the hole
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

// holds reports whether an object of a size has all records of a segment. It may have lost some of its footer, which they give again.
func holds(size int64, s *manifest.Segment) bool {
	return size == int64(s.Object.Bytes) || size < int64(s.Object.Bytes) && size >= int64(s.Bytes)
}

// below reports whether a name is of something that was deleted: its range knows later segments and not this one.
func below(m *manifest.Topic, n tiering.Name, known map[storage.SegmentID]bool) bool {
	r := m.Range(n.Segment.Range)
	return r != nil && !known[n.Segment] && n.Segment.Seq < r.NextSegment
}

// locate asks by name for an object that a list did not show with its records: here, then in the bucket where it was recorded, unless that is away.
func locate(ctx context.Context, src Source, away map[string]bool, key string, s *manifest.Segment) (string, error) {
	o := s.Object
	info, err := src.Bucket.Head(ctx, key)
	if err == nil && holds(info.Size, s) {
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
	case err == nil && holds(info.Size, s):
		return url, nil
	case err == nil, errors.Is(err, objectstore.ErrNotFound), errors.Is(err, objectstore.ErrNoBucket), errors.Is(err, storage.ErrInvalid):
		return "", nil // the URL may be of another time and place
	}
	err = &Unreachable{o.Bucket, err}
	if !src.WithoutUnreachable || ctx.Err() != nil {
		return "", err
	}
	away[o.Bucket] = true
	return "", nil
}

// read reads what an object says of itself. storage.ErrCorrupt: it is no whole segment of this name.
func read(ctx context.Context, b objectstore.Bucket, o objectstore.Info, n tiering.Name) (Object, error) {
	f := buckets.NewFile(ctx, b, o.Key, o.Size)
	h, raw, err := segment.ReadHeader(f)
	if err != nil {
		return Object{}, err
	}
	t, err := segment.ReadFooter(f, o.Size, int64(len(raw)))
	size := o.Size
	if errors.Is(err, storage.ErrCorrupt) { // its records may be whole: all of it is read
		var pos int64
		var footer []byte
		f.ReadAhead()
		if pos, footer, err = segment.RebuildFooter(f, o.Size, nil); err == nil {
			t, err = segment.ParseFooter(footer, int64(len(raw)))
			size = pos + int64(len(footer)) // a part of it may be cut off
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
