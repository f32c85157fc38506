package transactions

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/produce"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

const (
	// appendTimeout is how long a blocked round keeps its memory.
	appendTimeout = 5 * time.Second
	// A delay is explained in the record after explainAfter, and a new cause after explainEvery.
	explainAfter, explainEvery = 5 * time.Second, 30 * time.Second
)

// pageBytes is the size of a read of the staging topic.
var pageBytes = sizes.Get("transaction.page-bytes", 512<<10)

var errEnded = errors.New("the transaction has ended")

// publisher runs one publication. It implements transaction.Log.
type publisher struct {
	s      *Service
	record transaction.Record
	// ticket holds a round's memory. page holds that of the last read, which can be all of others.
	ticket, page *admission.Ticket
	// skipped has the deleted topics whose skip is recorded.
	skipped map[storage.TopicUID]bool

	done      chan struct{}
	completed bool // set before done is closed
}

// Publish implements transaction.Env.
func (e env) Publish(ctx context.Context, r transaction.Record) (completed bool, _ error) {
	p := e.startPublisher(&r)
	if p == nil {
		return false, storage.ErrClosed
	}
	select {
	case <-p.done:
		return p.completed, nil
	case <-ctx.Done():
		return false, fmt.Errorf("a committed transaction is still being published: see `malachi transaction list`: %w",
			transaction.ErrBusy)
	}
}

const publicationJob = "transaction-publication"

// startPublisher returns the running publisher of a commit, or nil once the service has stopped.
func (s *Service) startPublisher(r *transaction.Record) *publisher {
	s.mu.Lock()
	defer s.mu.Unlock()
	if p := s.publishers[r.Commit]; p != nil {
		return p
	}
	account := fmt.Sprintf("transactions of %x", r.Owner)
	p := &publisher{
		s: s, record: *r, ticket: s.deps.Admission.Background(account), page: s.deps.Admission.Background(account),
		done: make(chan struct{}),
	}
	if !s.startTask(publicationJob, func(ctx context.Context) {
		defer p.finish()
		p.completed = p.run(ctx)
	}) {
		return nil
	}
	s.publishers[r.Commit] = p
	return p
}

// finish releases what the publisher holds. After a panic, the next tick starts another.
func (p *publisher) finish() {
	p.page.ReleaseResponse()
	p.ticket.ReleaseResponse()
	p.s.mu.Lock()
	defer p.s.mu.Unlock()
	delete(p.s.publishers, p.record.Commit)
	close(p.done)
}

// run retries until the transaction has ended, and reports whether this publisher has completed it.
func (p *publisher) run(ctx context.Context) bool {
	publication := transaction.NewPublication(p.record)
	backoff := pause.Backoff{First: 5 * time.Millisecond, Max: time.Second}
	explainAt, explained := time.Now().Add(explainAfter), ""
	// The transaction is committed, so a failed attempt is always retried. A repeated round has the
	// same producer and sequence, and is deduplicated (INV-X2).
	for p.isCurrent() {
		err := jobs.ErrPanicked
		publish := func() { err = p.s.Coordinator.Publish(ctx, publication, p) }
		if !jobs.Try(ctx, jobs.Subject{Name: p.record.ID}, publish) {
			// Its progress may be half recorded. Starting again is safe, as it is after a takeover.
			publication = transaction.NewPublication(p.record)
		}
		p.page.ReleaseResponse()
		p.ticket.ReleaseResponse()
		if err == nil {
			return true
		}
		if cause := storage.Text(err); cause != explained && time.Now().After(explainAt) && ctx.Err() == nil &&
			p.isCurrent() {
			p.s.deps.Logger.WarnContext(ctx, "a committed transaction cannot be published yet; will retry",
				"transaction", p.record.ID, "error", err)
			explainAt = time.Now().Add(explainEvery)
			if p.s.Coordinator.Explain(ctx, &p.record, cause) == nil {
				explained = cause
			}
		}
		if pause.For(ctx, backoff.Next()) != nil {
			break
		}
	}
	return false
}

// isCurrent reports false once the transaction is known to have ended.
func (p *publisher) isCurrent() bool {
	table := p.s.cp.CachedTransactions()
	return table == nil || table.Find(p.record.ID).Commit == p.record.Commit
}

// Reserve implements transaction.Log.
func (p *publisher) Reserve(bytes int) error { return reserve(p.ticket, bytes) }

func reserve(ticket *admission.Ticket, bytes int) error {
	if !ticket.ReserveResponse(bytes) {
		return fmt.Errorf("no memory is free to publish it: %w", storage.ErrOverloaded)
	}
	return nil
}

