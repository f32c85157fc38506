package sweep

import (
	"context"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/page"
)

// borrowed holds this cluster's own objects and pages that restored topics still read. They are
// kept until they have been copied, or until the grace period of the reader's deletion has ended,
// whatever the metadata of the original topic says (INV-B7).
type borrowed struct {
	objects map[tiering.Name]bool
	spans   map[storage.RangeID][]borrowedSpan // by the range in the keys
	readers map[storage.TopicUID]string        // the name of one such topic, by the topic in the keys
	// deleted has the deleted readers. A tombstone names no objects, so it keeps all of its
	// source's.
	deleted metadata.LaterDeletions
}

// borrowedSpan is a folded entry. All upload attempts of its segments are kept.
type borrowedSpan struct {
	first, last uint32
	page        page.Ref
}

func (b *borrowed) hasObject(n tiering.Name) bool {
	return b.objects[n] || slices.ContainsFunc(b.spans[n.Segment.Range], func(s borrowedSpan) bool {
		return s.first <= n.Segment.Seq && n.Segment.Seq <= s.last
	})
}

func (b *borrowed) hasPage(r storage.RangeID, ref page.Ref) bool {
	return slices.ContainsFunc(b.spans[r], func(s borrowedSpan) bool { return s.page == ref })
}

// readBorrowed reads all metadata shards. It also refreshes the cached pause flag, so it precedes
// every deletion from a bucket.
//
// Active and deleted readers come from one read, so a topic that is deleted meanwhile is among
// either. A purge ends a reader's grace period only if the earlier read periods has seen it too,
// and never if that is nil: see readGracePeriods.
func (s *Service) readBorrowed(ctx context.Context, periods *gracePeriods) (*borrowed, error) {
	all, err := s.deps.ControlPlane.ReadAll(ctx)
	if err == nil {
		_, err = s.deps.ControlPlane.ReadState(ctx)
	}
	if err != nil {
		return nil, fmt.Errorf("find the objects that restored topics read: %w", err)
	}
	out := &borrowed{objects: map[tiering.Name]bool{}, spans: map[storage.RangeID][]borrowedSpan{}}
	out.readers = map[storage.TopicUID]string{}
	deletions := all.ListDeletions()
	for i, d := range deletions {
		deletions[i].Grace.Purged = periods != nil && periods.deletions[d.UID].Grace.Purged
	}
	out.deleted = metadata.FindLaterDeletions(deletions, storage.Time(s.cfg.Grace))
	for t := range all.Topics() {
		for seg := range t.Foreign {
			at := seg.Location()
			if at.Origin.Cluster != s.buckets.Cluster {
				continue
			}
			out.readers[at.Origin.Topic] = t.Name
			if f := seg.Folded(); f != nil {
				r := seg.ID.Range
				r.Topic = at.Origin.Topic
				out.spans[r] = append(out.spans[r], borrowedSpan{seg.ID.Seq, f.Last, f.Page})
			} else {
				out.objects[buckets.Name(seg)] = true
			}
		}
	}
	return out, nil
}
