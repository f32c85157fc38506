package fold

import (
	"context"
	"fmt"

	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// MaxUnfold is the most segments that one call of Unfold restores.
const MaxUnfold = metadata.MaxUnfolded - 2

// Unfold turns up to n folded segments, starting at id and within one folded entry, into plain
// entries, so that commands can change them. It returns the topic from a linearizable read, or t if
// the segment is not folded in t. Entries that are foldable may be folded again at any time.
// Errors: those of buckets.Buckets.Page, storage.ErrConflict (the entry has changed or expired),
// storage.ErrTopicNotFound, and those of a proposal.
func (s *Service) Unfold(ctx context.Context, t *metadata.Topic, id storage.SegmentID, n int) (*metadata.Topic, error) {
	folded := t.FoldedAt(id)
	if folded == nil {
		return t, nil
	}
	p, err := s.buckets.Page(ctx, folded)
	if err != nil {
		return nil, err
	}
	from := p.Index(id.Seq)
	to := min(from+min(n, MaxUnfold), p.Len())
	var entries []*metadata.Segment
	if from > 0 {
		entries = append(entries, p.Slice(0, from))
	}
	for i := from; i < to; i++ {
		entries = append(entries, p.At(i))
	}
	if to < p.Len() {
		entries = append(entries, p.Slice(to, p.Len()))
	}
	if err := s.Replace(ctx, t, folded, entries...); err != nil {
		return nil, err
	}
	return controlplane.Reread(ctx, s.deps.ControlPlane, t)
}

// Replace proposes metadata.Unfold for a folded entry of t.
func (s *Service) Replace(
	ctx context.Context, t *metadata.Topic, folded *metadata.Segment, entries ...*metadata.Segment,
) error {
	_, err := s.deps.ControlPlane.Tier(ctx, &metadata.Unfold{
		TopicName: t.Name, Topic: t.UID, Range: folded.ID.Range, Seq: folded.ID.Seq,
		Expect: metadata.HashEntries(folded), Entries: entries,
	})
	return err
}

// SplitAt divides the folded entry around an offset in two, so that the range's start can advance
// to that offset. The offset must be the end of a segment. It does nothing if an entry ends there
// already. Errors: those of Unfold.
func (s *Service) SplitAt(ctx context.Context, t *metadata.Topic, id storage.RangeID, at storage.Offset) error {
	folded := t.Range(id).SegmentAt(at)
	if folded == nil || folded.State != metadata.SegmentFolded || folded.Base == at {
		return nil
	}
	p, err := s.buckets.Page(ctx, folded)
	if err != nil {
		return err
	}
	i := p.IndexAt(at)
	if p.At(i).Base != at {
		return fmt.Errorf("no segment of range %s ends at offset %d: %w", id, at, storage.ErrConflict)
	}
	return s.Replace(ctx, t, folded, p.Slice(0, i), p.Slice(i, p.Len()))
}
