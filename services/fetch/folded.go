package fetch

import (
	"context"
	"errors"
	"fmt"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/page"
)

// segmentAt is like Range.SegmentAt, but returns the segment within a folded entry.
func (s *Service) segmentAt(
	ctx context.Context, t *metadata.Topic, r *metadata.Range, o storage.Offset,
) (*metadata.Segment, error) {
	seg := r.SegmentAt(o)
	if seg == nil || seg.State != metadata.SegmentFolded {
		return seg, nil
	}
	p, err := s.readFolded(ctx, t, seg)
	if err != nil {
		return nil, err
	}
	return p.At(p.IndexAt(o)), nil
}

// readFolded returns the segments of a folded entry. A missing or corrupt page is a non-retryable
// DATA_CORRUPT only if the current metadata still refers to it.
func (s *Service) readFolded(ctx context.Context, t *metadata.Topic, folded *metadata.Segment) (metadata.Page, error) {
	p, err := s.deps.ReadFolded(ctx, folded)
	bad, ok := errors.AsType[*page.Error](err)
	if !ok {
		return p, err
	}
	now, err := s.rereadTopic(ctx, t)
	if err != nil {
		return p, err
	}
	same := now.FoldedAt(folded.ID)
	if same == nil || same.DeleteTime() != 0 || same.Folded().Page != folded.Folded().Page {
		return p, fmt.Errorf("page %q was replaced or has expired: %w", bad.Key, storage.ErrStaleRoute)
	}
	return p, rpc.Fail(v1.Reason_DATA_CORRUPT, map[string]string{"segment": folded.ID.String(), "object": bad.Key},
		"segments %d to %d of range %s cannot be read: %v: see malachi tiering status",
		folded.ID.Seq, folded.LastSeq(), folded.ID.Range, bad)
}
