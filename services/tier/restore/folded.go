package restore

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sort"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/manifests"
	"github.com/malachilog/malachi/services/tier/rebuild"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/page"
)

// isLiveFolded reports whether s is a folded entry with unexpired records.
func isLiveFolded(r *manifest.Range, s *manifest.Segment) bool {
	return s.Folded != nil && s.Folded.Segments > 0 && s.End > storage.EndBefore(r.Start)
}

func hasLiveFolded(m *manifest.Topic) bool {
	return slices.ContainsFunc(m.Ranges, func(r manifest.Range) bool {
		return slices.ContainsFunc(r.Segments, func(s manifest.Segment) bool { return isLiveFolded(&r, &s) })
	})
}

// findEntry returns the plain or folded entry that covers a seq, or nil.
func findEntry(r *manifest.Range, seq uint32) *manifest.Segment {
	i := sort.Search(len(r.Segments), func(i int) bool { return r.Segments[i].LastSeq() >= seq })
	if i == len(r.Segments) || r.Segments[i].Seq > seq {
		return nil
	}
	return &r.Segments[i]
}

// foldedEntry converts a folded entry of range r to its metadata form, as a restored one.
func foldedEntry(r storage.RangeID, s *manifest.Segment) *metadata.Segment {
	at := &metadata.Location{Bucket: s.Folded.Bucket}
	if o := metadata.Origin(s.Folded.Origin); !s.Folded.Origin.IsZero() {
		at.Origin = &o
	}
	return metadata.Segment{
		ID: storage.SegmentID{Range: r, Seq: s.Seq}, State: metadata.SegmentFolded, Base: s.Base, End: s.End,
		DataBytes: s.Bytes, SealTime: s.SealTime,
	}.With(metadata.Details{Folded: &metadata.Folded{Span: s.Folded.Span, Location: at}, Unused: s.Unused})
}

// replaceFolded returns a copy of m in which each live folded entry is replaced by the result of
// with.
func replaceFolded(
	m *manifest.Topic, with func(folded *metadata.Segment) ([]manifest.Segment, error),
) (*manifest.Topic, error) {
	out := *m
	out.Ranges = slices.Clone(m.Ranges)
	for i := range m.Ranges {
		r := &m.Ranges[i]
		entries := make([]manifest.Segment, 0, len(r.Segments))
		for k := range r.Segments {
			if !isLiveFolded(r, &r.Segments[k]) {
				entries = append(entries, r.Segments[k])
				continue
			}
			parts, err := with(foldedEntry(r.ID, &r.Segments[k]))
			if err != nil {
				return nil, fmt.Errorf("page %s of topic %s: %w", m.PageKey(r.ID, r.Segments[k].Folded), m.Name, err)
			}
			entries = append(entries, parts...)
		}
		out.Ranges[i].Segments = entries
	}
	return &out, nil
}

// unfoldWhere returns a page's entries: plain ones for the segments with data that plain selects,
// and folded ones, located in bucket, for the stretches between them.
func unfoldWhere(
	p metadata.Page, bucket string, plain func(*manifest.Segment) (bool, error),
) (out []manifest.Segment, err error) {
	from := 0
	keepUntil := func(to int) {
		if from < to {
			s := manifests.FromSegment(p.Slice(from, to))
			s.Folded.Bucket = bucket
			out = append(out, s)
		}
	}
	for i := range p.Len() {
		s := manifests.FromSegment(p.At(i))
		if s.Object == nil {
			continue
		}
		selected, err := plain(&s)
		if err != nil {
			return nil, err
		}
		if selected {
			keepUntil(i)
			out, from = append(out, s), i+1
		}
	}
	keepUntil(p.Len())
	return out, nil
}

// readPage reads the page of a folded entry of m. found is false if it is missing, corrupt or
// foreign.
func readPage(
	ctx context.Context, b objectstore.Bucket, url string, m *manifest.Topic, folded *metadata.Segment,
) (p metadata.Page, found bool, err error) {
	f := manifests.FromSegment(folded).Folded
	all, err := buckets.ReadPage(ctx, b, url, m.PageKey(folded.ID.Range, f), f.Page)
	if _, bad := errors.AsType[*page.Error](err); bad {
		return p, false, nil
	}
	if err != nil {
		return p, false, err
	}
	p, found = folded.WithPage(all)
	return p, found, nil
}

