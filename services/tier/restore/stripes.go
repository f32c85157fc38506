package restore

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// stripeObjects is the number of objects after which a stripe ends. The last request of a stripe is
// partly wasted, so stripes add at most an eighth to the requests.
var stripeObjects = sizes.Get("restore.stripe-objects", 8*objectstore.MaxList)

// concurrentStripes is the number of stripes of one topic that are listed at a time.
const concurrentStripes = 8

// stripe is an interval of a topic's keys that is listed once, in order. It can be part of a long
// range, or hold many short ranges.
type stripe struct {
	interval
	folded []rangeEntry // in key order

	// These are the results.
	found    foundObjects
	checked  map[storage.SegmentID][]manifest.Segment // what to restore for each live folded entry
	problems Input                                    // only Lost and Unreachable
}

type rangeEntry struct {
	r *manifest.Range
	s *manifest.Segment
}

// cutStripes returns stripes that cover all keys of a topic, also those of unknown ranges.
func cutStripes(m *manifest.Topic) []*stripe {
	ranges := slices.SortedFunc(slices.Values(m.Ranges), func(a, b manifest.Range) int {
		return strings.Compare(tiering.OffsetPrefix(m.Cluster, a.ID, 0), tiering.OffsetPrefix(m.Cluster, b.ID, 0))
	})
	last := &stripe{}
	stripes, objects := []*stripe{last}, 0
	for _, r := range ranges {
		for i := range r.Segments {
			s := &r.Segments[i]
			if objects >= stripeObjects {
				last.to = findInterval(m, r.ID, s).from
				last = &stripe{interval: interval{from: last.to}}
				stripes = append(stripes, last)
				objects = 0
			}
			if s.Folded != nil && s.End.Holds(s.Base) {
				last.folded = append(last.folded, rangeEntry{&r, s})
			}
			if isLiveFolded(&r, s) {
				objects += int(s.Folded.Segments)
			} else if s.Object != nil {
				objects++
			}
		}
	}
	return stripes
}

// check sets the stripe's results. With an earlier listing, it checks only the folded entries that
// were incomplete, because their objects may have arrived since.
func (s *stripe) check(ctx context.Context, src Source, m indexedManifest, earlier *listing) (err error) {
	s.checked = map[storage.SegmentID][]manifest.Segment{}
	s.problems = Input{Unreachable: map[string]bool{}, Lost: map[storage.SegmentID]string{}}
	pages := pageChecker{src: src, m: m.Topic, in: &s.problems, windows: map[windowID]*objectstore.Window{}}
	// Plain and folded entries alternate in key order, so they share the requests of one window.
	window := pages.window(src.Bucket, src.URL, nil)
	plain := lister{src: src, m: m, window: window, footers: objectstore.NewPipeline(ctx)}
	defer plain.footers.Stop()
	listPlain := func(from, to string) error {
		if earlier != nil {
			return nil
		}
		return plain.list(ctx, interval{from, to})
	}
	after := s.from
	for _, e := range s.folded {
		keys := findInterval(m.Topic, e.r.ID, e.s)
		if err := listPlain(after, keys.from); err != nil {
			return err
		}
		after = keys.to
		if !isLiveFolded(e.r, e.s) {
			continue
		}
		folded := foldedEntry(e.r.ID, e.s)
		if earlier != nil && earlier.intact[folded.ID] != nil {
			s.checked[folded.ID] = earlier.intact[folded.ID]
		} else if s.checked[folded.ID], err = pages.checkEntry(ctx, folded); err != nil {
			return fmt.Errorf("page %s of topic %s: %w", m.PageKey(e.r.ID, e.s.Folded), m.Name, err)
		}
	}
	if err := listPlain(after, s.to); err != nil {
		return err
	}
	s.found, err = plain.finish()
	return err
}

// gatherListing compares m with the source's listing, and sets the Manifest, Unlisted, Lost and
// Unreachable of in. It returns the keys of the plain entries' objects that the source has.
func gatherListing(ctx context.Context, src Source, m *manifest.Topic, in *Input) (map[string]bool, error) {
	id, indexed := listingID{src.restoreID, src.URL, m.Ref()}, indexManifest(m)
	stripes, known := cutStripes(m), src.listings.get(id)
	running, checking := each.WithContext(ctx)
	running.SetLimit(concurrentStripes)
	for _, s := range stripes {
		running.Go(func() error { return s.check(checking, src, indexed, known) })
	}
	if err := running.Wait(); err != nil {
		return nil, err
	}
	var again []interval // the keys that need another listing
	if known == nil {
		known = summarizeStripes(indexed, stripes)
		src.listings.put(id, known)
	} else {
		again = known.findIncomplete(m)
	}
	checked := map[storage.SegmentID][]manifest.Segment{}
	for _, s := range stripes {
		maps.Copy(checked, s.checked)
		maps.Copy(in.Lost, s.problems.Lost)
		maps.Copy(in.Unreachable, s.problems.Unreachable)
	}
	// A segment that has left its folded entry may have an object of another attempt.
	in.Manifest, _ = replaceFolded(m, func(folded *metadata.Segment) ([]manifest.Segment, error) { // it never fails
		for _, s := range checked[folded.ID] {
			if s.Folded == nil {
				again = append(again, findInterval(m, folded.ID.Range, &s))
			}
		}
		return checked[folded.ID], nil
	})
	more, err := listObjects(ctx, src, in.Manifest, again...)
	if err != nil {
		return nil, err
	}
	in.Unlisted = slices.Concat(known.unlisted, more.unlisted)
	listed := map[string]bool{}
	for key := range indexed.named {
		listed[key] = !known.absent[key]
	}
	for _, key := range more.named {
		listed[key] = true
	}
	return listed, nil
}
