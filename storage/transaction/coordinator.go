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

// change stores the result of step, and returns it without the fields that the Table assigns. If
// step returns an error or errUnchanged, change returns the record that it was given.
//
// The first attempt uses the cache, because the swap fails if that is stale. Any other result rests
// on a linearizable read. A repeated attempt never changes a later transaction than the first did.
func (c Coordinator) change(ctx context.Context, id string, step func(Record) (Record, error)) (Record, error) {
	table, fresh := c.CachedTable(), false
	var serial *uint64
	wait := laneWait{began: c.Now()}
	for conflicts := 0; ; {
		seen := table.Find(id)
		next, err := step(seen)
		switch {
		case err == nil && serial != nil && *serial != seen.Serial:
			return seen, ErrBusy
		case err == nil:
			next.ID, next.Stamp, next.Time = id, c.Random()|1, c.Now()
			if err = c.Put(ctx, seen.Stamp, next); !errors.Is(err, ErrOvertaken) && !errors.Is(err, ErrNoLane) {
				return next, wait.explain(ctx, err, c.Now())
			}
			if ctx.Err() == nil { // otherwise it may have waited behind commits that lack a quorum
				wait.refusal, wait.refused = err, c.Now()
			}
			serial = &seen.Serial
			if conflicts > 0 && c.Pause(ctx, conflicts-1) != nil {
				return seen, fmt.Errorf("%s: %w", storage.Text(err), ErrBusy)
			}
			conflicts++
		case fresh && errors.Is(err, errUnchanged):
			return seen, nil
		case fresh:
			return seen, wait.explain(ctx, err, c.Now())
		}
		if table, err = c.ReadTable(ctx); err != nil {
			return seen, wait.explain(ctx, err, c.Now())
		}
		fresh = true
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

// Init starts a Kafka producer, and fences the previous one. That one's transaction is published or
// aborted first. former is the identity that the producer has had, or zero. Errors: ErrFenced,
// ErrOtherKind, ErrBusy.
func (c Coordinator) Init(
	ctx context.Context, id string, former Identity, timeoutMS int32, owner uint64,
) (Identity, error) {
	r, err := c.changeWhenPublished(ctx, id, func(r Record) (Record, error) {
		switch resumes := former != (Identity{}) && r.Producer != 0; {
		case r.Native:
			return r, ErrOtherKind
		case resumes && former != r.Identity && former == r.LastBy && r.State == Idle:
			return r, errUnchanged // a retry, or its transaction has timed out
		case resumes && former != r.Identity:
			return r, ErrFenced // otherwise it would fence its successor
		case r.State == Committing:
			return r, errCommitting
		}
		next := r.finish(Aborted, true)
		if r.Producer == 0 {
			next.Identity = newIdentity(c.Random())
		}
		next.LastBy = former
		if r.State == Idle {
			next.Last = 0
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
// ErrUnknownProducer, ErrState, ErrDoomed, ErrBusy, storage.ErrTooLarge.
func (c Coordinator) Add(ctx context.Context, id string, who Identity, a Addition) (Record, error) {
	step := func(r Record) (Record, error) {
		if err := r.checkIdentity(who); err != nil {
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
		case r.Doomed && len(a.Positions) > 0:
			return r, ErrDoomed
		case r.State == Open && !changed && len(a.Positions) == 0:
			return r, errUnchanged
		}
		r.addOffsets(a.Positions)
		for _, p := range r.Positions {
			if err := p.Offsets.Check(); err != nil {
				return r, err
			}
		}
		return r, nil
	}
	// If each transaction has its own epoch, the cache cannot mistake an earlier one for it.
	if r := c.CachedTable().Find(id); r.Bumps && a.Begins {
		if _, err := step(r); errors.Is(err, errUnchanged) {
			return r, nil
		}
	}
	return c.change(ctx, id, func(r Record) (Record, error) {
		r, err := step(r)
		if err == nil && r.State == Idle {
			r.State, r.Began, r.Last, r.LastBy = Open, c.Now(), 0, Identity{}
			// Only a new epoch can move, because the partition checks the sequences of an epoch.
			if r.Bumps && a.IsNear != nil && !a.IsNear(r.Partition) && c.Random()%moveEvery == 0 {
				// It repeats its choices, because a partition that it leaves stays open.
				r.Partition = c.CachedTable().ChoosePartition(&r, c.Now(), uint64(r.Producer>>1), a.IsNear)
			}
			r.Span, err = c.ReadEnd(ctx, r.Partition) // after the batches of the last transaction
		}
		return r, err
	})
}

// AddPositions is Add, followed by a linearizable check that the producer's group member may commit
// them. In that order, the member's successor finds them, or the check fails (INV-X4). If check
// refuses them, the transaction can only be aborted.
func (c Coordinator) AddPositions(
	ctx context.Context, id string, who Identity, a Addition, check func(context.Context) (refusal, err error),
) error {
	added, err := c.Add(ctx, id, who, a)
	if err != nil {
		return err
	}
	refusal, err := check(ctx)
	if refusal == nil {
		return err
	}
	_, err = c.change(ctx, id, func(r Record) (Record, error) {
		if r.State != Open || r.Serial != added.Serial || r.Doomed {
			return r, errUnchanged
		}
		r.Positions, r.Doomed = nil, true
		return r, nil
	})
	if err != nil {
		return err
	}
	return refusal
}

// End commits or aborts the transaction of a Kafka producer, and returns its identity for the next
// one. That is a new one if bumps is set. A commit returns when its records are readable: otherwise
// the transaction of another ID could overtake it (INV-X3). A repeated call has the same result.
// Errors: ErrFenced, ErrUnknownProducer, ErrState, ErrDoomed, ErrStagingLost, ErrBusy.
func (c Coordinator) End(ctx context.Context, id string, who Identity, commit, bumps bool) (Identity, error) {
	wanted := Aborted
	if commit {
		wanted = Committed
	}
	r, err := c.change(ctx, id, func(r Record) (Record, error) {
		switch ended := r.State == Idle && r.LastBy == who && !r.Native; {
		case ended && r.Last == wanted, ended && r.Last == TimedOut && !commit && bumps: // that gives it its new epoch
			return r, errUnchanged
		case ended && r.Last == Committed:
			return r, ErrState
		}
		switch err := r.checkIdentity(who); {
		case err != nil:
			return r, err
		case commit && r.State == Idle:
			return r, ErrNotBegun
		case !commit && r.State == Committing:
			return r, ErrState
		case r.State == Committing:
			return r, errUnchanged
		case commit && r.Doomed:
			return r, ErrDoomed
		case !commit:
			r.Bumps = bumps
			return r.finish(Aborted, bumps), nil
		}
		end, err := c.ReadEnd(ctx, r.Partition)
		r.Span.End, r.Bumps = max(r.Span.Start, end.End), bumps
		return c.decide(r), err
	})
	if errors.Is(err, ErrStagingLost) {
		_, failure := c.Abort(ctx, id, r.Serial, Aborted)
		return who, errors.Join(err, failure)
	}
	if err != nil || r.State == Idle {
		return r.Identity, err
	}
	completed, err := c.awaitPublication(ctx, r)
	if err == nil && !completed { // a repetition here could commit the producer's next transaction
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

// awaitPublication is Env.Publish for a result of change.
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

// GiveUp is Abort for a committing transaction, which it tears.
func (c Coordinator) GiveUp(ctx context.Context, id string, serial uint64) (Record, error) {
	return c.endByForce(ctx, id, serial, Committing, GivenUp)
}

func (c Coordinator) endByForce(
	ctx context.Context, id string, serial uint64, state State, outcome Outcome,
) (before Record, err error) {
	_, err = c.change(ctx, id, func(r Record) (Record, error) {
		switch {
		case r.State == Idle && r.Serial == serial+1 && r.Last == outcome:
			return r, errUnchanged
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
func (c Coordinator) Explain(ctx context.Context, of *Record, cause string) error {
	return c.changeCommitting(ctx, of, func(r Record) Record {
		r.Cause = strings.ToValidUTF8(cause[:min(len(cause), maxCauseBytes)], "")
		return r
	})
}

func (c Coordinator) changeCommitting(ctx context.Context, of *Record, edit func(Record) Record) error {
	_, err := c.change(ctx, of.ID, func(r Record) (Record, error) {
		if r.State != Committing || r.Commit != of.Commit {
			return r, errUnchanged
		}
		return edit(r), nil
	})
	return err
}
