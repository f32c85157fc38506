package transaction

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/malachilog/malachi/storage"
)

// Env is what a Coordinator needs of its broker.
type Env interface {
	// CachedTable can be stale, but reflects this broker's completed reads and commands.
	CachedTable() *Table
	// ReadTable is linearizable.
	ReadTable(context.Context) (*Table, error)
	// Put proposes Table.Put. It can be applied twice, or after it has failed.
	Put(ctx context.Context, expect uint64, next Record) error
	// ReadEnd returns an empty span after all batches that a staging partition has acknowledged.
	ReadEnd(ctx context.Context, partition int32) (Span, error)
	// Publish calls Coordinator.Publish, unless this broker is doing so already, and waits for it.
	// The publication continues if ctx ends. completed is false if the transaction ended otherwise.
	Publish(context.Context, Record) (completed bool, err error)
	// FenceLayout returns nil once no addition of a partition that began before the call can still
	// be applied.
	FenceLayout(context.Context, Target) error
	// Detach runs a short step that must not end with its request. It need not wait for it.
	Detach(func(context.Context))
	// Pause waits before the n-th repetition of a step, from 0 on.
	Pause(ctx context.Context, n int) error
	Random() uint64
	Now() storage.Time
}

// Coordinator changes records for requests. Besides the errors that its methods name, they return
// those of the Env.
type Coordinator struct {
	Env
	Self storage.BrokerID
}

// change applies step to the record of an ID, and stores the result by compare-and-swap. It calls
// step again after a conflict. It returns the new record, without the fields that the Table
// assigns. If step returns an error or errUnchanged, change returns the record that step was given.
//
// The first attempt uses the cache. That is safe for a write, because the swap fails if the cache
// is stale. An error or errUnchanged involves no swap, so it is returned only after a linearizable
// read has confirmed it.
func (c Coordinator) change(ctx context.Context, id string, step func(Record) (Record, error)) (Record, error) {
	table, isLinearizable := c.CachedTable(), false
	var serial *uint64 // of the transaction that an earlier swap tried to change
	wait := laneWait{began: c.Now()}
	for conflicts := 0; ; {
		current := table.Find(id)
		next, err := step(current)
		switch {
		case err == nil && serial != nil && *serial != current.Serial:
			// That transaction has ended since. The request was not meant for a later transaction
			// of the same ID, and must not change it.
			return current, ErrBusy
		case err == nil:
			// The stamp is never 0, which stands for a missing record.
			next.ID, next.Stamp, next.Time = id, c.Random()|1, c.Now()
			err = c.Put(ctx, current.Stamp, next)
			isRetryable := errors.Is(err, ErrOvertaken) || errors.Is(err, ErrNoLane)
			if !isRetryable {
				return next, wait.explain(ctx, err, c.Now())
			}
			if ctx.Err() == nil { // otherwise it may have waited behind commits that lack a quorum
				wait.refusal, wait.refused = err, c.Now()
			}
			serial = &current.Serial
			// The first conflict can be due to a stale cache, so it is retried without a pause.
			if conflicts > 0 && c.Pause(ctx, conflicts-1) != nil {
				return current, fmt.Errorf("%s: %w", storage.Text(err), ErrBusy)
			}
			conflicts++
		case isLinearizable && errors.Is(err, errUnchanged):
			return current, nil
		case isLinearizable:
			return current, wait.explain(ctx, err, c.Now())
		}
		if table, err = c.ReadTable(ctx); err != nil {
			return current, wait.explain(ctx, err, c.Now())
		}
		isLinearizable = true
	}
}

// errCommitting is the result of a step that must wait for the publication.
var errCommitting = fmt.Errorf("the previous transaction is being published: %w", ErrBusy)

