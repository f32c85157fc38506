package replica

import (
	"context"
	"fmt"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/replication"
)

// isCopied reports whether a range holds the records of a mirror. That never changes, so the cache
// can answer once it has the range.
func (s *Service) isCopied(ctx context.Context, id storage.RangeID) (bool, error) {
	if s.deps.Topic == nil {
		return false, nil
	}
	t, err := s.deps.Topic(ctx, id.Topic, func(t *metadata.Topic) bool { return t.Range(id) != nil })
	if err != nil {
		return false, err
	}
	return t.Range(id).Partition.Copied, nil
}

// checkOffsets refuses a batch that would give an offset of a mirror another record than its source
// has (INV-B5). The caller must hold mu.
func (p *primary) checkOffsets(h *batch.Header) error {
	isSparse := h.Kind == batch.KindSparse
	switch {
	case !p.isCopied && isSparse:
		return fmt.Errorf("segment %s is not a mirror's: %w", p.id, storage.ErrConflict)
	case !p.isCopied:
		return nil
	case !isSparse:
		// Its broker knows of a promotion, which seals this segment. The write waits for the next.
		return fmt.Errorf("segment %s is a mirror's: %w", p.id, storage.ErrFenced)
	case h.Base != p.machine.Next():
		return fmt.Errorf("the batch does not begin at the partition's next offset: %w", storage.ErrConflict)
	case h.End().Next()-p.base > metadata.MaxCopiedSpan:
		p.s.deps.RequestSeal(p.id, replication.ReasonSize)
		return fmt.Errorf("segment %s spans too many offsets: %w", p.id, storage.ErrFenced)
	}
	return nil
}

// CountUnused returns how many offsets of a mirror's segment have no record, including uncommitted
// ones. It is 0 for other segments, and for those that are not served here.
func (s *Service) CountUnused(id storage.SegmentID) uint64 {
	p := s.findPrimary(id)
	if p == nil || !p.isCopied {
		return 0
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.unused
}
