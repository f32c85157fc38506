package produce

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// segmentWait is how long a rejected batch waits for the range's next segment before it retries.
const segmentWait = 100 * time.Millisecond

// minLookupWait lets a healthy range open a segment, even after Request.WaitUntil.
const minLookupWait = 250 * time.Millisecond

// maxLookups limits the concurrent segment lookups of one request.
const maxLookups = 8

// sendWrite routes a write to its range, and splits it if it spans several. If the range cannot
// accept it now, the write is queued for a retry without delaying the others.
func (c *call) sendWrite(ctx context.Context, w *write) {
	t, r, err := c.findRange(w)
	if err == nil {
		err = c.checkPlacement(t)
	}
	if err == nil && ctx.Err() != nil {
		// The caller would never learn the outcome of an append that starts now. Unsent, the write
		// is certainly not stored.
		err = wrapBlocked(wrapTimeout(w.err))
	}
	if err != nil {
		c.rejectWrite(w, err)
		return
	}
	if !r.Slice.Holds(w.header.Highest) {
		// The write has keys of several ranges, as after a split. The parts have no key in common,
		// so they can be stored in any order.
		parts, err := splitWrite(w, slicesOf(w, t.Owners()))
		if err != nil {
			c.rejectWrite(w, err)
			return
		}
		c.replaceWithParts(w, parts)
		for _, p := range parts {
			c.sendWrite(ctx, p)
		}
		return
	}
	w.rangeID = r.ID
	head, isServed := c.takeSegment(t, r, w)
	if w.state == needsRetry && errors.Is(w.err, errBusy) {
		// The primary is overloaded but serves its segment, so the write only pauses.
		w.state = waiting
		c.startSegmentLookup(ctx, r, w, false)
		return
	}
	// The cache can still list the segment that has just refused the write. Sending it there again
	// would spin, so the coordinator must first confirm that segment, or open another.
	wasRefusedThere := head != nil && !isServed && w.state == needsRetry && w.segment.ID == head.ID
	if head == nil || wasRefusedThere {
		c.startSegmentLookup(ctx, r, w, true)
		return
	}
	// Only a whole batch is redirected. If it was split, another part may be stored already.
	if c.direct && w.parent == nil && head.Primary() != c.s.deps.Self {
		c.redirect = c.s.newRedirect(head.Primary())
		c.rejectWrite(w, c.redirect)
		return
	}
	// The write may follow an uncommitted batch of an earlier request only into the same segment. A
	// segment only loses a suffix, so it cannot keep this write without that batch.
	if c.order != nil && !c.order.IsReady(head.ID) {
		if c.sharesGoroutine { // waiting here would delay the other calls
			c.queueRetry(w)
			return
		}
		c.flushQueued()
		if err := c.order.Await(ctx, head.ID); err != nil {
			c.rejectWrite(w, wrapBlocked(err))
			return
		}
	}
	// After an error nothing was appended, so a retry cannot store the write twice. If the primary
	// does not serve a segment that came from the cache, the retry asks the coordinator. Otherwise
	// it waits for the range to change.
	if err := c.appendToPrimary(ctx, r, head, w); err != nil && c.handleFailure(w, err, stageSubmit) {
		c.startSegmentLookup(ctx, r, w, !isServed && isNotServed(err))
	}
}

// takeSegment returns the segment that a write should go to, or nil if the range has no open
// segment. It prefers the result of the write's last lookup, which the cache may not have yet, and
// uses that result only once. isServed means that the coordinator has confirmed the segment.
func (c *call) takeSegment(t *metadata.Topic, r *metadata.Range, w *write) (_ *metadata.Segment, isServed bool) {
	next := w.nextSegment
	w.nextSegment = nil
	switch {
	case next == nil || next.ID.Range != r.ID:
		return r.Open, false
	case c.placedBy != nil && t.Segment(next.ID) == nil:
		// checkPlacement has only checked t. A newer segment can belong to a later placement.
		return r.Open, false
	case r.Open != nil && next.ID.Seq < r.Open.ID.Seq:
		// The cache has moved past the lookup.
		return r.Open, false
	}
	return next, true
}

