// Package resize changes a topic's number of ranges or partitions by splits and merges. It plans
// each round from the topic alone, so it tolerates concurrent changes and can be resumed by anyone.
package resize

import (
	"context"
	"errors"
	"fmt"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// concurrency limits the splits or merges that run at a time.
const concurrency = 4

// Coordinator splits and merges ranges. See coordinator.Coordinator.
type Coordinator interface {
	Replace(ctx context.Context, ids ...storage.RangeID) ([]storage.RangeID, error)
	Repartition(ctx context.Context, partitions uint32, unlessUpdatedAfter uint64, ids ...storage.RangeID) error
}

// Guard runs a round that changes the partitions of a partitioned topic. It chooses
// metadata.ReplaceRanges.UnlessUpdatedAfter.
type Guard func(
	ctx context.Context, t *metadata.Topic, add func(ctx context.Context, unlessUpdatedAfter uint64) error,
) error

// Job resizes one topic. It is not safe for concurrent use.
type Job struct {
	Coordinator Coordinator
	ReadTopic   func(ctx context.Context, name string) (*metadata.Topic, error)
	// Guard is for adding a partition, and GuardConversion for making the topic elastic.
	Guard, GuardConversion Guard

	// Run updates these. Topic must come from a linearizable read.
	Topic          *metadata.Topic
	Splits, Merges int32
}

// Run applies rounds until the goal is reached, or a round fails without any progress.
func (j *Job) Run(ctx context.Context, goal Goal) error {
	for {
		t := j.Topic
		round, err := goal(t)
		if err != nil || len(round.Steps) == 0 {
			return err
		}
		began, failure := j.guardRound(ctx, round)
		if !began && errors.Is(failure, storage.ErrConflict) {
			return failure // the guard's refusal, which a busy topic would otherwise repeat without end
		}
		next, err := j.ReadTopic(ctx, t.Name)
		switch {
		case err != nil:
			return err
		case next.UID != t.UID:
			return fmt.Errorf("topic %s was deleted meanwhile: %w", t.Name, storage.ErrTopicNotFound)
		case failure != nil && next.MetaVersion == t.MetaVersion:
			advice := "; repeat the request to continue"
			if errors.Is(failure, storage.ErrTooLarge) {
				advice = ""
			}
			return fmt.Errorf("resize of topic %s stopped at %d ranges%s: %w", t.Name, len(t.Owners()), advice, failure)
		}
		j.Topic = next
	}
}

func (j *Job) guardRound(ctx context.Context, round Round) (began bool, err error) {
	if round.Partitions == nil || j.Topic.Partitions.Count == 0 {
		return true, j.applyRound(ctx, round, 0)
	}
	guard := j.Guard
	if *round.Partitions == 0 {
		guard = j.GuardConversion
	}
	err = guard(ctx, j.Topic, func(ctx context.Context, unlessUpdatedAfter uint64) error {
		began = true
		return j.applyRound(ctx, round, unlessUpdatedAfter)
	})
	return began, err
}

func (j *Job) applyRound(ctx context.Context, round Round, unlessUpdatedAfter uint64) error {
	failed := make([]error, len(round.Steps))
	var group each.ErrGroup
	group.SetLimit(concurrency)
	for i, ids := range round.Steps {
		group.Go(func() error {
			if round.Partitions != nil {
				failed[i] = j.Coordinator.Repartition(ctx, *round.Partitions, unlessUpdatedAfter, ids...)
			} else {
				_, failed[i] = j.Coordinator.Replace(ctx, ids...)
			}
			return failed[i]
		})
	}
	err := group.Wait()
	for i, ids := range round.Steps {
		switch {
		case failed[i] != nil:
		case len(ids) == 2:
			j.Merges++
		case round.Partitions == nil || *round.Partitions > 1:
			j.Splits++
		}
	}
	return err
}
