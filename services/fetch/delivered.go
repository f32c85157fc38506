package fetch

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// advanceByDelivered advances a cursor by the records delivered from the page that follows it. That
// page has only ranges of the cursor, so a slice identifies its range even after a later split. A
// batch's slice may be narrower than its range's.
func advanceByDelivered(t *metadata.Topic, f *frontier.Frontier, delivered []*v1.Delivered) error {
	if len(delivered) > frontier.MaxPositions {
		return fmt.Errorf("%d ranges were delivered from: %w", len(delivered), frontier.ErrMalformed)
	}
	// A range lost in a restore is reported at any offset.
	hasLostRange := slices.ContainsFunc(f.Positions, func(p frontier.Position) bool { return t.Range(p.Range) == nil })
	for _, d := range delivered {
		key := d.GetSlice()
		named := storage.Slice{Prefix: key.GetPrefix(), Depth: uint8(min(key.GetDepth(), math.MaxUint8))}
		var from, to int
		if named.Valid() {
			from, to = f.FindOverlap(named)
		}
		i := slices.IndexFunc(f.Positions[from:to], func(p frontier.Position) bool {
			r := t.Range(p.Range)
			return r != nil && r.Slice.Covers(named)
		})
		switch {
		case i >= 0:
			f.Positions[from+i].Offset = max(f.Positions[from+i].Offset, storage.Offset(d.GetOffset()))
		case !hasLostRange:
			return fmt.Errorf("delivered slice %s matches no range of the cursor: %w", named, frontier.ErrMalformed)
		}
	}
	if err := f.CheckPart(); err != nil {
		return err
	}
	return f.Fit(metadata.Lineage{Topic: t})
}

// applyDelivered is advanceByDelivered for a cursor that is returned to the client. An offset past
// the end would skip later records. The check has a timeout, so that an unavailable range cannot
// prevent saving a position.
func (s *Service) applyDelivered(
	ctx context.Context, t *metadata.Topic, f *frontier.Frontier, delivered []*v1.Delivered,
) error {
	if err := advanceByDelivered(t, f, delivered); err != nil {
		return badCursor(err)
	}
	f.DeriveRotation() // that of the cursor would start at the same range again
	ctx, cancel := context.WithTimeout(ctx, unresponsiveAfter)
	defer cancel()
	if err := s.CheckOffsets(ctx, t, *f); errors.Is(err, storage.ErrBeyondEnd) {
		return err
	}
	return nil
}
