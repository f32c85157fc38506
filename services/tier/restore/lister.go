package restore

import (
	"context"
	"errors"
	"fmt"

	"github.com/malachilog/malachi/services/tier/rebuild"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// interval holds the keys between from and to. An empty bound means no limit.
type interval struct{ from, to string }

// findInterval returns the keys of m's own objects that begin within an entry of range r.
func findInterval(m *manifest.Topic, r storage.RangeID, s *manifest.Segment) interval {
	return interval{tiering.OffsetPrefix(m.Cluster, r, s.Base), tiering.OffsetPrefix(m.Cluster, r, s.End.Next())}
}

// indexedManifest is a manifest with the lookups that a listing needs. It is immutable.
type indexedManifest struct {
	*manifest.Topic
	ranges map[storage.RangeID]*manifest.Range
	named  map[string]*manifest.Segment // the plain entries, by the key of their object
}

func indexManifest(m *manifest.Topic) indexedManifest {
	out := indexedManifest{m, map[storage.RangeID]*manifest.Range{}, map[string]*manifest.Segment{}}
	for i := range m.Ranges {
		r := &m.Ranges[i]
		out.ranges[r.ID] = r
		for k := range r.Segments {
			if s := &r.Segments[k]; s.Object != nil {
				out.named[m.ObjectKey(r.ID, s, s.Object.Attempt, s.Object.Origin)] = s
			}
		}
	}
	return out
}

// foundObjects is what a listing has found outside the folded entries.
type foundObjects struct {
	named    []string         // the keys of the complete objects that plain entries name
	unlisted []rebuild.Object // the complete objects that may be news to the manifest
}

// lister compares the source's listing with the plain entries of a manifest.
type lister struct {
	src     Source
	m       indexedManifest
	window  *objectstore.Window
	footers *objectstore.Pipeline
	found   foundObjects // complete once footers.Wait has succeeded
}

// listObjects lists some intervals of a topic's keys.
func listObjects(ctx context.Context, src Source, m *manifest.Topic, intervals ...interval) (foundObjects, error) {
	if len(intervals) == 0 {
		return foundObjects{}, nil
	}
	l := lister{
		src: src, m: indexManifest(m), window: &objectstore.Window{Bucket: src.Bucket},
		footers: objectstore.NewPipeline(ctx),
	}
	defer l.footers.Stop()
	for _, keys := range intervals {
		if err := l.list(ctx, keys); err != nil {
			return foundObjects{}, err
		}
	}
	return l.finish()
}

func (l *lister) list(ctx context.Context, keys interval) error {
	if err := l.window.Each(ctx, tiering.TopicPrefix(l.m.Cluster, l.m.UID), keys.from, keys.to, l.visit); err != nil {
		return fmt.Errorf("objects of topic %s: %w", l.m.Name, err)
	}
	return nil
}

func (l *lister) finish() (foundObjects, error) {
	if err := l.footers.Wait(); err != nil {
		return foundObjects{}, fmt.Errorf("objects of topic %s: %w", l.m.Name, err)
	}
	return l.found, nil
}

func (l *lister) visit(o objectstore.Info) error {
	if s := l.m.named[o.Key]; s != nil {
		if hasAllRecords(o.Size, s) {
			l.found.named = append(l.found.named, o.Key)
		}
		return nil
	}
	n, err := tiering.ParseKey(l.m.Cluster, o.Key)
	if err != nil || isAccountedFor(l.m.ranges[n.Segment.Range], n) {
		return nil
	}
	return l.footers.Add(0, func(ctx context.Context) func() error {
		found, err := rebuild.ReadObject(ctx, l.src.Bucket, o, n)
		return func() error {
			if errors.Is(err, storage.ErrCorrupt) {
				return nil // an abandoned upload or corruption; Plan reports the hole
			}
			found.Bucket = l.src.URL
			l.found.unlisted = append(l.found.unlisted, found)
			return err
		}
	})
}

// isAccountedFor reports whether an object that no plain entry names cannot add to its range r:
// the range has deleted or compacted the segment, or has folded it with this attempt or a later
// one.
func isAccountedFor(r *manifest.Range, n tiering.Name) bool {
	compacted := n.Attempt >= compaction.FirstAttempt
	if r == nil {
		return compacted
	}
	s := findEntry(r, n.Segment.Seq)
	if s != nil && s.Compacted != nil {
		return s.Seq != n.Segment.Seq || n.Attempt < s.Compacted.Pass // otherwise it may be a copy
	}
	if compacted { // what it replaces is kept until a manifest lists it
		return true
	}
	if s == nil {
		return n.Segment.Seq < r.NextSegment
	}
	return s.Folded != nil && (!isLiveFolded(r, s) || (s.Folded.Origin.IsZero() && n.Attempt == 1))
}
