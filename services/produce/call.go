package produce

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/core/space"
	parts "github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/producers"
)

// write is one batch of a request, or one part of a batch that was split.
type write struct {
	index     int     // index in the request of the batch, or of its first record
	indexes   []int32 // indexes of its records in the request or in the original batch
	header    batch.Header
	data      []byte
	parent    *write   // the batch that this part was split from
	parts     []*write // set if it was split; each part has its own outcome
	placed    bool     // it was divided by partition, and not by slice
	copied    bool     // other partitions have stored some of its tombstones
	mayDelete bool     // it can have tombstones that name no partition
	resend    resend

	state         state
	segment       *metadata.Segment // where it was last submitted
	nextSegment   *metadata.Segment // where to submit it next; known to be served
	appendedTo    storage.SegmentID // where it last got offsets; set only for the call's order
	rangeID       storage.RangeID   // the range that it was last routed to
	awaitsSegment bool              // see startSegmentLookup
	appendTime    storage.Time      // set once written
	base          storage.Offset    // likewise, unless the write is conditional
	storedIn      storage.RangeID   // the range of base
	duplicate     bool              // an earlier attempt stored it
	err           error             // the final error, or the latest retriable one
}

// state is the progress of a write. The last three states are final.
type state int

const (
	waiting    state = iota // not submitted yet
	submitted               // a primary has it
	needsRetry              // a primary did not append it; it needs another route
	written                 // a quorum has fsynced it
	rejected                // none of it is stored
	unknown                 // it may be stored
)

// call is the state of one produce request. The request's goroutine owns it, except for the append
// and lookup results, which other goroutines post under mu. No range waits for another.
type call struct {
	s              *Service
	topic          storage.TopicUID
	name           string     // of the topic
	strict         bool       // every record must be stored, so a blocked range is waited for
	direct         bool       // a whole batch is refused instead of forwarded
	redirect       error      // set once it has been refused
	unordered      bool       // its writes may overtake one another
	claim          space.Kind // on disk space; space.Owed for the broker's own writes
	waitUntil      time.Time  // ends that wait, unless it is zero
	writes         []*write
	firstRound     []*write                                     // the writes, or their parts if they were placed
	conditional    *conditional                                 // may be nil
	checkRange     func(*metadata.Topic, *metadata.Range) error // may be nil
	order          Sequencer                                    // may be nil
	placedBy       *metadata.Topic                              // see Request
	named          bool                                         // a record names a partition
	pending        int                                          // writes and parts without an outcome
	retries        []*write                                     // to send in the next round
	retriesChanged bool                                         // some retries may have become ready
	inFlight       []rangeInFlight
	onResult       func() // see job

	sharesGoroutine bool // with other calls, which a wait would delay
	hasQueued       bool // a write waits for Deps.Flush
	topicDeleted    bool // a write was rejected for that reason

	lookingUp   map[storage.RangeID]bool // ranges with a segment lookup in progress
	lookups     parts.Group
	lookupSlots chan struct{} // limits concurrent lookups
	probeSlots  chan struct{} // nil unless the writes are probes: see probe.go

	mu            sync.Mutex
	appendResults []appendResult
	lookupResults []lookupResult
	resultReady   chan struct{} // signaled when a result is posted; nil until the first wait

	// Most calls have a single write.
	oneInFlight [1]rangeInFlight
	oneResult   [1]appendResult
}

// rangeInFlight counts the in-flight writes to one range, and names their segment.
type rangeInFlight struct {
	writes int
	to     storage.SegmentID
	slice  storage.Slice // of the range
}

// appendResult is a primary's response to a write.
type appendResult struct {
	w *write
	wire.Appended
	err error
}

// lookupResult is the result of looking up a range's next segment. With neither segment nor error,
// the caller rechecks the metadata.
type lookupResult struct {
	rangeID storage.RangeID
	head    *metadata.Segment
	err     error
}

func newCall(s *Service, t *metadata.Topic, writes []*write, strict bool) *call {
	first := writes
	if slices.ContainsFunc(writes, func(w *write) bool { return w.parts != nil }) {
		first = nil
		for _, w := range writes {
			first = append(first, w.leafWrites()...)
		}
		first = slices.DeleteFunc(first, func(w *write) bool { return w.state == written })
	}
	c := &call{
		s: s, topic: t.UID, name: t.Name, strict: strict, writes: writes, firstRound: first, pending: len(first),
	}
	c.inFlight, c.appendResults = c.oneInFlight[:0], c.oneResult[:0]
	return c
}

