package history

import (
	"context"
	"errors"
	"fmt"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/producers"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

// ErrOriginalGone is final: the batch may be a retry or may reuse the sequence, so it can be
// neither acknowledged nor stored.
var ErrOriginalGone = fmt.Errorf("%w, and those records are no longer available for comparison: %w",
	storage.ErrStaleSequence, storage.ErrOutcomeUnknown)

// ErrOriginalRemoved is the ErrOriginalGone of records that were deleted on purpose, not damaged.
var ErrOriginalRemoved = fmt.Errorf("%w", ErrOriginalGone)

// ReadOriginal reads at least one batch, starting with the one at a location. Errors wrap
// storage.ErrOutcomeUnknown.
func (h *History) ReadOriginal(
	ctx context.Context, at producers.Location, alloc func(n int) []byte,
) ([]reader.Batch, error) {
	got, err := h.readBatch(ctx, at, alloc)
	switch {
	case err == nil, errors.Is(err, ErrOriginalGone):
		return got, err
	case errors.Is(err, storage.ErrUnavailable): // it can wrap the damage of one replica
	case errors.Is(err, storage.ErrDamaged), errors.Is(err, storage.ErrCorrupt):
		return nil, ErrOriginalGone
	}
	return nil, fmt.Errorf("read the batch that was stored under this sequence: %s: %w",
		storage.Text(err), storage.ErrOutcomeUnknown)
}

// ReadDurable returns the complete batch at a location in a sealed segment, if it is durable.
// Errors wrap storage.ErrOutcomeUnknown.
func (h *History) ReadDurable(ctx context.Context, at producers.Location) ([]byte, error) {
	if err := h.CheckDurable(ctx, at, metadata.MaxReplicas); err != nil {
		return nil, err
	}
	got, err := h.ReadOriginal(ctx, at, func(n int) []byte { return make([]byte, n) })
	switch {
	case err != nil:
		return nil, err
	case got[0].Header.Kind != batch.KindData:
		return nil, ErrOriginalRemoved
	}
	return got[0].Data, nil
}

func (h *History) readBatch(
	ctx context.Context, at producers.Location, alloc func(n int) []byte,
) ([]reader.Batch, error) {
	if h.deps.Topic == nil {
		return nil, storage.ErrUnknownSegment
	}
	t, err := h.deps.Topic(ctx, at.Range.Topic, func(*metadata.Topic) bool { return true })
	if err != nil {
		return nil, err
	}
	r := t.Range(at.Range)
	if r == nil || at.Last < r.Start { // retention has deleted it
		return nil, ErrOriginalRemoved
	}
	seg := r.SegmentAt(at.Last)
	if seg != nil && seg.Folded() != nil {
		p, err := h.deps.ReadFolded(ctx, seg)
		if err != nil {
			return nil, err
		}
		seg = (&metadata.Range{Sealed: p.Segments()}).SegmentAt(at.Last)
	}
	if seg == nil {
		return nil, storage.ErrUnknownSegment
	}
	got, _, err := h.deps.ReadSealed(ctx, seg, at.Last, 1, alloc)
	if err == nil && len(got) == 0 {
		err = storage.ErrBeyondEnd
	}
	return got, err
}