// changeWhenPublished is change for a step that returns errCommitting.
func (c Coordinator) changeWhenPublished(
	ctx context.Context, id string, step func(Record) (Record, error),
) (Record, error) {
	for {
		r, err := c.change(ctx, id, step)
		if !errors.Is(err, errCommitting) {
			return r, err
		}
		if _, err := c.Env.Publish(ctx, r); err != nil {
			return r, err
		}
	}
}

// Init starts a Kafka producer, and fences the previous producer, whose transaction is published or
// aborted first. former is the identity that the producer had before the call, or zero for a new
// producer. Errors: ErrFenced, ErrOtherKind, ErrBusy.
func (c Coordinator) Init(
	ctx context.Context, id string, former Identity, timeoutMS int32, owner uint64,
) (Identity, error) {
	r, err := c.changeWhenPublished(ctx, id, func(r Record) (Record, error) {
		switch resumes := former != (Identity{}) && r.Producer != 0; {
		case r.Native:
			return r, ErrOtherKind
		case resumes && former != r.Identity && former == r.LastBy && r.State == Idle:
			// The epoch was already raised for this producer: this call is a retry, or its
			// transaction has timed out. It gets the current identity.
			return r, errUnchanged
		case resumes && former != r.Identity:
			// Another producer has taken over, and must not be fenced by its predecessor.
			return r, ErrFenced
		case r.State == Committing:
			return r, errCommitting
		}
		next := r.finish(Aborted, true)
		if r.Producer == 0 {
			next.Identity = newIdentity(c.Random())
		}
		next.LastBy = former // so that a retry is recognized above
		if r.State == Idle {
			next.Last = 0 // there was no transaction to abort
		}
		next.TimeoutMS, next.Owner, next.Bumps = timeoutMS, owner, false
		next.Partition = c.CachedTable().ChoosePartition(&next, c.Now(), c.Random(), nil)
		return next, nil
	})
	return r.Identity, err
}

// Addition is what a Kafka producer adds to its transaction.
type Addition struct {
	// Targets and the topics of Positions must have their roles already.
	Targets   []Target
	Positions []Position
	// Begins lets it open a transaction, and add targets. Otherwise those are only checked.
	Begins bool
	// IsNear, if not nil, reports whether the caller can write to a staging partition directly.
	IsNear func(partition int32) bool
}

// moveEvery is the mean number of transactions before a producer gets a near staging partition. One
// that writes through several brokers would otherwise move in most of its transactions.
const moveEvery = 8

// Add returns the open transaction of a Kafka producer, with the addition. Errors: ErrFenced,
// ErrUnknownProducer, ErrState, ErrAbortOnly, ErrBusy, storage.ErrTooLarge.
func (c Coordinator) Add(ctx context.Context, id string, producer Identity, a Addition) (Record, error) {
	// step validates the addition and applies it to a copy of the record. It does not open the
	// transaction, and has no side effects.
	step := func(r Record) (Record, error) {
		if err := r.checkIdentity(producer); err != nil {
			return r, err
		}
		changed, err := r.addTargets(a.Targets)
		switch {
		case r.State == Committing:
			return r, errCommitting
		case err != nil:
			return r, err
		case !a.Begins && (r.State == Idle || changed):
			return r, fmt.Errorf("add the partition or the group to the transaction first: %w", ErrState)
		case r.AbortOnly && len(a.Positions) > 0:
			return r, ErrAbortOnly
		case r.State == Open && !changed && len(a.Positions) == 0:
			return r, errUnchanged // the transaction already has all targets
		}
		r.addOffsets(a.Positions)
		for _, p := range r.Positions {
			if err := p.Offsets.Check(); err != nil {
				return r, err
			}
		}
		return r, nil
	}
	// Skip the linearizable read if the cache already shows these targets. That is safe only if
	// each transaction has its own epoch. Otherwise a stale cache could show the producer's
	// previous transaction, and the targets would be missing from this one.
	if r := c.CachedTable().Find(id); r.Bumps && a.Begins {
		if _, err := step(r); errors.Is(err, errUnchanged) {
			return r, nil
		}
	}
	return c.change(ctx, id, func(r Record) (Record, error) {
		r, err := step(r)
		if err == nil && r.State == Idle {
			r.State, r.Began, r.Last, r.LastBy = Open, c.Now(), 0, Identity{}
			// The producer can move to another staging partition only with a new epoch, because a
			// partition checks that the sequences of an epoch are consecutive.
			if r.Bumps && a.IsNear != nil && !a.IsNear(r.Partition) && c.Random()%moveEvery == 0 {
				// The producer ID replaces the random number, so that a producer keeps choosing the
				// same partitions. Each partition that it leaves keeps an open segment.
				r.Partition = c.CachedTable().ChoosePartition(&r, c.Now(), uint64(r.Producer>>1), a.IsNear)
			}
			// The span starts after the batches of the producer's previous transaction, which can
			// have the same epoch and must not be published with this one.
			r.Span, err = c.ReadEnd(ctx, r.Partition)
		}
		return r, err
	})
}

