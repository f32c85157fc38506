package produce

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/producers"
)

// write is one batch of a request on its way into the log, or a part of one that was cut.
type write struct {
	index   int     // in the request: of the batch, or of its first record
	indexes []int32 // of the request's records, if it carried records; of a part: the places of its records in the batch, or in the request
	header  batch.Header
	data    []byte
	parent  *write   // of a part: what it was cut from
	parts   []*write // of one that was cut: each has an outcome of its own

	state         state
	segment       *metadata.Segment // that it was given to last
	nextSegment   *metadata.Segment // that it is to be given to: it is known to be served
	rangeID       storage.RangeID   // that it was to be given to last
	awaitsSegment bool              // its range has no segment that takes it: see call.seek
	appendTime    storage.Time      // written: when
	duplicate     bool              // written: by an earlier attempt
	err           error             // refused, unknown: why; else what kept it from being written so far
}

// state is how far a write is. The last three are outcomes.
type state int

const (
	waiting    state = iota // to be given to a primary
	submitted               // a primary has it
	needsRetry              // a primary had it and did not append it: it is sent again, by another route
	written                 // a quorum has it on stable storage
	rejected                // nothing of it is in the log
	unknown                 // it may be in the log
)

// call is one request on its way into the log. All of it belongs to the goroutine of the request, but for the answers of primaries, and what became of looking for the
// next segment of a range: they come on others. No range waits for another one.
type call struct {
	s              *Service
	topic          storage.TopicUID
	name           string // of the topic
	strict         bool   // every record must be stored, so a blocked range is waited for
	writes         []*write
	pending        int      // writes, and parts of them, without an outcome
	retries        []*write // to be sent again in the next round
	retriesChanged bool     // some of them were not looked at since they came, or since they wait no longer
	inFlight       map[storage.RangeID]rangeInFlight

	topicDeleted bool // a write was refused for that reason

	lookingUp   map[storage.RangeID]bool // whose next segment is looked for
	lookups     sync.WaitGroup
	lookupSlots chan struct{} // for those that are at work

	mu            sync.Mutex
	appendResults []appendResult
	lookupResults []lookupResult
	resultReady   chan struct{} // has a token when an answer has come, or a segment was found
}

// rangeInFlight is what is under way to a range: how many writes, and to which segment of it.
type rangeInFlight struct {
	writes int
	to     storage.SegmentID
	slice  storage.Slice // of the range
}

// appendResult is what a primary says of a write.
type appendResult struct {
	w         *write
	at        storage.Time
	duplicate bool
	err       error
}

// lookupResult is what became of looking for the next segment of a range. None and no error: it is time to look at its record again.
type lookupResult struct {
	rangeID storage.RangeID
	head    *metadata.Segment
	err     error
}

func newCall(s *Service, t *metadata.Topic, writes []*write, strict bool) *call {
	return &call{
		s: s, topic: t.UID, name: t.Name, strict: strict, writes: writes, pending: len(writes),
		resultReady: make(chan struct{}, 1), inFlight: map[storage.RangeID]rangeInFlight{},
	}
}

// run gives every write an outcome, at the latest when ctx ends.
func (c *call) run(ctx context.Context) {
	for round := c.writes; len(round) > 0; round = c.nextRound(ctx) {
		for _, w := range round { // in order
			c.sendWrite(ctx, w)
		}
	}
	c.lookups.Wait() // they end with ctx, and say what the range waits for
	c.drainResults()
	for _, w := range c.retries {
		c.rejectWrite(w, wrapBlocked(wrapTimeout(w.err)))
	}
	for _, whole := range c.writes {
		for _, w := range whole.leafWrites() {
			if w.state < written {
				c.finishWrite(w, unknown, fmt.Errorf("no answer from a quorum within the deadline: %w", storage.ErrOutcomeUnknown))
			}
		}
	}
}

// nextRound waits for writes that are to be sent again, and returns them in the request's order. None: all have an outcome, or ctx is over.
func (c *call) nextRound(ctx context.Context) []*write {
	for c.pending > 0 && ctx.Err() == nil {
		if round := c.takeReadyRetries(); len(round) > 0 {
			return round
		}
		c.awaitResult(ctx)
	}
	return nil
}

