package transactions

import (
	"context"
	"errors"

	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/transaction"
	"github.com/malachilog/malachi/tiering/topicconfig"
)

// GuardLayout runs a step that adds a partition to a topic, after the native transactions that have
// placed records in its current partitions. t must be current. Errors: those of add, and retryable
// ones.
func (s *Service) GuardLayout(
	ctx context.Context, t *metadata.Topic, add func(ctx context.Context, unlessUpdatedAfter uint64) error,
) error {
	var version uint64
	if s.cp.CachedState().Level >= metadata.LevelLayoutFence {
		version = t.MetaVersion
	}
	if !t.Transactions.Has(topicconfig.Output) {
		// A transaction sets the role before it checks the layout. The topic's shard orders the
		// role and the addition, so either the addition fails, or the transaction sees the new
		// partition.
		return add(ctx, version)
	}
	ctx, cancel := context.WithTimeout(ctx, attemptTimeout)
	defer cancel()
	if err := s.EnsureStaging(ctx); err != nil { // a restore brings back only the role
		return err
	}
	return s.Coordinator.WithLayoutLock(ctx, transaction.Target{Topic: t.UID, Name: t.Name},
		int32(t.Partitions.Count), func() error { return add(ctx, version) })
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
