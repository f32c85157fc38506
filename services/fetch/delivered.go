package fetch

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/frontier"
)

// delivered moves a cursor to where its reader stands within the page behind it. All batches of that page are of ranges that the cursor names, so a slice says which range is
// meant, also when another one has followed since. A batch may name a narrower slice than its range has: the one that it was cut for.
func delivered(t *metadata.Topic, f *frontier.Frontier, had []*v1.Delivered) error {
	if len(had) > frontier.MaxPositions {
		return fmt.Errorf("%d ranges were delivered from: %w", len(had), frontier.ErrMalformed)
	}
	gone := slices.ContainsFunc(f.Positions, func(p frontier.Position) bool { return t.Range(p.Range) == nil }) // its reader is told that it was lost, wherever it stands
	for _, d := range had {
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
		case !gone:
			return fmt.Errorf("records were delivered from a range that it does not name, with slice %s: %w", named, frontier.ErrMalformed)
		}
	}
	if err := f.CheckPart(); err != nil {
		return err
	}
	return f.Fit(metadata.Lineage{Topic: t})
}

// applyDelivered is delivered for a cursor that goes back to the client. An
// offset past the end would skip later records. The check is bounded, because
// an unavailable range must not keep a consumer from saving its position.
func (s *Service) applyDelivered(ctx context.Context, t *metadata.Topic, f *frontier.Frontier, had []*v1.Delivered) error {
	if err := delivered(t, f, had); err != nil {
		return badCursor(err)
	}
	ctx, cancel := context.WithTimeout(ctx, silentAfter)
	defer cancel()
	if err := s.CheckOffsets(ctx, t, *f); errors.Is(err, storage.ErrBeyondEnd) {
		return err
	}
	return nil
}
