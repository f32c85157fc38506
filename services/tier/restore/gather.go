package restore

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"strings"

	"github.com/malachilog/malachi/storage"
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

	// With a restoreID, Gather reuses the listings that were made under the same ID.
	restoreID string
	listings  *listingCache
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
// src.WithoutUnreachable is set. Errors: manifest.Newest's, objectstore's, buckets.ReadPage's, or
// *Unreachable.
func Gather(ctx context.Context, src Source, m *manifest.Topic) (in Input, err error) {
	in = Input{UID: m.UID, Name: m.Name, Unreachable: map[string]bool{}, Lost: map[storage.SegmentID]string{}}
	listed, err := gatherListing(ctx, src, m, &in)
	if err != nil {
		return in, err
	}
	places, err := locateObjects(ctx, src, in.Manifest, listed, in.Unreachable)
	if err != nil {
		return in, err
	}
	in.Locate = func(r storage.RangeID, s *manifest.Segment) string {
		return places[m.ObjectKey(r, s, s.Object.Attempt, s.Object.Origin)]
	}
	return in, substituteInputs(ctx, src, in, places)
}

// locateObjects returns the bucket's URL for each object of m, or "" if it is missing. listed holds
// the keys that are known to be in the source. It adds to unreachable as headInOther does.
func locateObjects(
	ctx context.Context, src Source, m *manifest.Topic, listed, unreachable map[string]bool,
) (map[string]string, error) {
	places, heads := map[string]string{}, objectstore.NewPipeline(ctx)
	defer heads.Stop()
	asked := map[string]bool{}
	for i := range m.Ranges {
		r := &m.Ranges[i]
		for k := range r.Segments {
			s := &r.Segments[k]
			if s.Object == nil || s.End <= storage.EndBefore(r.Start) {
				continue
			}
			key := m.ObjectKey(r.ID, s, s.Object.Attempt, s.Object.Origin)
			if listed[key] {
				places[key] = src.URL
				continue
			}
			knownUnreachable := maps.Clone(unreachable)
			err := heads.Add(0, func(ctx context.Context) func() error {
				url, err := locateObject(ctx, src, knownUnreachable, key, s)
				return func() error {
					if err != nil {
						return fmt.Errorf("object %s of topic %s: %w", key, m.Name, err)
					}
					places[key] = url
					maps.Copy(unreachable, knownUnreachable)
					return nil
				}
			})
			if err == nil && !asked[s.Object.Bucket] { // so that an unreachable bucket is asked only once
				asked[s.Object.Bucket], err = true, heads.Wait()
			}
			if err != nil {
				return nil, err
			}
		}
	}
	return places, heads.Wait()
}

// hasAllRecords reports whether an object of this size can hold all of a segment's records. A
// truncated footer can be rebuilt.
func hasAllRecords(size int64, s *manifest.Segment) bool {
	return size == int64(s.Object.Bytes) || (size < int64(s.Object.Bytes) && size >= int64(s.Bytes))
}

// locateObject looks for an unlisted object with HEAD, first in the source and then in its recorded
// bucket. It returns the bucket's URL, or "" if not found.
func locateObject(
	ctx context.Context, src Source, unreachable map[string]bool, key string, s *manifest.Segment,
) (string, error) {
	info, err := src.Bucket.Head(ctx, key)
	if err == nil && hasAllRecords(info.Size, s) {
		return src.URL, nil
	}
	if err != nil && !errors.Is(err, objectstore.ErrNotFound) {
		return "", err
	}
	other, err := headInOther(ctx, src, unreachable, s.Object.Bucket, key)
	if err != nil || !hasAllRecords(other.size, s) {
		return "", err
	}
	return other.url, nil
}

// otherBucket is a bucket that a manifest names, and the size of an object in it.
type otherBucket struct {
	bucket objectstore.Bucket // nil if it is the source, does not exist or is left out
	url    string             // read-only
	size   int64              // 0 if the object is missing
}

// headInOther looks for an object in the bucket that a manifest names. An inaccessible bucket is an
// *Unreachable error, or with src.WithoutUnreachable is added to unreachable.
func headInOther(ctx context.Context, src Source, unreachable map[string]bool, named, key string) (otherBucket, error) {
	if named == src.URL || src.Open == nil || unreachable[named] {
		return otherBucket{}, nil
	}
	var info objectstore.Info
	b, url, err := src.Open(ctx, named)
	if err == nil {
		if info, err = b.Head(ctx, key); err == nil || errors.Is(err, objectstore.ErrNotFound) {
			return otherBucket{b, url, info.Size}, nil
		}
	}
	switch {
	case errors.Is(err, errRefused):
	case errors.Is(err, objectstore.ErrNotFound), errors.Is(err, objectstore.ErrNoBucket),
		errors.Is(err, storage.ErrInvalid):
		return otherBucket{}, nil // the URL may be obsolete
	}
	if !src.WithoutUnreachable || ctx.Err() != nil {
		return otherBucket{}, &Unreachable{named, err}
	}
	unreachable[named] = true
	return otherBucket{}, nil
}
