package replication

import (
	"fmt"

	"github.com/malachilog/malachi/storage"
)

// State of a replica. It only goes forward.
type State uint8

// States. The zero Replica is absent.
const (
	StateAbsent  State = iota // never opened
	StateOpen                 // accepts appends
	StateFenced               // accepts only batches from the seal protocol
	StateSealed               // immutable
	StateDropped              // removed as instructed by the metadata
)

// String returns the state's name.
func (s State) String() string {
	return [...]string{"absent", "open", "fenced", "sealed", "dropped"}[s]
}

// Origin is the source of an append.
type Origin uint8

// Origins.
const (
	FromPrimary Origin = iota + 1 // an append: only onto an open replica
	FromSealer                    // a recovered batch: only onto a fenced one
)

// Step is the next action for an accepted batch.
type Step uint8

// Steps.
const (
	StepQueue Step = iota + 1 // journal it and call Extended; acknowledge once durable
	StepWait                  // a retry; acknowledge once its end is durable
	StepNow                   // a retry that is already durable; acknowledge immediately
)

// Replica is the protocol state of one local segment replica. It decides which appends, fences and
// seals to accept, and holds no data. It tracks two ends: Queued was passed to the journal, and
// Durable was fsynced. Only durable data is acknowledged.
//
// After a crash, RecoverReplica rebuilds it from the journal and the latest checkpoint.
type Replica struct {
	state        State // as queued
	queued       storage.End
	durable      storage.End
	openDurable  bool
	fenceDurable bool
	recovering   bool // what was replayed may live in the page cache only
	unverified   bool // restarted, and its bytes were not read since
	restarted    bool // opened before a restart and not rejoined; rejects appends
	sealing      bool // rejects recovered batches
	cutting      bool // a truncation is queued but not applied
	damaged      error
	rules        rules
}

// NewReplica is a replica whose open entry is handed to the journal.
func NewReplica(base storage.Offset) Replica {
	return Replica{state: StateOpen, queued: storage.EndBefore(base), durable: storage.EndBefore(base)}
}

// RecoverReplica returns an unsealed replica after recovery, where end includes the replayed
// journal entries. It serves nothing until Checkpointed, takes part in sealing only after Verified,
// and accepts appends only after Rejoin.
func RecoverReplica(end storage.End, fenced bool, damaged error) Replica {
	r := Replica{
		state:       StateOpen,
		queued:      end,
		durable:     end,
		openDurable: true,
		recovering:  true,
		unverified:  true,
		restarted:   true,
		damaged:     damaged,
	}
	if fenced {
		r.state, r.fenceDurable = StateFenced, true
	}
	return r
}

// Checkpointed records that the recovery checkpoint is durable, so the replayed data survives a
// power loss (INV-D12).
func (r *Replica) Checkpointed() { r.recovering = false }

// Verified records that a restarted replica's data was verified up to its end.
func (r *Replica) Verified() { r.unverified = false }

// Rejoin lets a restarted, verified follower accept appends again from its durable end. It must not
// be used on the primary, which never resumes a segment after a restart. Errors:
// storage.ErrUnknownSegment, ErrSealed, ErrDamaged, ErrFenced, ErrStaleBoot (not verified),
// ErrUnavailable (recovering).
func (r *Replica) Rejoin() error {
	switch {
	case r.state == StateAbsent, r.state == StateDropped:
		return storage.ErrUnknownSegment
	case r.state == StateSealed:
		return storage.ErrSealed
	case r.damaged != nil:
		return fmt.Errorf("%w: %w", storage.ErrDamaged, r.damaged)
	case r.state == StateFenced:
		return storage.ErrFenced
	case r.recovering:
		return fmt.Errorf("replica is being recovered: %w", storage.ErrUnavailable)
	case r.unverified:
		return fmt.Errorf("replica was not verified since the restart: %w", storage.ErrStaleBoot)
	}
	r.restarted = false
	return nil
}

// Damage permanently marks the replica as corrupt, which excludes it from appends, seal quorums and
// repair. The first error is kept.
func (r *Replica) Damage(cause error) {
	if r.damaged == nil {
		r.damaged = cause
	}
}

// State is the state as queued.
func (r *Replica) State() State { return r.state }