// waitsForBlocked reports whether a write to an unavailable range is still retried.
func (c *call) waitsForBlocked() bool {
	return c.strict && (c.waitUntil.IsZero() || time.Now().Before(c.waitUntil))
}

// run gives every write an outcome, at the latest when ctx ends.
func (c *call) run(ctx context.Context) {
	c.sendRound(ctx, c.firstRound)
	c.finish(ctx)
}

func (c *call) sendRound(ctx context.Context, round []*write) {
	for _, w := range round { // in order
		c.sendWrite(ctx, w)
	}
	c.flushQueued()
}

// flushQueued starts the writes that share an fsync. Calls that share a goroutine leave that to it.
func (c *call) flushQueued() {
	if c.hasQueued && !c.sharesGoroutine {
		c.s.deps.Flush()
	}
	c.hasQueued = false
}

// finish is run after the first round.
func (c *call) finish(ctx context.Context) {
	for round := c.nextRound(ctx); len(round) > 0; round = c.nextRound(ctx) {
		c.sendRound(ctx, round)
	}
	c.lookups.Wait() // they end with ctx, and report why the range is blocked
	c.drainResults()
	// No primary has appended these writes, so they can be rejected.
	for _, w := range c.retries {
		c.rejectWrite(w, wrapBlocked(wrapTimeout(w.err)))
	}
	// A write that still has no outcome can be at a primary, which may yet commit it.
	for _, whole := range c.writes {
		for _, w := range whole.leafWrites() {
			if w.state < written {
				c.finishWrite(w, unknown, fmt.Errorf("timed out waiting for a quorum of replicas: %w",
					storage.ErrOutcomeUnknown))
			}
		}
	}
}

// nextRound waits for writes to retry and returns them in request order. It returns nil when all
// writes are final or ctx is done.
func (c *call) nextRound(ctx context.Context) []*write {
	for c.pending > 0 && ctx.Err() == nil {
		if round := c.takeReadyRetries(); len(round) > 0 {
			return round
		}
		c.awaitResult(ctx)
	}
	return nil
}

// takeReadyRetries removes and returns the retries that need not wait, in request order.
func (c *call) takeReadyRetries() (round []*write) {
	if !c.retriesChanged {
		return nil
	}
	all := c.retries
	slices.SortStableFunc(all, func(a, b *write) int { return a.index - b.index })
	c.retries, c.retriesChanged = nil, false
	for _, w := range all {
		if w.awaitsSegment || c.hasEarlierRetry(w) {
			c.retries = append(c.retries, w)
		} else {
			round = append(round, w)
		}
	}
	return round
}

// postResult passes a primary's response to the request's goroutine. Any goroutine may call it,
// even after the request has ended.
func (c *call) postResult(a appendResult) {
	c.mu.Lock()
	defer c.unlockAndSignal()
	c.appendResults = append(c.appendResults, a)
}

func (c *call) unlockAndSignal() {
	ready := c.resultReady
	c.mu.Unlock()
	if ready != nil {
		tasks.Notify(ready)
	}
	if c.onResult != nil {
		c.onResult()
	}
}

func (c *call) startSignaling() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.resultReady = make(chan struct{}, 1)
	tasks.Notify(c.resultReady) // for the results so far
}

// awaitResult waits for results and processes them. It returns false if ctx ends first.
func (c *call) awaitResult(ctx context.Context) bool {
	if c.resultReady == nil {
		c.startSignaling()
	}
	select {
	case <-c.resultReady:
		c.drainResults()
		return true
	case <-ctx.Done():
		return false
	}
}

// drainResults processes all posted append and lookup results.
func (c *call) drainResults() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, a := range c.appendResults {
		r := a.w.segment.ID.Range
		c.findInFlight(r).writes--
		switch {
		case a.err == nil:
			a.w.base, a.w.appendTime, a.w.duplicate = a.Base, a.AppendTime, a.Duplicate
			a.w.storedIn = cmp.Or(a.OriginalRange, r)
			c.finishWrite(a.w, written, nil)
		case c.handleFailure(a.w, a.err, stageCommit):
			// The next primary stamps it, and this one may still be sending it to its followers.
			a.w.data = bytes.Clone(a.w.data)
			c.retryElsewhere(a.w)
		}
	}
	c.appendResults = c.appendResults[:0]
	for _, f := range c.lookupResults {
		c.resumeWaiting(f)
	}
	c.lookupResults = c.lookupResults[:0]
}

