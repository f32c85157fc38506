package transactions

import (
	"context"
	"errors"
	"math"
	"slices"

	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// GuardLayout runs a step that adds a partition to a topic, after the native transactions that have
// placed records in its current partitions. t must be current. Errors: those of add, and retryable
// ones.
func (s *Service) GuardLayout(
	ctx context.Context, t *metadata.Topic, add func(ctx context.Context, unlessUpdatedAfter uint64) error,
) error {
	if !t.Transactions.Has(topicconfig.Output) {
		// A transaction sets the role before it checks the layout. The topic's shard orders the
		// role and the addition, so either the addition fails, or the transaction sees the new
		// partition.
		return add(ctx, t.MetaVersion)
	}
	ctx, cancel := context.WithTimeout(ctx, attemptTimeout)
	defer cancel()
	if err := s.EnsureStaging(ctx); err != nil { // a restore brings back only the role
		return err
	}
	return s.Coordinator.WithLayoutLock(ctx, transaction.Target{Topic: t.UID, Name: t.Name},
		int32(t.Partitions.Count), func() error { return add(ctx, t.MetaVersion) })
}

// GuardConversion runs the step that takes a topic's partitions away, unless a transaction has
// records for them. t must be current. Errors: storage.ErrConflict, those of convert, and retryable
// ones.
func (s *Service) GuardConversion(
	ctx context.Context, t *metadata.Topic, convert func(ctx context.Context, unlessUpdatedAfter uint64) error,
) error {
	if !t.Transactions.Has(topicconfig.Output) {
		return convert(ctx, 0) // the topic's shard refuses it if a transaction sets the role first
	}
	ctx, cancel := context.WithTimeout(ctx, attemptTimeout)
	defer cancel()
	if err := s.EnsureStaging(ctx); err != nil { // a restore brings back only the role
		return err
	}
	return s.Coordinator.WithElasticLock(ctx, transaction.Target{Topic: t.UID, Name: t.Name},
		func() error { return convert(ctx, t.MetaVersion) })
}

// maxConfirmed limits Service.confirmed. A miss costs one read of the metadata.
const maxConfirmed = 8192

// confirmation identifies a target of a Kafka transaction.
type confirmation struct {
	identity transaction.Identity
	serial   uint64
	topic    storage.TopicUID
}

// ConfirmPartitions must succeed before an open Kafka transaction stages records for some of its
// topics. Errors: those of transaction.Coordinator.ConfirmPartitions.
func (s *Service) ConfirmPartitions(ctx context.Context, r *transaction.Record, topics []storage.TopicUID) error {
	var reads each.ErrGroup
	for _, target := range r.Targets {
		key := confirmation{r.Identity, r.Serial, target.Topic}
		if len(target.Partitions) == 0 || !slices.Contains(topics, target.Topic) || s.isConfirmed(key) {
			continue
		}
		reads.Go(func() error {
			err := s.confirmTarget(ctx, target)
			if err == nil {
				s.markConfirmed(key)
			}
			return err
		})
	}
	return reads.Wait()
}

func (s *Service) markConfirmed(key confirmation) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.confirmed.Put(key, true)
	if s.confirmed.Len() > maxConfirmed {
		s.confirmed.RemoveOldest()
	}
}

func (s *Service) isConfirmed(key confirmation) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.confirmed.Get(key)
}

func (s *Service) confirmTarget(ctx context.Context, target transaction.Target) error {
	return s.Coordinator.ConfirmPartitions(target, func() (int, error) {
		switch t, err := s.cp.ReadTopic(ctx, target.Name); {
		case errors.Is(err, storage.ErrTopicNotFound), err == nil && t.UID != target.Topic:
			return math.MaxInt, nil // the publication skips a deleted topic
		case err != nil:
			return 0, err
		default:
			return t.Partitions.Count, nil
		}
	})
}

// FenceLayout repeats the topic's role, which is an update that changes no setting.
func (e env) FenceLayout(ctx context.Context, topic transaction.Target) error {
	if err := e.cp.CheckContact(topic.Name); err != nil { // waiting would delay the timeouts of other topics
		return err
	}
	_, err := e.cp.UpdateTopic(ctx, controlplane.TopicUpdate{
		Name: topic.Name, UID: topic.Topic, Update: topicconfig.Update{Transactions: topicconfig.Output},
	})
	if errors.Is(err, storage.ErrTopicNotFound) {
		return nil
	}
	return err
}

// checkLayout returns nil if a topic keeps the partitions of placedBy until a stored transaction
// has ended. Errors: transaction.ErrLayoutChanging, and those of reading the metadata.
func (s *Service) checkLayout(ctx context.Context, placedBy *metadata.Topic) error {
	table, err := s.cp.ReadTransactions(ctx)
	if err != nil {
		return err
	}
	if err := table.CheckLayoutUnlocked(placedBy.UID); err != nil {
		return err
	}
	t, err := s.cp.ReadTopic(ctx, placedBy.Name) // second, because a lock ends after its change
	if err == nil && t.Partitions.Count != placedBy.Partitions.Count {
		return transaction.ErrLayoutChanging
	}
	return err
}
