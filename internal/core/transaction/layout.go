package transaction

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/malachilog/malachi/storage"
)

// A native transaction that has placed its keys in partitions must be published before a partition
// is added. Otherwise a key that has moved would be written to its old partition after the split,
// where it is not ordered with the key's later records (INV-X3).
//
// A broker that adds a partition stores a lock, and then waits for such transactions. A transaction
// stores its targets, and then checks for a lock and reads the topic again. At least one of the two
// therefore sees the other. A lock is an open transaction without records, which brokers of all
// versions abort at its timeout.
//
// The split is a command of another metadata shard, and can be delayed for any time. So a lock ends
// only when its split is applied, is refused permanently, or has been fenced in that shard.

// lockPrefix begins the IDs of locks. No client can use such an ID.
const lockPrefix = PrivatePrefix + "/add-partitions/"

// ErrLayoutChanging means that a transaction must place its records again.
var ErrLayoutChanging = fmt.Errorf("the topic's partitions are changing: retry: %w", storage.ErrUnavailable)

// WithLayoutLock calls add while no native transaction has records for the current partitions,
// whose number is count. Env.FenceLayout must fence add from the start of this call. Errors:
// ErrBusy, and those of add.
func (c Coordinator) WithLayoutLock(ctx context.Context, topic Target, count int32, add func() error) error {
	return c.withLock(ctx, lockPrefix, topic, add, func() error {
		return c.Await(ctx, func(r *Record) bool {
			t := r.FindTarget(topic.Topic)
			isPinned := r.Native && t != nil && len(t.Partitions) > 0
			// After a recovery, a commit can itself be waiting for a lost partition.
			return isPinned && slices.Max(t.Partitions) < count
		})
	})
}

// withLock stores a lock, and then calls change if admit allows it.
func (c Coordinator) withLock(ctx context.Context, prefix string, topic Target, change, admit func() error) error {
	id, holder := fmt.Sprintf("%s%x", prefix, c.Random()), newIdentity(c.Random())
	inDoubt := false // the change can still be applied, so the lock stays until its timeout
	defer func() {
		if !inDoubt {
			c.Detach(func(ctx context.Context) { c.abandon(ctx, id, holder, 0) })
		}
	}()
	acquire := func(r Record) (Record, error) {
		r.Native, r.Identity, r.State, r.TimeoutMS = true, holder, Open, NativeTimeoutMS
		r.Unfinished = Unfinished{Began: c.Now(), Targets: []Target{{Topic: topic.Topic, Name: topic.Name}}}
		return r, nil
	}
	if _, err := c.change(ctx, id, acquire); err != nil {
		return err
	}
	err := admit()
	if err != nil {
		return err
	}
	inDoubt = true // also after a panic
	err = change()
	inDoubt = err != nil && !isPermanentRefusal(err)
	return err
}

// isPermanentRefusal reports whether a delayed copy of a split would be refused too.
func isPermanentRefusal(err error) bool {
	if errors.Is(err, storage.ErrOutcomeUnknown) || errors.Is(err, storage.ErrUnavailable) {
		return false
	}
	return errors.Is(err, storage.ErrConflict) || errors.Is(err, storage.ErrInvalid) ||
		errors.Is(err, storage.ErrTooLarge) || errors.Is(err, storage.ErrTopicNotFound)
}

// fenceLockHolder must succeed before an unfinished record is ended by force.
func (c Coordinator) fenceLockHolder(ctx context.Context, r *Record) error {
	isLock := strings.HasPrefix(r.ID, lockPrefix) || strings.HasPrefix(r.ID, elasticPrefix)
	if !isLock || len(r.Targets) == 0 {
		return nil
	}
	return c.FenceLayout(ctx, r.Targets[0])
}

// CheckLayoutUnlocked returns ErrLayoutChanging if a topic has a lock. The table must reflect the
// record of the caller's transaction.
func (t *Table) CheckLayoutUnlocked(topic storage.TopicUID) error {
	if t.hasLock(lockPrefix, topic) {
		return ErrLayoutChanging
	}
	return nil
}

func (t *Table) hasLock(prefix string, topic storage.TopicUID) bool {
	for r := range t.Unfinished(prefix) {
		if !strings.HasPrefix(r.ID, prefix) {
			break
		}
		if r.FindTarget(topic) != nil {
			return true
		}
	}
	return false
}
