package sweep

import (
	"context"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/page"
)

// foldedObjects classifies the objects of unexpired folded entries. A listing returns them entry by
// entry, so it remembers the last page, or the failure to read it.
type foldedObjects struct {
	read  func(context.Context, *metadata.Segment) (metadata.Page, error)
	entry *metadata.Segment
	page  metadata.Page
	err   error
}

func (f *foldedObjects) classify(
	ctx context.Context,
	r *metadata.Range,
	entry *metadata.Segment,
	n tiering.Name,
) verdict {
	if f.entry != entry {
		f.page, f.err = f.read(ctx, entry)
		f.entry = entry // last, so that a panic cannot pair it with the page of another entry
	}
	if f.err != nil {
		return verdict{Live: true} // the page can be rebuilt from these objects
	}
	seg := f.page.Segment(n.Segment.Seq)
	if seg == nil {
		return verdict{}
	}
	why, _ := r.ObsoleteReason(seg, metadata.Name{Segment: n.Segment, Attempt: n.Attempt})
	return verdict{DeleteReason: why, Live: isRecorded(seg, n)}
}

// classifyPage is classifyObject for a page.
func (s *Service) classifyPage(id storage.RangeID, ref page.Ref) verdict {
	v := s.deletionVerdict(metadata.Name{Segment: storage.SegmentID{Range: id, Seq: ref.Last}, OfPage: true})
	if t, ok := s.topics.CachedTopicByUID(id.Topic); ok && v.DeleteReason == "" {
		v.Live = t.Range(id) != nil && ref.Last < t.Range(id).NextSegment
	}
	return v
}
