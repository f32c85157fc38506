package compactor

import (
	"context"
	"errors"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/tiering"
)

// A call cannot read a large topic to make sure that its keys are plain, so it erases the plain
// key, and leaves a search to the coordinator. One survey serves all of a topic's searches. The
// metadata keeps its progress, so that it resumes after a restart, and reads a segment only once.

// Searcher finds keys that name a schema.
type Searcher interface {
	// SurveyKeys reports whether a topic has such a key. Now and then, it tells onProgress the
	// offset before which a range has none.
	SurveyKeys(
		ctx context.Context, t *metadata.Topic, onProgress func(*metadata.Range, storage.Offset) error,
	) (hasEncodedKeys bool, _ error)
	// FindOtherForms returns the other forms of the plain key in a marker. It fails with
	// storage.ErrConflict if they may be incomplete, or have another key, or if the key has a value
	// from after the marker. The error is compaction.ErrSharedBytes if erasing the plain key could
	// remove another key.
	FindOtherForms(ctx context.Context, t *metadata.Topic, marker compaction.Appended) ([]*v1.KeyForm, error)
}

// runSearches ends the searches of the erasures that a topic has now.
func (s *Service) runSearches(ctx context.Context, cached *metadata.Topic) error {
	if len(cached.Compaction.ListSearching()) == 0 {
		return nil
	}
	t, err := s.readTopic(ctx, cached.Name, cached.UID)
	if err != nil {
		return err
	}
	hasEncodedKeys, err := s.deps.Broker.SurveyKeys(ctx, t, func(r *metadata.Range, before storage.Offset) error {
		if !s.worksOn(t) {
			return errStopped
		}
		if min(before, r.SealedEnd.Next()) <= r.Compaction.Plain {
			return nil
		}
		return s.propose(ctx, t, metadata.NotePlainKeys{Range: r.ID, Before: before})
	})
	if err != nil {
		return err
	}
	for _, e := range t.Compaction.ListSearching() {
		end := metadata.EndSearch{ID: e.ID}
		if hasEncodedKeys {
			err := s.eraseOtherForms(ctx, t, &e)
			end.Withdraws = errors.Is(err, compaction.ErrSharedBytes)
			if end.Failed = errors.Is(err, storage.ErrConflict); end.Failed {
				s.Counters.FailedErasures.Add(1) // first, because a proposal can take effect despite an error
				s.deps.Logger.WarnContext(ctx, "an erasure cannot remove other encodings of its key; repeat it",
					"topic", t.Name, "erasure", e.ID, "error", err)
			} else if err != nil {
				return err
			}
		}
		if err := s.propose(ctx, t, end); err != nil {
			return err
		}
	}
	return nil
}

// eraseOtherForms adds erasures to the request of e. It returns storage.ErrConflict if only a new
// call can erase the forms.
func (s *Service) eraseOtherForms(ctx context.Context, t *metadata.Topic, e *compaction.Erasure) error {
	// A value with a slightly earlier time can still have followed the request.
	marker := compaction.Appended{
		Range: e.Range(t.UID), Offset: e.Marker, Time: e.RequestTime - storage.Time(tiering.MaxSkew),
	}
	forms, err := s.deps.Broker.FindOtherForms(ctx, t, marker)
	if err != nil || len(forms) == 0 {
		return err
	}
	if t, err = s.CheckErasable(ctx, t.Name, t.UID); err != nil {
		return err
	}
	_, err = s.startErasures(ctx, t, e.Request, time.Duration(e.MarkerRetention), KeysOf(forms))
	return err
}