// findRange finds the range that owns the first key of a write.
func (c *call) findRange(w *write) (*metadata.Topic, *metadata.Range, error) {
	t, err := c.s.deps.Topics.CachedActiveTopic(c.topic)
	if err != nil {
		return nil, nil, err
	}
	r := t.RangeAt(w.header.Lowest)
	if r == nil {
		return nil, nil, fmt.Errorf("topic %s has no range for this key: %w", t.Name, storage.ErrStaleRoute)
	}
	if c.checkRange != nil {
		err = c.checkRange(t, r)
	} else if w.header.Pinned && !r.Partition.Pinned {
		err = ErrConverted
	}
	return t, r, err
}

// slicesOf returns the slices of the ranges that a write spans.
func slicesOf(w *write, owners []*metadata.Range) []storage.Slice {
	into := make([]storage.Slice, 0, len(owners))
	for _, r := range owners {
		if r.Slice.Last() >= w.header.Lowest && r.Slice.First() <= w.header.Highest {
			into = append(into, r.Slice)
		}
	}
	return into
}

// splitWrite splits a write by slice, in keyspace order.
func splitWrite(w *write, into []storage.Slice) ([]*write, error) {
	pieces, err := batch.Split(w.data, into)
	if err != nil {
		return nil, wrapBatchError(w.index, err)
	}
	parts := make([]*write, 0, len(pieces))
	for _, p := range pieces {
		h, err := batch.ParseHeader(p.Data)
		if err != nil {
			return nil, err
		}
		parts = append(parts, &write{index: w.index, indexes: w.mapRecordIndexes(p.Indexes), header: h, data: p.Data})
	}
	return parts, nil
}

// mapRecordIndexes translates record indexes within a write to those of the request.
func (w *write) mapRecordIndexes(within []uint32) []int32 {
	out := make([]int32, len(within))
	for i, at := range within {
		out[i] = int32(at)
		if w.indexes != nil {
			out[i] = w.indexes[at]
		}
	}
	return out
}

// appendToPrimary submits a write to the primary of a segment, after waiting for any write that it
// could overtake. An error means that nothing was appended.
func (c *call) appendToPrimary(ctx context.Context, r *metadata.Range, head *metadata.Segment, w *write) error {
	c.drainResults()
	for !c.unordered && c.wouldOvertake(r, head) {
		// The earlier write may only be queued, and would then not complete during this wait.
		c.s.deps.Flush()
		if !c.awaitResult(ctx) {
			return errEarlierBatchPending
		}
	}
	w.segment, w.state = head, waiting
	// The wait can have turned an earlier write into a retry. This write must not overtake it, or
	// the records of a key would be reordered (INV-P9).
	if c.hasEarlierRetry(w) {
		c.retryElsewhere(w)
		return nil
	}
	if c.probeSlots != nil {
		c.markInFlight(w, r)
		c.startProbe(ctx, w)
		return nil
	}
	if admit := c.s.deps.AdmitSpace; admit != nil {
		if err := admit(c.claim, head, len(w.data)); err != nil {
			return err
		}
	}
	if c.conditional != nil { // the call has no other write, so it can wait here
		c.markInFlight(w, r)
		a, err := c.appendIf(ctx, r, w)
		stored := wire.Appended{AppendTime: storage.Time(a.GetAppendTime()), Duplicate: a.GetDuplicate()}
		c.postResult(appendResult{w, stored, err})
		return nil
	}
	var err error
	done := func(a wire.Appended, err error) { c.postResult(appendResult{w, a, err}) }
	if deps := &c.s.deps; c.mayQueue(w, head) {
		c.hasQueued = true
		err = deps.Queue(head, w.data, done)
	} else {
		err = deps.Router.Append(head, w.data, done)
	}
	if err == nil {
		c.markInFlight(w, r)
		// If the batch has its offsets on this broker, its place in the segment is fixed, and the
		// next request need not wait for its commit.
		if c.order != nil && w.parent == nil && c.s.deps.IsUncommitted(head.ID, w.data) {
			c.reportAppended(w, head.ID)
		}
	}
	return err
}

// mayQueue reports whether a write may wait for a flush. A request to a remote primary completes
// only with its slowest batch, so the independent items of a bundle are not held back for one.
func (c *call) mayQueue(w *write, head *metadata.Segment) bool {
	if c.s.deps.Queue == nil {
		return false
	}
	if c.sharesGoroutine {
		return head.Primary() == c.s.deps.Self
	}
	return w.parent != nil || len(c.writes) > 1
}