// AddPositions is Add, followed by a linearizable check that the producer's group member may commit
// the positions. With this order, either the member's successor finds the positions and waits for
// the transaction, or the check fails (INV-X4). If check refuses the positions, the transaction can
// only be aborted.
func (c Coordinator) AddPositions(
	ctx context.Context, id string, producer Identity, a Addition, check func(context.Context) (refusal, err error),
) error {
	added, err := c.Add(ctx, id, producer, a)
	if err != nil {
		return err
	}
	refusal, err := check(ctx)
	if refusal == nil {
		return err
	}
	_, err = c.change(ctx, id, func(r Record) (Record, error) {
		if r.State != Open || r.Serial != added.Serial || r.AbortOnly {
			return r, errUnchanged
		}
		r.Positions, r.AbortOnly = nil, true
		return r, nil
	})
	if err != nil {
		return err
	}
	return refusal
}

// End commits or aborts the transaction of a Kafka producer. It returns the producer's identity for
// the next transaction, which has a new epoch if bumpsEpoch is set. A commit returns only when its
// records are readable, because the transaction of another ID could otherwise overtake it (INV-X3).
// A call that is repeated after a success has the same result. With ErrStagingLost, End aborts the
// transaction and fences the producer, so a repeated commit gets ErrFenced. Other errors:
// ErrUnknownProducer, ErrState, ErrAbortOnly, ErrBusy.
func (c Coordinator) End(
	ctx context.Context, id string, producer Identity, commit, bumpsEpoch bool,
) (Identity, error) {
	wanted := Aborted
	if commit {
		wanted = Committed
	}
	r, err := c.change(ctx, id, func(r Record) (Record, error) {
		// Check for a transaction that has already ended before checking the identity, because its
		// end may have raised the epoch.
		hasEnded := r.State == Idle && r.LastBy == producer && !r.Native
		abortsAfterTimeout := r.Last == TimedOut && !commit && bumpsEpoch
		switch {
		case hasEnded && r.Last == wanted:
			return r, errUnchanged // a retry
		case hasEnded && abortsAfterTimeout:
			return r, errUnchanged // the abort succeeds, and gives the producer its new epoch
		case hasEnded && r.Last == Committed:
			return r, ErrState // a commit cannot be aborted
		}
		switch err := r.checkIdentity(producer); {
		case err != nil:
			return r, err
		case commit && r.State == Idle:
			return r, ErrNotBegun
		case !commit && r.State == Committing:
			return r, ErrState
		case r.State == Committing:
			return r, errUnchanged // a retry of the commit, which waits for the publication below
		case commit && r.AbortOnly:
			return r, ErrAbortOnly
		case !commit:
			// Staged batches are only published by a commit, so an abort has nothing to undo.
			r.Bumps = bumpsEpoch
			return r.finish(Aborted, bumpsEpoch), nil
		}
		// The span must include every batch that was acknowledged before this request. The
		// transaction is committed once the resulting record is stored.
		end, err := c.ReadEnd(ctx, r.Partition)
		r.Span.End, r.Bumps = max(r.Span.Start, end.End), bumpsEpoch
		return c.decide(r), err
	})
	if errors.Is(err, ErrStagingLost) {
		// The transaction can never commit, because some of its batches are gone.
		_, failure := c.Abort(ctx, id, r.Serial, Aborted)
		return producer, errors.Join(err, failure)
	}
	if err != nil || r.State == Idle {
		return r.Identity, err
	}
	completed, err := c.awaitPublication(ctx, r)
	if err == nil && !completed {
		// The outcome is unknown here, so the producer must ask again. Repeating the change instead
		// could commit the producer's next transaction.
		err = fmt.Errorf("another broker has ended the transaction: retry for its outcome: %w", ErrBusy)
	}
	return r.finish(Committed, r.Bumps).Identity, err
}

