package transactions

import (
	"context"
	"errors"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// CheckPolicy refuses a target if a plain write to one of its ranges would fail because the topic's
// policy was deleted. Its publication would wait for that policy. t may come from the cache.
// Errors: storage.ErrPolicyUnresolved, and those of reading the metadata.
func (s *Service) CheckPolicy(ctx context.Context, t *metadata.Topic, target transaction.Target) error {
	if _, exists := s.cp.CachedPolicyOf(t); exists || s.checkRanges(t, target.Partitions) == nil {
		return nil
	}
	t, err := s.cp.ReadTopic(ctx, t.Name) // the error is final, so the cache is not enough
	if err == nil {
		_, err = s.cp.ReadState(ctx)
	}
	if err != nil {
		return err
	}
	return s.checkRanges(t, target.Partitions)
}

// checkSpace refuses a target whose own replicas lack room. Errors: storage.ErrDiskFull.
func (s *Service) checkSpace(target transaction.Target) error {
	t, err := s.cp.CachedActiveTopic(target.Topic)
	if err == nil {
		return s.deps.CheckSpace(t, listRanges(t, target.Partitions))
	}
	return nil // the publication skips a deleted topic
}

// listRanges returns the ranges of some partitions, or else all: keys are routed at the
// publication.
func listRanges(t *metadata.Topic, partitions []int32) (ranges []*metadata.Range) {
	if len(partitions) == 0 {
		return t.Owners()
	}
	for _, number := range partitions {
		ranges = append(ranges, t.RangeAt(partition.PositionOf(number)))
	}
	return ranges
}

func (s *Service) checkRanges(t *metadata.Topic, partitions []int32) error {
	for _, r := range listRanges(t, partitions) {
		if _, err := s.deps.NextPolicy(r); errors.Is(err, storage.ErrPolicyUnresolved) {
			return err
		}
	}
	return nil
}