// Queued returns the end of the data passed to the journal.
func (r *Replica) Queued() storage.End { return r.queued }

// Durable is the end that a barrier has covered.
func (r *Replica) Durable() storage.End { return r.durable }

// Damaged returns the known damage, or nil.
func (r *Replica) Damaged() error { return r.damaged }

// Unverified reports whether the replica was recovered and not read since.
func (r *Replica) Unverified() bool { return r.unverified }

// OpenDurable reports whether the open entry's barrier has returned.
func (r *Replica) OpenDurable() bool { return r.openDurable }

// Cutting reports whether a truncation is queued but not yet applied.
func (r *Replica) Cutting() bool { return r.cutting }

// CheckAppend decides how to handle the batches in [first, end). Errors leave the state unchanged,
// and ResponseFor maps them to responses: storage.ErrUnknownSegment, ErrFenced, ErrSealed,
// ErrDamaged, ErrGap (not at the replica's end), ErrStaleBoot (restarted), ErrConflict (recovered
// batches on an unfenced replica), ErrUnavailable (recovering or being sealed).
func (r *Replica) CheckAppend(from Origin, first storage.Offset, end storage.End) (Step, error) {
	if r.state == StateAbsent && from == FromPrimary && r.rules.off(ruleNoCreate) {
		*r = Replica{
			state: StateOpen, queued: storage.EndBefore(first), durable: storage.EndBefore(first), rules: r.rules,
		}
	}
	if err := r.checkWritable(from); err != nil {
		return 0, err
	}
	switch {
	case from == FromPrimary && r.state == StateFenced: // reached only if a test disables ruleFencedSaysNoEnd
		return r.Replayed(r.queued), nil
	case first == r.queued.Next():
		return StepQueue, nil
	}
	// The batches do not start at the replica's end. If they end at or below it, they are a retry.
	// Otherwise they would leave a gap or overlap stored data (INV-D7).
	if end > r.queued {
		return 0, fmt.Errorf("batch at %d, end is %d: %w", first, r.queued, storage.ErrGap)
	}
	return r.Replayed(end), nil
}

// Replayed decides when to acknowledge a retried append: not before end is durable (INV-D15).
func (r *Replica) Replayed(end storage.End) Step {
	if end > r.durable && !r.rules.off(ruleReplayWaits) {
		return StepWait
	}
	return StepNow
}

// checkWritable returns nil if the replica accepts batches from the given origin. Permanent
// refusals are checked first, so that a primary does not keep retrying a replica that will never
// accept its batches.
func (r *Replica) checkWritable(from Origin) error {
	switch {
	case r.state == StateAbsent, r.state == StateDropped:
		return storage.ErrUnknownSegment
	case r.state == StateSealed:
		return storage.ErrSealed
	case r.damaged != nil:
		return fmt.Errorf("%w: %w", storage.ErrDamaged, r.damaged)
	case from == FromPrimary && r.state == StateFenced && !r.rules.off(ruleFencedSaysNoEnd):
		// The fence keeps a deposed primary from reaching a quorum (INV-S5, INV-S8).
		return storage.ErrFenced
	case r.recovering && !r.rules.off(ruleCheckpointFirst):
		// A power loss could still discard the replayed data (INV-D12).
		return fmt.Errorf("replica is being recovered: %w", storage.ErrUnavailable)
	case from == FromPrimary && r.restarted:
		// A follower must call Rejoin first. A restarted primary never does (INV-D5).
		return storage.ErrStaleBoot
	case from == FromSealer && r.state != StateFenced:
		// Without a fence, the primary could be appending at the same offsets.
		return fmt.Errorf("replica is not fenced: %w", storage.ErrConflict)
	case r.unverified:
		return fmt.Errorf("replica was not verified since the restart: %w", storage.ErrStaleBoot)
	case r.sealing || r.cutting:
		return fmt.Errorf("replica is being sealed: %w", storage.ErrUnavailable)
	}
	return nil
}

// Extended records that batches up to end were queued in the journal.
func (r *Replica) Extended(end storage.End) { r.queued = end }

// Barrier records that the open entry and all data below end are durable.
func (r *Replica) Barrier(end storage.End) {
	r.durable = max(r.durable, end)
	r.openDurable = true
}

