package gather

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// maxBatchBytes keeps a batch below the limit of a command. A larger commit is proposed alone.
const maxBatchBytes = metadata.MaxCommandBytes / 2

// Commit is one change of a consumer group. It must be well formed, and allowed at the cluster's
// feature level, because either fault would reject its whole command.
type Commit struct {
	Change metadata.GroupChange
	// Bytes is the size of the change as a command of its own.
	Bytes int
	// Wait is the result of Committers.AllowWait.
	Wait time.Duration
}

// Propose applies a command to the shard. It must return within a bounded time.
type Propose func(*metadata.ChangeGroups) (metadata.Result, error)

// Batcher combines the commits of one shard. The zero value is ready.
type Batcher struct {
	mu       sync.Mutex
	open     *batch // or nil
	lastSent time.Time
}

// batch becomes one command. Batcher.mu guards its first fields while it is open.
type batch struct {
	changes []metadata.GroupChange
	bytes   int
	due     time.Time
	hurry   chan struct{} // signaled when due has become earlier

	done   chan struct{} // closed when result and err are set
	result metadata.Result
	err    error
}

// Submit proposes a commit together with others, and returns the result that a command with only
// that commit would have had. A commit waits until its Wait has passed since the previous batch, so
// the first commit after a pause does not wait at all.
//
// The caller that opens a batch proposes it for all, even if its ctx ends. Any other caller then
// returns storage.ErrOutcomeUnknown, because its commit stays in the batch.
func (b *Batcher) Submit(ctx context.Context, c Commit, propose Propose) (metadata.Result, error) {
	joined, index := b.add(c)
	if index == 0 {
		b.send(joined, propose)
		return joined.findResult(index)
	}
	select {
	case <-joined.done:
		return joined.findResult(index)
	case <-ctx.Done():
		return metadata.Result{}, fmt.Errorf("%w: %w", storage.ErrOutcomeUnknown, ctx.Err())
	}
}

// add puts a commit into the open batch or a new one, and returns its index there.
func (b *Batcher) add(c Commit) (*batch, int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.open != nil && b.open.bytes+c.Bytes > maxBatchBytes {
		b.open.hasten(time.Now())
		b.open = nil
	}
	due := b.lastSent.Add(c.Wait)
	if b.open == nil {
		b.open = &batch{due: due, hurry: make(chan struct{}, 1), done: make(chan struct{})}
	}
	b.open.hasten(due)
	b.open.changes = append(b.open.changes, c.Change)
	b.open.bytes += c.Bytes
	return b.open, len(b.open.changes) - 1
}

func (a *batch) hasten(due time.Time) {
	if !due.Before(a.due) {
		return
	}
	a.due = due
	select {
	case a.hurry <- struct{}{}:
	default:
	}
}

// send proposes a batch once it is due. Batches overlap, so a slow one does not delay the next.
func (b *Batcher) send(a *batch, propose Propose) {
	defer close(a.done)
	a.err = storage.ErrOutcomeUnknown // for the other callers, if propose panics
	for wait := b.closeIfDue(a); wait > 0; wait = b.closeIfDue(a) {
		select {
		case <-time.After(wait):
		case <-a.hurry:
		}
	}
	a.result, a.err = propose(&metadata.ChangeGroups{Changes: a.changes})
}

// closeIfDue returns the time until a batch is due. If that is not positive, the batch takes no
// more commits.
func (b *Batcher) closeIfDue(a *batch) time.Duration {
	b.mu.Lock()
	defer b.mu.Unlock()
	wait := time.Until(a.due)
	if wait > 0 {
		return wait
	}
	if b.open == a {
		b.open = nil
	}
	b.lastSent = time.Now()
	return 0
}

// findResult returns the part of the result that belongs to one commit.
func (a *batch) findResult(index int) (metadata.Result, error) {
	result := a.result
	if a.err != nil || result.Outcome != metadata.OutcomeOK {
		return result, a.err
	}
	if len(result.Groups) != len(a.changes) {
		return metadata.Result{}, fmt.Errorf("%d results of %d commits: %w",
			len(result.Groups), len(a.changes), storage.ErrCorrupt)
	}
	result.Groups = result.Groups[index : index+1]
	return result, nil
}