// reportAppended tells the call's order once all its writes have their offsets in one segment.
func (c *call) reportAppended(w *write, in storage.SegmentID) {
	elsewhere := func(other *write) bool { return other.appendedTo != in }
	w.appendedTo = in
	if w == c.writes[len(c.writes)-1] && !slices.ContainsFunc(c.writes, elsewhere) {
		c.order.Appended(in)
	}
}

// startSegmentLookup parks a write until its range may accept it: until EnsureOpenSegment returns,
// the range's metadata changes, or segmentWait has passed. Other ranges continue meanwhile.
func (c *call) startSegmentLookup(ctx context.Context, r *metadata.Range, w *write, ensure bool) {
	if err := c.s.deps.Topics.CheckContact(c.name); err != nil && !c.waitsForBlocked() {
		c.rejectWrite(w, err) // this broker would not learn of the next segment, and the client can try another
		return
	}
	backOff := errors.Is(w.err, storage.ErrUnavailable) // EnsureOpenSegment may return the segment that refused it
	w.awaitsSegment = true
	c.queueRetry(w)
	if c.lookingUp[r.ID] {
		return
	}
	if c.lookingUp == nil {
		c.lookingUp, c.lookupSlots = map[storage.RangeID]bool{}, make(chan struct{}, maxLookups)
	}
	c.lookingUp[r.ID] = true
	c.lookups.Go(func() {
		if backOff && pause.For(ctx, segmentWait) != nil {
			return
		}
		select {
		case c.lookupSlots <- struct{}{}:
			defer func() { <-c.lookupSlots }()
		case <-ctx.Done():
			return
		}
		// After a panic, the writes must stop waiting, so that finish can raise it.
		f := lookupResult{rangeID: r.ID, err: jobs.ErrPanicked}
		defer func() {
			c.mu.Lock()
			defer c.unlockAndSignal()
			c.lookupResults = append(c.lookupResults, f)
		}()
		f = c.lookUpSegment(ctx, r, ensure)
	})
}

func (c *call) lookUpSegment(ctx context.Context, r *metadata.Range, ensure bool) lookupResult {
	f := lookupResult{rangeID: r.ID}
	if ensure {
		f.head, f.err = c.ensureHead(ctx, r.ID)
	}
	if errors.Is(f.err, storage.ErrOutcomeUnknown) { // the open is in doubt, but the batch was not sent
		f.err = fmt.Errorf("%s: %w", f.err.Error(), storage.ErrUnavailable)
	}
	if !ensure || classify(f.err, stageLookup, c.waitsForBlocked()) == actionRetry {
		c.awaitRangeChange(ctx, r)
	}
	return f
}

// ensureHead gives up at waitUntil. The coordinator then still opens the segment.
func (c *call) ensureHead(ctx context.Context, id storage.RangeID) (*metadata.Segment, error) {
	if c.waitUntil.IsZero() {
		return c.s.deps.SegmentOpener.EnsureOpenSegment(ctx, c.topic, id)
	}
	ctx, cancel := context.WithTimeout(ctx, max(time.Until(c.waitUntil), minLookupWait))
	defer cancel()
	head, err := c.s.deps.SegmentOpener.EnsureOpenSegment(ctx, c.topic, id)
	if err != nil && ctx.Err() != nil && !errors.Is(err, storage.ErrUnavailable) {
		err = errNoOpenSegment
	}
	return head, err
}

// awaitRangeChange waits up to segmentWait for the range's metadata to change.
func (c *call) awaitRangeChange(ctx context.Context, r *metadata.Range) {
	wait, cancel := context.WithTimeout(ctx, segmentWait)
	defer cancel()
	// The caller rechecks in any case.
	_, _ = c.s.deps.Topics.Await(wait, c.topic, func(t *metadata.Topic) bool {
		now := t.Range(r.ID)
		if now == nil || now.State != r.State {
			return true
		}
		isOpenedOrSealed := (now.Open == nil) != (r.Open == nil)
		return isOpenedOrSealed || (now.Open != nil && now.Open.ID != r.Open.ID)
	})
}