// decide returns the record that commits a transaction.
func (c Coordinator) decide(r Record) Record {
	r.State, r.Decided, r.Publisher = Committing, c.Now(), c.Self
	if !r.HoldsSpan() {
		r.Span = noSpan
	}
	return r
}

// awaitPublication is Env.Publish for a result of change. That result lacks the lane and the commit
// number, which the Table assigns, so the record is taken from the cache. The cache reflects this
// broker's own commands.
func (c Coordinator) awaitPublication(ctx context.Context, decided Record) (completed bool, _ error) {
	r := c.CachedTable().Find(decided.ID)
	if r.State != Committing || r.Serial != decided.Serial {
		return false, nil
	}
	return c.Env.Publish(ctx, r)
}

// Abort ends an open transaction with an outcome, and fences its producer. It returns the record as
// it was. Errors: ErrState.
func (c Coordinator) Abort(ctx context.Context, id string, serial uint64, outcome Outcome) (Record, error) {
	return c.endByForce(ctx, id, serial, Open, outcome)
}

// GiveUp is Abort for a committing transaction. The records that are already published remain, and
// the others may never be published.
func (c Coordinator) GiveUp(ctx context.Context, id string, serial uint64) (Record, error) {
	return c.endByForce(ctx, id, serial, Committing, GivenUp)
}

func (c Coordinator) endByForce(
	ctx context.Context, id string, serial uint64, state State, outcome Outcome,
) (before Record, err error) {
	_, err = c.change(ctx, id, func(r Record) (Record, error) {
		switch {
		case r.State == Idle && r.Serial == serial+1 && r.Last == outcome:
			return r, errUnchanged // a retry
		case r.State != state || r.Serial != serial:
			return r, ErrState
		}
		before = r
		return r.finish(outcome, true), c.fenceLockHolder(ctx, &r)
	})
	return before, err
}

// Publish runs a publication to its end, and then makes its record idle. After an error, a call
// with the same publication resumes it.
func (c Coordinator) Publish(ctx context.Context, p *Publication, log Log) error {
	if err := p.run(ctx, log); err != nil {
		return err
	}
	return c.changeCommitting(ctx, &p.record, func(r Record) Record { return r.finish(Committed, r.Bumps) })
}

// maxCauseBytes limits Record.Cause.
const maxCauseBytes = 500

// Explain stores why a publication is delayed, so that every broker can show it.
func (c Coordinator) Explain(ctx context.Context, committing *Record, cause string) error {
	return c.changeCommitting(ctx, committing, func(r Record) Record {
		r.Cause = strings.ToValidUTF8(cause[:min(len(cause), maxCauseBytes)], "")
		return r
	})
}

func (c Coordinator) changeCommitting(ctx context.Context, committing *Record, edit func(Record) Record) error {
	_, err := c.change(ctx, committing.ID, func(r Record) (Record, error) {
		if r.State != Committing || r.Commit != committing.Commit {
			return r, errUnchanged
		}
		return edit(r), nil
	})
	return err
}
