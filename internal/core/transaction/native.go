package transaction

import (
	"context"
	"errors"
	"fmt"

	"github.com/malachilog/malachi/storage"
)

// NativeTimeoutMS is the timeout of an attempt of a native transaction.
const NativeTimeoutMS = 30_000

// Request identifies a native transaction. A retry has the same values.
type Request struct {
	ID string
	// Sequence is not 0.
	Sequence, Digest uint64
	Owner            uint64
}

// Plan is the work of a native transaction.
type Plan struct {
	// Targets and the topics of Positions must have their roles already.
	Targets   []Target
	Positions []Position
	// Check is the linearizable check that the member may commit the positions, and that the
	// records are placed correctly. It may be nil if there are no positions.
	Check func(context.Context) error
	// Stage stores the batches with NativeOptions, and returns their span. It may be called again
	// with another attempt.
	Stage func(context.Context, Identity) (Span, error)
}

// errRepeated is the result of a step whose request was committed before.
var errRepeated = errors.New("the transaction is committed")

// errSuperseded ends an attempt, but a later one of the same request may commit.
var errSuperseded = fmt.Errorf("the attempt has timed out, or another has replaced it: %w", ErrBusy)

// checkSequence returns nil if a request is the next one of an ID, and none is being published.
func (r *Record) checkSequence(req Request) error {
	switch isSameRequest := r.Sequence == req.Sequence && r.Digest == req.Digest; {
	case r.Stamp != 0 && !r.Native:
		return ErrOtherKind
	case r.State == Committing:
		return errCommitting
	case isSameRequest && r.Last == GivenUp:
		return fmt.Errorf("an operator gave up this transaction, so only some of its records may be stored: %w: %w",
			storage.ErrStaleSequence, storage.ErrOutcomeUnknown)
	case isSameRequest:
		return errRepeated
	case r.Sequence != 0 && req.Sequence != r.Sequence+1:
		return fmt.Errorf("the producer's last transaction has sequence %d, so the next must have %d; if that is "+
			"unexpected, another process uses this producer: %w", r.Sequence, r.Sequence+1, storage.ErrStaleSequence)
	}
	return nil
}

// Transact commits a native transaction, and returns when it is published. It calls prepare at most
// once. Errors: those of the plan, storage.ErrStaleSequence, ErrOtherKind, ErrBusy,
// storage.ErrTooLarge.
func (c Coordinator) Transact(
	ctx context.Context, req Request, prepare func(context.Context) (Plan, error),
) (duplicate bool, err error) {
	// readSequence checks the request against a linearizable read, and changes nothing.
	readSequence := func() error {
		_, err := c.changeWhenPublished(ctx, req.ID, func(r Record) (Record, error) {
			if err := r.checkSequence(req); err != nil {
				return r, err
			}
			return r, errUnchanged
		})
		return err
	}
	// The cache can be stale, so its refusal must be confirmed. Its approval needs no confirmation,
	// because the commit checks the sequence again.
	if cached := c.CachedTable().Find(req.ID); cached.checkSequence(req) != nil {
		err = readSequence()
	}
	if err == nil {
		var plan Plan
		if plan, err = prepare(ctx); err != nil {
			// An earlier attempt may have committed. The caller must then learn of that commit, and
			// not of this refusal.
			if earlier := readSequence(); earlier != nil {
				err = earlier
			}
		} else {
			// A native transaction holds no span before its commit, so a trim can remove its staged
			// batches. The commit then fails, and a new attempt stages them again.
			for err = ErrStagingLost; errors.Is(err, ErrStagingLost); {
				err = c.attempt(ctx, req, plan)
			}
		}
	}
	if errors.Is(err, errRepeated) {
		return true, nil
	}
	return false, err
}

// attempt stages, commits and publishes a request under a new identity. That identity keeps its
// staged batches apart from the batches of other attempts.
func (c Coordinator) attempt(ctx context.Context, req Request, plan Plan) error {
	identity := newIdentity(c.Random())
	begin := func(r Record) (Record, error) {
		if err := r.checkSequence(req); err != nil {
			return r, err
		}
		if r.State == Open && r.Identity == identity {
			return r, errUnchanged
		}
		if r.State == Open {
			// Replace the open attempt. It can no longer commit, and the new serial tells the
			// barriers that wait for it that it has ended.
			r.Serial++
		}
		r.Native, r.Identity, r.Owner, r.State, r.TimeoutMS = true, identity, req.Owner, Open, NativeTimeoutMS
		r.Unfinished = Unfinished{Began: c.Now(), Targets: plan.Targets, Positions: plan.Positions}
		return r, nil
	}
	if plan.Check == nil {
		// Without a check, a single command opens and commits the transaction.
		return c.commitAttempt(ctx, req, plan, identity, begin)
	}
	// Record the positions and targets first, and check them afterwards. A concurrent rebalance or
	// addition of a partition then either waits for this transaction, or fails the check: see
	// AddPositions and layout.go.
	_, err := c.changeWhenPublished(ctx, req.ID, begin)
	if err == nil {
		err = plan.Check(ctx)
	}
	if err == nil {
		err = c.commitAttempt(ctx, req, plan, identity, func(r Record) (Record, error) {
			if err := r.checkSequence(req); err != nil {
				return r, err
			}
			if r.State != Open || r.Identity != identity {
				return r, errSuperseded
			}
			return r, nil
		})
	}
	if errors.Is(err, ErrLayoutChanging) {
		// The request will be retried. Abort now, because a detached abort could conflict with the
		// retry.
		c.abandon(ctx, req.ID, identity, Aborted)
	}
	if err != nil {
		c.Detach(func(ctx context.Context) { c.abandon(ctx, req.ID, identity, Aborted) })
	}
	return err
}

// abandon aborts an attempt if it is open, so that its positions do not delay their next owner. If
// that fails, the attempt times out.
func (c Coordinator) abandon(ctx context.Context, id string, attempt Identity, outcome Outcome) {
	_, _ = c.change(ctx, id, func(r Record) (Record, error) {
		if r.State != Open || r.Identity != attempt {
			return r, errUnchanged
		}
		return r.finish(outcome, true), nil
	})
}

// commitAttempt stages and commits. open returns the record with the attempt as its transaction.
func (c Coordinator) commitAttempt(
	ctx context.Context, req Request, plan Plan, identity Identity, open func(Record) (Record, error),
) error {
	span, err := plan.Stage(ctx, identity)
	if err != nil {
		return err
	}
	for {
		r, err := c.changeWhenPublished(ctx, req.ID, func(r Record) (Record, error) {
			r, err := open(r)
			r.Span, r.Sequence, r.Digest = span, req.Sequence, req.Digest
			return c.decide(r), err
		})
		if errors.Is(err, errRepeated) && r.Identity == identity {
			return nil // this attempt made the commit, so it is not a duplicate
		}
		if err != nil {
			return err
		}
		switch completed, err := c.awaitPublication(ctx, r); {
		case err != nil:
			return fmt.Errorf("the transaction is committed, but not published yet: %w: %w",
				err, storage.ErrOutcomeUnknown)
		case completed:
			return nil
		}
		// Another broker has ended the transaction. The next iteration reads the outcome, because
		// checkSequence now recognizes the request.
	}
}
