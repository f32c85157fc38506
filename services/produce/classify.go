package produce

import (
	"errors"
	"fmt"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

// errNoOpenSegment rejects a batch that no primary accepted before the deadline.
var errNoOpenSegment = fmt.Errorf("timed out waiting for an open segment: %w", storage.ErrUnavailable)

// errEarlierBatchPending rejects a batch that was not sent because it could have overtaken an
// in-flight one.
var errEarlierBatchPending = fmt.Errorf("timed out waiting for an earlier batch of the request: %w",
	storage.ErrUnavailable)

// errBusy makes a batch wait for an overloaded primary.
var errBusy = fmt.Errorf("the primary is busy: %w", storage.ErrUnavailable)

// wrapTimeout returns errNoOpenSegment, with the batch's last error if there is one.
func wrapTimeout(last error) error {
	if last == nil {
		return errNoOpenSegment
	}
	return fmt.Errorf("%w: %w", errNoOpenSegment, last)
}

// wrapBlocked wraps a cause as RANGE_BLOCKED.
func wrapBlocked(why error) error {
	return &rpc.Error{
		Reason: v1.Reason_RANGE_BLOCKED, Text: "range is not accepting writes", Retry: segmentWait, Cause: why,
	}
}

// stage is the step at which a write failed.
type stage int

const (
	stageLookup stage = iota // finding the open segment of its range
	stageSubmit              // submitting it to the primary; nothing was appended
	stageCommit              // waiting for the primary's result
)

// action is what a request does with a write that failed.
type action int

const (
	actionReject  action = iota // fail it with the error as is
	actionBlocked               // fail it with RANGE_BLOCKED
	actionUnknown               // report that it may be stored
	actionSplit                 // send its halves separately
	actionRetry                 // nothing was appended, and another segment or range may accept it
)

// classify decides what an error means for a write. An error can match several sentinels, so the
// order of the cases matters. In particular, a write with an unknown outcome is never retried. A
// strict request waits for an unavailable range instead of failing.
func classify(err error, at stage, strict bool) action {
	unavailable := errors.Is(err, storage.ErrUnavailable)
	mayBeStored := errors.Is(err, storage.ErrOutcomeUnknown)
	switch {
	case mayBeStored && at == stageCommit:
		return actionUnknown
	case mayBeStored:
		return actionReject
	case errors.Is(err, storage.ErrResplit) && at != stageLookup:
		return actionSplit
	case unavailable && strict:
		return actionRetry
	case unavailable && at == stageLookup:
		return actionBlocked
	case isSegmentGone(err):
		return actionRetry
	case unavailable && at == stageCommit:
		return actionBlocked
	}
	return actionReject
}

// isSegmentGone reports whether the segment that a write was routed to does not accept appends.
func isSegmentGone(err error) bool {
	return isNotServed(err) || errors.Is(err, storage.ErrFenced) || errors.Is(err, storage.ErrSealed) ||
		errors.Is(err, storage.ErrStaleBoot)
}

// isNotServed reports whether the primary does not serve the segment, which takes the coordinator
// to fix.
func isNotServed(err error) bool {
	return errors.Is(err, storage.ErrStaleRoute) || errors.Is(err, storage.ErrUnknownSegment)
}

// handleFailure finishes or splits a failed write. If it returns true, the caller must schedule a
// retry.
func (c *call) handleFailure(w *write, err error, at stage) (retry bool) {
	if c.order != nil && errors.Is(err, storage.ErrOverloaded) && c.waitsForBlocked() {
		// Overlapping calls can cause an overload, and a rejection would let later batches pass.
		err = fmt.Errorf("%w: %w", errBusy, err)
	}
	switch classify(err, at, c.waitsForBlocked()) {
	case actionRetry:
		w.err = err
		return true
	case actionSplit:
		c.splitInHalves(w)
	case actionUnknown:
		c.finishWrite(w, unknown, err)
	case actionBlocked:
		c.rejectWrite(w, wrapBlocked(err))
	case actionReject:
		c.rejectWrite(w, err)
	}
	return false
}
