package sweep

import (
	"context"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/page"
)

// borrowed holds this cluster's own objects and pages that restored topics still read. They are
// kept until they have been copied, whatever the metadata of the original topic says.
type borrowed struct {
	objects map[tiering.Name]bool
	spans   map[storage.RangeID][]borrowedSpan // by the range in the keys
	readers map[storage.TopicUID]string        // the name of one such topic, by the topic in the keys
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
func (s *Service) readBorrowed(ctx context.Context) (*borrowed, error) {
	all, err := s.deps.ControlPlane.ReadAll(ctx)
	if err == nil {
		_, err = s.deps.ControlPlane.ReadState(ctx)
	}
	if err != nil {
		return nil, fmt.Errorf("find the objects that restored topics read: %w", err)
	}
	out := &borrowed{objects: map[tiering.Name]bool{}, spans: map[storage.RangeID][]borrowedSpan{}}
	out.readers = map[storage.TopicUID]string{}
	for t := range all.Topics() {
		if t.RestoreTime == 0 {
			continue
		}
		for seg := range topics.SealedSegments(t) {
			at := seg.Location()
			if at == nil || at.Origin == nil || at.Origin.Cluster != s.buckets.Cluster || seg.DeleteTime() != 0 {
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
