package controlplane

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// Transactions stores the records of transactional IDs, and the positions that they commit. Its
// calls can fail with storage.ErrUnavailable, and its changes with storage.ErrOutcomeUnknown.
type Transactions struct{ core *Core }

// EnsureStaging returns the staging topic, and creates it at its first use.
func (c Transactions) EnsureStaging(ctx context.Context) (*metadata.Topic, error) {
	if t, ok := TopicCache(c).CachedTopic(transaction.StagingTopic); ok {
		return t, nil
	}
	cmd := &metadata.CreateTopic{
		Name: transaction.StagingTopic, InitialRanges: 1, Time: c.core.now(),
		Partitions: transaction.KafkaPartitions + transaction.NativePartitions,
	}
	if _, err := io.ReadFull(c.core.deps.Rand, cmd.UID[:]); err != nil {
		return nil, fmt.Errorf("generate a uid: %w", err)
	}
	cmd.Nonce = metadata.Nonce(cmd.UID)
	if err := c.core.applyCommand(ctx, cmd.Name, cmd); err != nil && !errors.Is(err, storage.ErrTopicExists) {
		return nil, fmt.Errorf("use transactions: %w", err)
	}
	return Topics(c).ReadTopic(ctx, cmd.Name)
}

// CachedTransactions returns the table as this broker has applied it. It is nil before the first
// transaction, and can be while a split moves it.
func (c Transactions) CachedTransactions() *transaction.Table {
	if view, _ := c.core.routes.Load().Cached(transaction.StagingTopic); view != nil {
		return view.Transactions()
	}
	return nil
}

// ReadTransactions reads the table linearizably.
func (c Transactions) ReadTransactions(ctx context.Context) (*transaction.Table, error) {
	view, _, err := c.core.readTopic(ctx, transaction.StagingTopic)
	if err != nil && !errors.Is(err, storage.ErrTopicNotFound) {
		return nil, err
	}
	return view.Transactions(), nil
}

// PutTransaction proposes transaction.Table.Put, and returns its errors.
func (c Transactions) PutTransaction(ctx context.Context, expect uint64, next transaction.Record) error {
	if next.State != transaction.Idle && next.Size() > transaction.LimitRecord.Max { // with the limit's name
		return transaction.LimitRecord.Exceeded(next.Size())
	}
	cmd := &metadata.PutTransaction{Expect: expect, Record: next}
	res, err := c.core.applyRangeCommand(ctx, transaction.StagingTopic, cmd, storage.RangeID{})
	switch res.Outcome {
	case metadata.OutcomeConflict:
		return transaction.ErrOvertaken
	case metadata.OutcomeNoLane:
		return transaction.ErrNoLane
	case metadata.OutcomeStagingLost:
		return transaction.ErrStagingLost
	case metadata.OutcomeNotFound: // Kafka producers outlive a cluster that is restored
		return transaction.ErrUnknownProducer
	}
	return err
}

// ExpireTransactions proposes transaction.Table.Expire.
func (c Transactions) ExpireTransactions(ctx context.Context, records []transaction.Stamped) error {
	return c.core.applyCommand(ctx, transaction.StagingTopic, &metadata.ExpireTransactions{Records: records})
}

// StorePositions proposes a command, and returns the groups that it has skipped. Errors:
// storage.ErrTopicNotFound.
func (c Transactions) StorePositions(ctx context.Context, cmd metadata.StorePositions) (skipped []string, _ error) {
	cmd.Time = c.core.now()
	res, err := c.core.applyRangeCommand(ctx, cmd.Positions[0].Name, &cmd, storage.RangeID{})
	for i, g := range res.Groups {
		if g.Outcome != metadata.OutcomeOK {
			skipped = append(skipped, cmd.Positions[i].Group)
		}
	}
	return skipped, err
}

// CheckGroupChange returns the error that ChangeGroup would return on the cached state.
func (c ConsumerGroups) CheckGroupChange(change metadata.GroupChange) error {
	view, _ := c.core.routes.Load().Cached(change.TopicName)
	if view == nil {
		return storage.ErrStaleRoute
	}
	res := view.CheckGroupChange(&change)
	return commandError(metadata.Result{Outcome: res.Outcome, Detail: res.Detail})
}