// resumeWaiting releases or rejects the writes that were waiting for a segment lookup.
func (c *call) resumeWaiting(f lookupResult) {
	delete(c.lookingUp, f.rangeID)
	c.retriesChanged = true
	c.retries = slices.DeleteFunc(c.retries, func(w *write) bool {
		if !w.awaitsSegment || w.rangeID != f.rangeID {
			return false
		}
		w.awaitsSegment, w.nextSegment = false, f.head
		return f.err != nil && !c.handleFailure(w, f.err, stageLookup)
	})
}

// markInFlight records that a write was submitted to a primary.
func (c *call) markInFlight(w *write, r *metadata.Range) {
	w.state = submitted
	if f := c.findInFlight(r.ID); f != nil {
		f.writes, f.to = f.writes+1, w.segment.ID
	} else {
		c.inFlight = append(c.inFlight, rangeInFlight{1, w.segment.ID, r.Slice})
	}
}

// findInFlight returns nil if no write was submitted to a range.
func (c *call) findInFlight(id storage.RangeID) *rangeInFlight {
	for i := range c.inFlight {
		if c.inFlight[i].to.Range == id {
			return &c.inFlight[i]
		}
	}
	return nil
}

// queueRetry schedules a write for the next round.
func (c *call) queueRetry(w *write) {
	c.retries, c.retriesChanged = append(c.retries, w), true
}

// retryElsewhere schedules a retry that avoids the write's last segment until that is known to be
// served.
func (c *call) retryElsewhere(w *write) {
	w.state = needsRetry
	c.queueRetry(w)
}

// splitInHalves retries the two halves of a write separately, because its range has already stored
// part of it.
func (c *call) splitInHalves(w *write) {
	low, high := producers.Halves(&w.header)
	parts, err := splitWrite(w, []storage.Slice{low, high})
	if err != nil {
		c.rejectWrite(w, err)
		return
	}
	c.replaceWithParts(w, parts)
	for _, p := range parts {
		p.segment, p.rangeID = w.segment, w.rangeID
		c.queueRetry(p)
	}
}

// rejectWrite fails a write of which nothing was appended.
func (c *call) rejectWrite(w *write, err error) { c.finishWrite(w, rejected, err) }

// finishWrite sets the final state of a write.
func (c *call) finishWrite(w *write, s state, err error) {
	w.state, w.err = s, err
	c.pending--
	c.topicDeleted = c.topicDeleted || errors.Is(err, storage.ErrTopicNotFound)
}

// replaceWithParts replaces a write with its parts. The parts of a part are attached directly to
// the original batch.
func (c *call) replaceWithParts(w *write, parts []*write) {
	whole := w
	if w.parent != nil {
		whole = w.parent
		whole.parts = slices.DeleteFunc(whole.parts, func(p *write) bool { return p == w })
	}
	for _, p := range parts {
		p.parent = whole
	}
	whole.parts = append(whole.parts, parts...)
	c.pending += len(parts) - 1
}

// wouldOvertake reports whether a write submitted now could be appended before an in-flight write
// to the same range or a predecessor. An in-flight write can fail and be resent later. That is
// harmless only if the new write follows it into the same segment on this broker, because that
// segment cannot keep the new write without it.
func (c *call) wouldOvertake(r *metadata.Range, to *metadata.Segment) bool {
	for _, first := range c.inFlight {
		switch id := first.to.Range; {
		case first.writes == 0:
		case id != r.ID && first.slice.Overlaps(r.Slice),
			id == r.ID && (first.to != to.ID || to.Primary() != c.s.deps.Self):
			return true
		}
	}
	return false
}

// hasEarlierRetry reports whether an earlier write that may share a key with w is waiting for a
// retry. If so, w must wait too.
func (c *call) hasEarlierRetry(w *write) bool {
	return slices.ContainsFunc(c.retries, func(other *write) bool {
		mayShareKeys := other.header.Lowest <= w.header.Highest && w.header.Lowest <= other.header.Highest
		return other.index < w.index && (mayShareKeys || other.rangeID == w.rangeID)
	})
}

// leafWrites returns the parts of a write, or the write itself if it was not split.
func (w *write) leafWrites() []*write {
	if w.parts == nil {
		return []*write{w}
	}
	return w.parts
}
