package autoresize

import (
	"context"
	"errors"
	"time"

	"github.com/malachilog/malachi/internal/core/demand"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// apply makes the splits or merges of a change. Each is complete by itself, so a change can stop
// anywhere. A later decision repeats the steps that are still due.
func (s *Service) apply(ctx context.Context, t *metadata.Topic, change demand.Change) {
	change.Time = storage.Time(time.Now().UnixNano())
	log := s.deps.Logger.With("topic", t.Name, "reason", change.Explain(true))
	var done int
	var err error
	if len(change.Splits) > 0 {
		done, err = s.split(ctx, t, change)
	} else {
		done, err = s.merge(ctx, change)
	}
	if done > 0 {
		log.InfoContext(ctx, "ranges resized automatically", "from", change.RangesBefore, "steps", done)
	}
	if err != nil && ctx.Err() == nil {
		log.InfoContext(ctx, "failed to resize ranges automatically", "error", err)
	}
}

// split returns the number of splits that it has made, and the first error.
func (s *Service) split(ctx context.Context, t *metadata.Topic, change demand.Change) (done int, first error) {
	active := map[storage.Slice]storage.RangeID{}
	for _, r := range t.Owners() {
		active[r.Slice] = r.ID
	}
	for _, slice := range change.Splits {
		id, exists := active[slice]
		if !exists { // the split that would have made it has failed
			continue
		}
		halves, err := s.deps.Replace(ctx, change.Decision, id)
		if err != nil {
			if first == nil {
				first = err
			}
			// A blocked range must not keep the others from splitting, but a limit applies to all.
			if errors.Is(err, storage.ErrTooLarge) || ctx.Err() != nil {
				break
			}
			continue
		}
		low, high := slice.Halves()
		active[low], active[high] = halves[0], halves[1]
		done++
	}
	return done, first
}

// merge returns the number of merges that it has made. It stops at an error, because no merge is
// urgent.
func (s *Service) merge(ctx context.Context, change demand.Change) (done int, _ error) {
	for _, pair := range change.Merges {
		if _, err := s.deps.Replace(ctx, change.Decision, pair[:]...); err != nil {
			return done, err
		}
		done++
	}
	return done, nil
}
