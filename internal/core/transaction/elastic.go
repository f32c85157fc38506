package transaction

import (
	"context"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// Records that were staged for a partition cannot be published to an elastic topic, because a
// repeated round would go to other ranges (INV-X2). So a conversion takes a lock, as in layout.go,
// and is refused while a transaction names a partition. It does not wait, because a Kafka
// transaction can stay open for an hour.
//
// A late publisher of an ended transaction is harmless: merged partitions inherit its lane, and an
// elastic range refuses its pinned batches.

// elasticPrefix begins the IDs of the locks of conversions.
const elasticPrefix = PrivatePrefix + "/make-elastic/"

// ErrPartitionsGone means that a transaction has named partitions that its topic no longer has.
var ErrPartitionsGone = fmt.Errorf("a topic was made elastic during the transaction: abort it: %w", ErrState)

// WithElasticLock calls convert unless a transaction has records for the topic's partitions.
// Env.FenceLayout must fence convert from the start of this call. Errors: storage.ErrConflict, and
// those of convert.
func (c Coordinator) WithElasticLock(ctx context.Context, topic Target, convert func() error) error {
	return c.withLock(ctx, elasticPrefix, topic, convert, func() error {
		pending, err := c.ListPending(ctx, func(r *Record) bool {
			t := r.FindTarget(topic.Topic)
			return t != nil && len(t.Partitions) > 0
		})
		if len(pending) > 0 {
			return fmt.Errorf("a transaction is writing to the partitions of topic %s: stop its producers, and "+
				"convert the topic when `malachi transaction list` no longer shows it: %w",
				topic.Name, storage.ErrConflict)
		}
		return err
	})
}

// ConfirmPartitions must succeed after a target with partitions is stored, and before records are
// staged for it. Its topic then stays partitioned until the transaction has ended. readCount is a
// linearizable read of the number of partitions. Errors: ErrLayoutChanging, ErrPartitionsGone, and
// those of readCount.
func (c Coordinator) ConfirmPartitions(target Target, readCount func() (int, error)) error {
	// The cache has the target, and so every lock whose holder can have missed it.
	if c.CachedTable().hasLock(elasticPrefix, target.Topic) {
		return ErrLayoutChanging
	}
	count, err := readCount() // second, because a lock ends after its change
	if err == nil && int(slices.Max(target.Partitions)) >= count {
		return ErrPartitionsGone
	}
	return err
}