// takeReadyRetries takes out what is to be sent again and need not wait, in the request's order.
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

// postResult leaves the answer of a primary for the request's goroutine. It may be called from any goroutine, also after the request has ended.
func (c *call) postResult(a appendResult) {
	c.mu.Lock()
	c.appendResults = append(c.appendResults, a)
	c.mu.Unlock()
	c.signalResult()
}

func (c *call) signalResult() {
	select {
	case c.resultReady <- struct{}{}:
	default:
	}
}

// awaitResult waits for an answer and takes it in. False: ctx was over first.
func (c *call) awaitResult(ctx context.Context) bool {
	select {
	case <-c.resultReady:
		c.drainResults()
		return true
	case <-ctx.Done():
		return false
	}
}

// drainResults takes in the answers that have come.
func (c *call) drainResults() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, a := range c.appendResults {
		r := a.w.segment.ID.Range
		left := c.inFlight[r]
		left.writes--
		c.inFlight[r] = left
		switch {
		case a.err == nil:
			a.w.appendTime, a.w.duplicate = a.at, a.duplicate
			c.finishWrite(a.w, written, nil)
		case c.handleFailure(a.w, a.err, stageCommit):
			a.w.data = bytes.Clone(a.w.data) // the next primary stamps it, and this one may still be sending it to its followers
			c.retryElsewhere(a.w)
		}
	}
	c.appendResults = c.appendResults[:0]
	for _, f := range c.lookupResults {
		c.resumeWaiting(f)
	}
	c.lookupResults = c.lookupResults[:0]
}

// resumeWaiting lets the writes go on that wait for a range's next segment, or refuses them.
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

// markInFlight notes that a primary has a write.
func (c *call) markInFlight(w *write, r *metadata.Range) {
	w.state = submitted
	c.inFlight[r.ID] = rangeInFlight{c.inFlight[r.ID].writes + 1, w.segment.ID, r.Slice}
}

// queueRetry has a write sent in another round.
func (c *call) queueRetry(w *write) {
	c.retries, c.retriesChanged = append(c.retries, w), true
}

// retryElsewhere has a write sent again in the next round. The segment that it was given to is not tried again before it is known to be served.
func (c *call) retryElsewhere(w *write) {
	w.state = needsRetry
	c.queueRetry(w)
}

// splitInHalves has the halves of a write sent, each by itself: its range knows a part of it.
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

// rejectWrite ends a write of which nothing was appended.
func (c *call) rejectWrite(w *write, err error) { c.finishWrite(w, rejected, err) }

// finishWrite gives a write its outcome.
func (c *call) finishWrite(w *write, s state, err error) {
	w.state, w.err = s, err
	c.pending--
	c.topicDeleted = c.topicDeleted || errors.Is(err, storage.ErrTopicNotFound)
}

// replaceWithParts puts parts in the place of a write, each with an outcome of its own. A part that is cut again gives its place to its own parts.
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

// wouldOvertake reports whether a write that is given to a segment now could get before one that is under way to its range, or to one that the range has followed. What
// goes to the same segment on this broker keeps its order by itself. What goes to another broker, or to another segment, does not.
func (c *call) wouldOvertake(r *metadata.Range, to *metadata.Segment) bool {
	for id, first := range c.inFlight {
		switch {
		case first.writes == 0:
		case id != r.ID && first.slice.Overlaps(r.Slice), id == r.ID && (first.to != to.ID || to.Primary() != c.s.deps.Self):
			return true
		}
	}
	return false
}

// hasEarlierRetry reports whether an earlier write that may have a key of this one is to be sent again: then this one is, behind it.
func (c *call) hasEarlierRetry(w *write) bool {
	return slices.ContainsFunc(c.retries, func(other *write) bool {
		meet := other.header.Lowest <= w.header.Highest && w.header.Lowest <= other.header.Highest
		return other.index < w.index && (meet || other.rangeID == w.rangeID)
	})
}

// leafWrites are the writes that have an outcome of their own: the parts, or the write itself.
func (w *write) leafWrites() []*write {
	if w.parts == nil {
		return []*write{w}
	}
	return w.parts
}
