package drain

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/claim"
	"github.com/malachilog/malachi/storage"
)

// awaitPoll is how often Await looks at the drains.
const awaitPoll = 100 * time.Millisecond

// Await waits until the buckets have the records and groups of the topics that were draining at the
// call and pass isWanted. It does not wait for an adoption, as a flush of an active topic does not.
// Errors: storage.ErrConflict (tiering is paused, a clone owns the bucket, or a drain was given up
// meanwhile), and storage.ErrUnavailable, which is an *UnfinishedError if ctx has ended.
func (s *Service) Await(ctx context.Context, isWanted func(topic string) bool) error {
	all, err := s.deps.ControlPlane.ReadAll(ctx)
	if err != nil {
		return err
	}
	var waiting []storage.TopicUID
	for t := range all.TopicsWithDrains() {
		if t.IsDraining() && isWanted(t.Name) {
			waiting = append(waiting, t.UID)
		}
	}
	for len(waiting) > 0 {
		gone, err := s.awaitCached(ctx, waiting)
		if len(gone) == 0 || err != nil {
			return err
		}
		// A topic that the cache lacks may have been given up, or be moving to another shard.
		if waiting, err = s.readRunning(ctx, gone); err != nil {
			return err
		}
	}
	return nil
}

// readRunning returns the drains among uids that have not ended. It fails if one was given up.
func (s *Service) readRunning(ctx context.Context, uids map[storage.TopicUID]bool) ([]storage.TopicUID, error) {
	all, err := s.deps.ControlPlane.ReadAll(ctx)
	if err != nil {
		return nil, err
	}
	var running []storage.TopicUID
	for _, d := range all.ListDeletions() {
		switch {
		case !uids[d.UID]:
		case d.Drain.IsRunning():
			running = append(running, d.UID)
		case d.Drain.IsAbandoned():
			return nil, fmt.Errorf("flush the deleted topic %s: its drain was given up, so the bucket lacks its "+
				"newest records or groups; flush again to accept that: %w", d.Name, storage.ErrConflict)
		}
	}
	return running, nil
}

// awaitCached waits until the cache shows no work for some drains. It returns those that the cache
// no longer has. Errors as Await.
func (s *Service) awaitCached(
	ctx context.Context, waiting []storage.TopicUID,
) (gone map[storage.TopicUID]bool, _ error) {
	gone = map[storage.TopicUID]bool{}
	for len(waiting) > 0 {
		t := s.topics.Draining(waiting[0])
		switch {
		case t == nil:
			gone[waiting[0]] = true
			waiting = waiting[1:]
		case !s.topics.Policy(t).Tiering:
			waiting = waiting[1:]
		case s.topics.Paused():
			return nil, fmt.Errorf("flush the deleted topic %s: tiering is paused: run `malachi tiering resume`: %w",
				t.Name, storage.ErrConflict)
		case s.deps.ClaimLost(s.topics.Policy(t).Bucket):
			return nil, fmt.Errorf("flush the deleted topic %s: %w",
				t.Name, claim.TakenError(s.topics.Policy(t).Bucket))
		case t.Adopts && t.IsSaved():
			if err := s.saveAdopting(ctx, t); err != nil {
				return nil, fmt.Errorf("flush the deleted topic %s: %w", t.Name, buckets.ToStorageError(err))
			}
			waiting = waiting[1:]
		case pause.For(ctx, awaitPoll) != nil:
			return nil, &UnfinishedError{t.Name, len(waiting), len(slices.Collect(t.Unsaved))}
		}
	}
	return gone, nil
}

// SkipAdoption ends a drain that has uploaded all records, and only waits for its adoption. Errors:
// storage.ErrUnavailable, storage.ErrConflict, storage.ErrOutcomeUnknown.
func (s *Service) SkipAdoption(ctx context.Context, t *metadata.Topic) error {
	if err := s.saveAdopting(ctx, t); err != nil {
		return buckets.ToStorageError(err)
	}
	return s.deps.ControlPlane.EndDrain(ctx, metadata.EndDrain{Name: t.Name, UID: t.UID, SavedGroups: true})
}

// saveAdopting writes what the end of the drain would, which can be much later.
func (s *Service) saveAdopting(ctx context.Context, t *metadata.Topic) error {
	if err := s.deps.Manifests.WriteDrainingGroups(ctx, s.locateBucket(t), t); err != nil {
		return err
	}
	return s.deps.Manifests.WriteDrained(ctx, t)
}

// UnfinishedError reports the drains that Await was still waiting for. Its text changes whenever
// they make progress.
type UnfinishedError struct {
	first            string
	topics, segments int
}

func (e *UnfinishedError) Error() string {
	return fmt.Sprintf("%d deleted topics are still being uploaded, starting with %s, which has %d segments left: "+
		"see `malachi tiering status`", e.topics, e.first, e.segments)
}

// Unwrap returns storage.ErrUnavailable.
func (*UnfinishedError) Unwrap() error { return storage.ErrUnavailable }