// pageChecker compares the folded entries of a manifest with the buckets, one page at a time.
type pageChecker struct {
	src     Source
	m       *manifest.Topic
	in      *Input
	windows map[windowID]*objectstore.Window
}

// windowID separates a topic's own keys from its borrowed keys, which have another prefix.
type windowID struct {
	url        string
	isBorrowed bool
}

// checkEntry returns the entries to restore for a folded one. Those that stay folded have their
// page and all objects in the bucket that they name. The others are planned like any plain entry.
//
// The source is preferred, even without the page, so that a restore from a complete copy does not
// depend on the original bucket.
func (c *pageChecker) checkEntry(ctx context.Context, folded *metadata.Segment) ([]manifest.Segment, error) {
	f := folded.Folded()
	window := c.window(c.src.Bucket, c.src.URL, f.Origin)
	entries, objects, err := c.checkIn(ctx, window, c.src.URL, folded)
	if entries != nil || err != nil {
		return entries, err
	}
	if f.Origin != nil { // it may have been adopted since the manifest was written
		copies, err := rebuild.FindObjects(ctx, window, c.m.Cluster, nil, folded)
		if err != nil {
			return nil, err
		}
		objects = append(objects, copies...)
	}
	if slices.ContainsFunc(rebuild.Entries(folded, objects), isFolded) {
		key := c.m.PageKey(folded.ID.Range, manifests.FromSegment(folded).Folded)
		other, err := headInOther(ctx, c.src, c.in.Unreachable, f.Bucket, key)
		if err != nil {
			return nil, err
		}
		if other.bucket != nil {
			entries, more, err := c.checkIn(ctx, c.window(other.bucket, other.url, f.Origin), other.url, folded)
			if entries != nil || err != nil {
				return entries, err
			}
			objects = append(objects, more...)
		}
	}
	return c.fromFooters(folded, objects), nil
}

func isFolded(seg *metadata.Segment) bool { return seg.Folded() != nil }

func (c *pageChecker) window(b objectstore.Bucket, url string, origin *metadata.Origin) *objectstore.Window {
	id := windowID{url, origin != nil}
	if c.windows[id] == nil {
		c.windows[id] = &objectstore.Window{Bucket: b}
	}
	return c.windows[id]
}

// checkIn compares a folded entry's page with the listing of one bucket. If the bucket lacks the
// page, it returns the objects that it has instead.
func (c *pageChecker) checkIn(
	ctx context.Context, w *objectstore.Window, url string, folded *metadata.Segment,
) (entries []manifest.Segment, objects []rebuild.Object, err error) {
	p, found, err := readPage(ctx, w.Bucket, url, c.m, folded)
	if err != nil {
		return nil, nil, err
	}
	origin := folded.Folded().Origin
	if !found {
		objects, err = rebuild.FindObjects(ctx, w, c.m.Cluster, origin, folded)
		return nil, objects, err
	}
	prefix := tiering.TopicPrefix(c.m.Cluster, c.m.UID)
	if origin != nil {
		prefix = tiering.TopicPrefix(origin.Cluster, origin.Topic)
	}
	entries, err = unfoldWhere(p, url, func(s *manifest.Segment) (bool, error) {
		size, err := w.Size(ctx, prefix, c.m.ObjectKey(folded.ID.Range, s, s.Object.Attempt, s.Object.Origin))
		return !hasAllRecords(size, s), err
	})
	return entries, nil, err
}

// fromFooters returns plain entries for the objects of a lost page, and holes between them.
func (c *pageChecker) fromFooters(folded *metadata.Segment, objects []rebuild.Object) (out []manifest.Segment) {
	why := "neither their objects nor their page are in the bucket"
	if bucket := folded.Folded().Bucket; c.in.Unreachable[bucket] {
		why = "their objects are only in bucket " + bucket + ", which is not accessible"
	}
	for _, seg := range rebuild.Entries(folded, objects) {
		if !isFolded(seg) {
			out = append(out, manifests.FromSegment(seg))
			continue
		}
		c.in.Lost[seg.ID] = why
		out = append(out, manifest.Segment{
			Seq: seg.ID.Seq, State: manifest.SegmentSealed, Base: seg.Base, End: seg.End, SealTime: seg.SealTime,
			Loss: &manifest.Loss{From: seg.Base},
		})
	}
	return out
}
