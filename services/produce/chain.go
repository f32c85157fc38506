package produce

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/producers"
)

const (
	// arrivalWait is how long a request waits for a predecessor that it has overtaken. It is short,
	// because the predecessor may be lost, or may need the memory that the request holds.
	arrivalWait = 500 * time.Millisecond
	// maxWaiting limits the requests of a producer that wait for their turn, because each result
	// wakes them all.
	maxWaiting = 64
	// maxRecentChains is the number of other producers after which one can be forgotten.
	maxRecentChains = 8192
)

var errOutOfTurn = fmt.Errorf("resend the request without after_sequence once all earlier ones have a result: %w",
	storage.ErrConflict)

// chains has a producers.Chain for each producer that has recently pipelined its requests.
type chains struct {
	mu            sync.Mutex
	recent, older map[chainKey]*chain
}

type chainKey struct {
	topic    storage.TopicUID
	producer storage.ProducerID
}

// chain lets the goroutines of a producer's requests share its state.
type chain struct {
	waiting atomic.Int32

	mu      sync.Mutex
	state   producers.Chain
	changed chan struct{} // closed and replaced with each update
}

func (cs *chains) findOrAdd(key chainKey) *chain {
	cs.mu.Lock()
	defer cs.mu.Unlock()
	if c := cs.recent[key]; c != nil {
		return c
	}
	c := cs.older[key]
	if c == nil {
		c = &chain{changed: make(chan struct{})}
	}
	if cs.recent == nil || len(cs.recent) == maxRecentChains {
		cs.older, cs.recent = cs.recent, map[chainKey]*chain{}
	}
	cs.recent[key] = c
	return c
}

func (c *chain) updateState(update func(*producers.Chain)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	update(&c.state)
	close(c.changed)
	c.changed = make(chan struct{})
}

// link is one request of a chain. It implements Sequencer, and the request's goroutine owns it.
type link struct {
	*chain
	sequence, predecessor uint64
	isCongested           func(storage.SegmentID) bool // may be nil

	mayDelete  bool // so it overlaps neither its predecessor nor its successor
	missedTurn bool // Await has failed
	overlaps   bool // its successor need not wait for its commit
}

func (l *link) readTurn(to storage.SegmentID) (producers.Turn, <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.state.TurnAfter(l.predecessor, to), l.changed
}

// awaitTurn reports whether the request's turn has become Proceed or enough.
func (l *link) awaitTurn(ctx context.Context, to storage.SegmentID, enough producers.Turn) bool {
	if turn, _ := l.readTurn(to); turn == producers.Proceed || turn == enough {
		return true
	}
	defer l.waiting.Add(-1)
	if l.waiting.Add(1) > maxWaiting {
		return false
	}
	arrival := time.After(arrivalWait)
	for overdue := false; ; {
		turn, changed := l.readTurn(to)
		switch {
		case turn == producers.Proceed, turn == enough:
			return true
		case turn == producers.Broken, turn == producers.Missing && overdue:
			return false
		}
		select {
		case <-changed:
		case <-arrival:
			overdue = true
		case <-ctx.Done():
			return false
		}
	}
}

// awaitStart returns when the request may be placed and routed. A tombstone searches the committed
// records for its key, and writes to other partitions before and after its own append.
func (l *link) awaitStart(ctx context.Context, w *write) error {
	enough := producers.Follow
	if l.mayDelete = w.mayDelete; l.mayDelete {
		enough = producers.Proceed
	}
	if !l.awaitTurn(ctx, storage.SegmentID{}, enough) {
		return l.newRefusal(errOutOfTurn)
	}
	return nil
}

func (l *link) newRefusal(cause error) error {
	return fmt.Errorf("this broker has not stored sequence %d: %w", l.predecessor, cause)
}

// IsReady implements Sequencer.
func (l *link) IsReady(to storage.SegmentID) bool {
	turn, _ := l.readTurn(to)
	return turn == producers.Proceed
}

// Await implements Sequencer.
func (l *link) Await(ctx context.Context, to storage.SegmentID) error {
	if !l.awaitTurn(ctx, to, producers.Proceed) {
		l.missedTurn = true
		return l.newRefusal(storage.ErrUnavailable)
	}
	return nil
}

// Appended implements Sequencer.
func (l *link) Appended(in storage.SegmentID) {
	// A few producers with full windows would otherwise make the primary refuse all writes.
	isCongested := l.isCongested != nil && l.isCongested(in)
	if l.overlaps = !l.mayDelete && !isCongested; l.overlaps {
		l.updateState(func(c *producers.Chain) { c.MarkAppended(l.sequence, in) })
	}
}

// runChained is run for a request with a predecessor.
func (j *job) runChained(ctx context.Context, predecessor uint64) ([]Result, error) {
	id, sequence := j.req.findSequence()
	if id.IsZero() || (predecessor > 0 && predecessor >= sequence) {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
			"after_sequence needs a producer or one valid batch with a producer id, and a higher sequence")
	}
	// Only this broker's memory knows the predecessor. A request for another broker would wait for
	// it in vain.
	if want := j.req.broker; want != 0 && want != j.s.deps.Self {
		return nil, fmt.Errorf("a request for broker %s has reached broker %s: %w", want, j.s.deps.Self, errOutOfTurn)
	}
	l := &link{
		chain: j.s.chains.findOrAdd(chainKey{j.topic.UID, id}), sequence: sequence, predecessor: predecessor,
		isCongested: j.s.deps.IsCongested,
	}
	j.req.link, j.req.Sequencer = l, l
	// The successors of this request may proceed only if all of it is stored. The deferred call
	// reports a failure in every other case, including a panic.
	stored := false
	l.updateState(func(c *producers.Chain) { c.Begin(sequence) })
	defer l.updateState(func(c *producers.Chain) { c.End(sequence, stored) })
	results, err := j.run(ctx)
	stored = err == nil && results[0].Err == nil
	if stored {
		// With a fast disk, smaller batches would cost more CPU time than they save in waiting.
		results[0].overlaps = l.overlaps && j.s.deps.IsDiskSlow != nil && j.s.deps.IsDiskSlow()
	}
	// This refusal promises that nothing is stored, so it is used only if no part can be.
	if l.missedTurn && results == nil && !errors.Is(err, storage.ErrOutcomeUnknown) {
		return nil, l.newRefusal(errOutOfTurn)
	}
	return results, err
}

// newRedirect refuses a request with ProduceRequest.direct.
func (s *Service) newRedirect(primary storage.BrokerID) error {
	return rpc.Fail(v1.Reason_CONFLICT, map[string]string{"server": s.deps.API(primary)},
		"the range's primary is broker %s: send the request there, or without direct", primary)
}

// findSequence returns a zero ID unless the request becomes one idempotent write. The sequences of
// different epochs cannot be compared, so it supports only the first.
func (r *Request) findSequence() (storage.ProducerID, uint64) {
	if r.Producer != "" {
		return deriveID(r.scope + r.Producer), r.Sequence
	}
	if len(r.Batches) == 1 {
		if h, err := batch.ParseHeader(r.Batches[0]); err == nil && h.Epoch == 0 {
			return h.Producer, h.Sequence
		}
	}
	return storage.ProducerID{}, 0
}