// Fence reports whether the caller must journal a fence entry, after all earlier appends, and then
// call FenceQueued. It returns false if the replica is already durably fenced. Errors:
// storage.ErrUnknownSegment, ErrSealed, ErrUnavailable (recovering).
func (r *Replica) Fence() (queue bool, err error) {
	switch {
	case r.state == StateAbsent, r.state == StateDropped:
		return false, storage.ErrUnknownSegment
	case r.state == StateSealed:
		return false, storage.ErrSealed
	case r.recovering && !r.rules.off(ruleCheckpointFirst):
		return false, fmt.Errorf("replica is being recovered: %w", storage.ErrUnavailable)
	}
	return !r.fenceDurable, nil
}

// FenceQueued records that the fence entry was queued. Later appends are rejected.
func (r *Replica) FenceQueued() { r.state = max(r.state, StateFenced) }

// FenceBarrier records that the fence is durable.
func (r *Replica) FenceBarrier() { r.fenceDurable = true }

// CheckFence returns nil if the replica may report its queued end in a fence response; that end is
// then durable. Errors: storage.ErrDamaged, ErrUnknownSegment, ErrSealed, ErrConflict (not durably
// fenced), ErrStaleBoot (not verified), ErrUnavailable (a change is in progress).
func (r *Replica) CheckFence() error {
	switch {
	case r.state == StateAbsent, r.state == StateDropped:
		return storage.ErrUnknownSegment
	case r.damaged != nil:
		return fmt.Errorf("%w: %w", storage.ErrDamaged, r.damaged)
	case r.state == StateSealed:
		return storage.ErrSealed
	case !r.fenceDurable:
		return fmt.Errorf("replica is not fenced: %w", storage.ErrConflict)
	case r.unverified:
		return fmt.Errorf("replica was not verified since the restart: %w", storage.ErrStaleBoot)
	case r.cutting || r.durable != r.queued:
		return fmt.Errorf("a concurrent seal is changing the replica: %w", storage.ErrUnavailable)
	case r.recovering && !r.rules.off(ruleCheckpointFirst):
		return fmt.Errorf("replica is being recovered: %w", storage.ErrUnavailable)
	}
	return nil
}

// BeginSeal blocks recovered batches in preparation for sealing at end. EndSeal or AbortSeal must
// follow. If alreadySealed is true, the caller must compare the sealed values with its own.
// Errors: storage.ErrUnknownSegment, ErrDamaged, ErrConflict (not durably fenced), ErrUnavailable
// (concurrent seal, or recovering), ErrGap (shorter than end).
func (r *Replica) BeginSeal(end storage.End) (alreadySealed bool, err error) {
	switch {
	case r.state == StateAbsent, r.state == StateDropped:
		return false, storage.ErrUnknownSegment
	case r.state == StateSealed:
		return true, nil
	case r.damaged != nil:
		return false, fmt.Errorf("%w: %w", storage.ErrDamaged, r.damaged)
	case r.recovering:
		return false, fmt.Errorf("replica is being recovered: %w", storage.ErrUnavailable)
	case r.state != StateFenced || !r.fenceDurable:
		return false, fmt.Errorf("replica is not fenced: %w", storage.ErrConflict)
	case r.sealing: // left by a call that was canceled with its entry in flight
		return false, fmt.Errorf("another seal is in progress: %w", storage.ErrUnavailable)
	case r.queued < end:
		return false, fmt.Errorf("replica ends at %d: %w", r.queued, storage.ErrGap)
	}
	r.sealing = true
	return false, nil
}

// AbortSeal undoes BeginSeal after a seal failed before its entry was queued.
func (r *Replica) AbortSeal() { r.sealing = false }

// CutQueued records that a truncation to end was queued.
func (r *Replica) CutQueued(end storage.End) { r.queued, r.cutting = end, true }

// CutBarrier records that the truncation is durable. This is the only way the durable end
// decreases, and only on a fenced replica.
func (r *Replica) CutBarrier(end storage.End) { r.durable = end }

// CutDone records that the file was truncated.
func (r *Replica) CutDone() { r.cutting = false }

// EndSeal records that the sealed entry is durable.
func (r *Replica) EndSeal() { r.state = StateSealed }

// Drop records that a dropped entry was queued.
func (r *Replica) Drop() { r.state = StateDropped }