// ReadStaged implements transaction.Log. The cache has the segments, because they are in the shard
// of the record. An open one is therefore committed up to the end of the span.
func (p *publisher) ReadStaged(
	ctx context.Context, id storage.RangeID, from storage.Offset,
) ([]transaction.Staged, error) {
	p.page.ReleaseResponse()
	t, err := p.s.cp.CachedActiveTopic(id.Topic)
	if err != nil {
		return nil, err
	}
	var seg *metadata.Segment
	if r := t.Range(id); r != nil {
		seg = r.SegmentAt(from)
	}
	if seg == nil || (seg.Loss() != nil && seg.Loss().From <= from) {
		return nil, fmt.Errorf("at offset %d of range %s: %w", from, id, transaction.ErrStagingLost)
	}
	batches, _, err := p.s.deps.Replicas.ReadBelow(ctx, seg, from, storage.EndBefore(p.record.Span.End), pageBytes,
		func(n int) []byte { return make([]byte, n) })
	if err == nil && len(batches) == 0 {
		err = storage.ErrUnavailable
	}
	if err != nil {
		return nil, fmt.Errorf("read segment %s of topic %s: %w", seg.ID, t.Name, err)
	}
	page, size := make([]transaction.Staged, len(batches)), 0
	for i, b := range batches {
		page[i], size = transaction.Staged{Header: b.Header, Data: b.Data}, size+len(b.Data)
	}
	return page, reserve(p.page, size)
}

// Append implements transaction.Log.
func (p *publisher) Append(ctx context.Context, outputs []transaction.Output) error {
	defer p.ticket.ReleaseResponse()
	if !p.isCurrent() {
		return errEnded
	}
	ctx, cancel := context.WithTimeout(ctx, appendTimeout)
	defer cancel()
	batches := make([]produce.OwnBatch, 0, len(outputs))
	for _, o := range outputs {
		t, err := p.findTopic(ctx, o)
		if err == nil {
			batches = append(batches, produce.OwnBatch{Topic: t, Data: o.Data})
		} else if errors.Is(err, storage.ErrTopicNotFound) {
			err = p.skipTopic(ctx, o.Topic, o.Name)
		}
		if err != nil {
			return transaction.BlameTarget(o.Name, err)
		}
	}
	for i, result := range p.s.deps.Produce.AppendOwn(ctx, batches, nil) {
		if result.Err != nil { // the next attempt skips a topic that was deleted
			return transaction.BlameTarget(batches[i].Topic.Name, result.Err)
		}
		p.s.counters.publishedBytes.Add(uint64(len(batches[i].Data)))
	}
	return nil
}

// findTopic returns storage.ErrTopicNotFound only if the topic is certainly gone. A recovery of its
// shard can have lost its role, or its partitions.
func (p *publisher) findTopic(ctx context.Context, o transaction.Output) (*metadata.Topic, error) {
	t, err := p.s.cp.CachedActiveTopic(o.Topic)
	if errors.Is(err, metadata.ErrNotApplied) || (err == nil && int(o.Partition) >= t.Partitions.Count) {
		if t, err = p.s.cp.ReadTopic(ctx, o.Name); err == nil && t.UID != o.Topic {
			err = storage.ErrTopicNotFound
		}
	}
	if err != nil {
		return nil, err
	}
	if int(o.Partition) >= t.Partitions.Count {
		return nil, fmt.Errorf("it has no partition %d: run "+
			"`malachi topic update %s --kafka-partitions %d --accept moved-keys`", o.Partition, t.Name, o.Partition+1)
	}
	return t, p.s.EnsureRole(ctx, t, topicconfig.Output)
}

// skipTopic records the skip before the commit ends, so that an undelete finds either that record
// or the unfinished commit (INV-U1).
func (p *publisher) skipTopic(ctx context.Context, uid storage.TopicUID, name string) error {
	if p.skipped[uid] {
		return nil
	}
	if err := p.s.cp.TearTopic(ctx, name, uid); err != nil {
		return err
	}
	if p.skipped == nil {
		p.skipped = map[storage.TopicUID]bool{}
	}
	p.skipped[uid] = true
	p.s.deps.Logger.InfoContext(ctx, "a committed transaction skips a topic that was deleted",
		"transaction", p.record.ID, "topic", name)
	return nil
}

// StorePositions implements transaction.Log.
func (p *publisher) StorePositions(
	ctx context.Context,
	of *transaction.Record,
	positions []transaction.Position,
) error {
	if !p.isCurrent() {
		return errEnded
	}
	topic := positions[0].Name
	skipped, err := p.s.cp.StorePositions(ctx,
		metadata.StorePositions{Commit: of.Commit, Owner: metadata.Owner(of.Owner), Positions: positions})
	if errors.Is(err, storage.ErrTopicNotFound) {
		err = p.skipTopic(ctx, positions[0].Topic, topic)
	}
	switch {
	case err != nil:
		return transaction.BlameInput(topic, err)
	case len(skipped) > 0:
		p.s.deps.Logger.WarnContext(ctx, "a committed transaction skips groups that were reset, deleted or replaced",
			"transaction", of.ID, "topic", topic, "groups", skipped)
	}
	return nil
}
