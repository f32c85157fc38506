// Package replication implements quorum replication and the seal protocol as state machines without
// I/O, clocks, randomness or goroutines. Events go in and actions come out;
// services/segments/replica and services/segments/coordinator perform the actions.
//
// Primary assigns offsets and advances the committed end. Follower decides what to send to one
// other replica. Replica is the protocol state of a local replica. Sealer seals a segment. The
// tests simulate all four on brokers that crash and lose or corrupt their disks.
//
// None is safe for concurrent use. Only Replica reflects durable state: a Primary and its Followers
// end with the process, and any broker may start a new Sealer at any time.
package replication

import (
	"errors"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// Primary assigns offsets to one open segment and decides what is committed. It serves only under
// the boot that was recorded when the segment was opened (INV-D5): make one with NewPrimary for an
// open that this process carried out, and never for one found after a restart.
type Primary struct {
	set       []storage.BrokerID
	q         int // the write quorum
	next      storage.Offset
	ends      []storage.End // what each member of set has confirmed to an append of this segment
	committed storage.End
	failures  []error // each member's permanent failure, or nil
	late      bool    // the oldest append that is not committed is older than the produce deadline
	stopped   error
	rules     rules
}

// NewPrimary returns the primary of a segment that starts at base. It fails with
// storage.ErrStaleBoot if this process's boot differs from the one recorded in the segment's
// metadata.
func NewPrimary(set []storage.BrokerID, q int, base storage.Offset, boot, recorded storage.Boot) (*Primary, error) {
	return newPrimary(set, q, base, boot, recorded, 0)
}

func newPrimary(
	set []storage.BrokerID, q int, base storage.Offset, boot, recorded storage.Boot, r rules,
) (*Primary, error) {
	if boot != recorded && !r.off(ruleRecordedBoot) {
		return nil, fmt.Errorf("opened under boot %d, this is %d: %w", recorded, boot, storage.ErrStaleBoot)
	}
	if q < 1 || q > len(set) {
		return nil, fmt.Errorf("quorum of %d in a set of %d: %w", q, len(set), storage.ErrInvalid)
	}
	p := &Primary{set: set, q: q, next: base, committed: storage.EndBefore(base), ends: make([]storage.End, len(set)),
		failures: make([]error, len(set)), rules: r}
	for i := range p.ends {
		p.ends[i] = p.committed
	}
	return p, nil
}

// Next is the offset that the next batch takes.
func (p *Primary) Next() storage.Offset { return p.next }

// Committed is the end that a quorum has confirmed. It never falls.
func (p *Primary) Committed() storage.End { return p.committed }

// ListHolders returns the members that have confirmed the committed end.
func (p *Primary) ListHolders() (holders []storage.BrokerID) {
	for i, end := range p.ends {
		if end >= p.committed {
			holders = append(holders, p.set[i])
		}
	}
	return holders
}

// AssignOffsets assigns the next n offsets, at least one (INV-D16). It fails with the reason once
// the primary has stopped.
func (p *Primary) AssignOffsets(n uint32) (storage.Offset, error) {
	if p.stopped != nil {
		return 0, p.stopped
	}
	if n == 0 {
		return 0, fmt.Errorf("batch has no records: %w", storage.ErrInvalid)
	}
	if p.next > storage.MaxOffset-storage.Offset(n) {
		return 0, fmt.Errorf("offset %d: %w", p.next, storage.ErrTooLarge)
	}
	base := p.next
	p.next += storage.Offset(n)
	return base, nil
}

// ReleaseOffsets undoes the last AssignOffsets, after its append was rejected without being queued.
func (p *Primary) ReleaseOffsets(base storage.Offset) { p.next = base }

// Confirm records a member's acknowledged end and returns the committed end. An end past the
// assigned offsets implies another writer, so the primary stops and the segment must be sealed.
func (p *Primary) Confirm(member storage.BrokerID, end storage.End) storage.End {
	i := slices.Index(p.set, member)
	if i < 0 {
		return p.committed
	}
	if end > storage.EndBefore(p.next) {
		p.Stop(fmt.Errorf("replica %s is at %d, beyond everything assigned (%d): %w",
			member, end, p.next, storage.ErrConflict))
		return p.committed
	}
	p.ends[i] = max(p.ends[i], end)
	// In ascending order, the end at index n-q is the highest that a quorum has confirmed.
	// Members confirm only durable data, so everything below that end is committed.
	sorted := append(make([]storage.End, 0, 8), p.ends...) // on the stack
	slices.Sort(sorted)
	k := len(sorted) - p.q
	if p.rules.off(ruleQuorumOfAcks) {
		k = min(k+1, len(sorted)-1)
	}
	if c := sorted[k]; c > p.committed {
		p.committed, p.late = c, false
	}
	return p.committed
}

// MarkFailed records that a member, possibly this broker, has permanently failed. Its earlier
// acknowledgements still count. The first error is kept.
func (p *Primary) MarkFailed(member storage.BrokerID, cause error) {
	if i := slices.Index(p.set, member); i >= 0 && p.failures[i] == nil {
		p.failures[i] = cause
	}
}

// MarkLate records that an uncommitted append has exceeded the produce deadline. A network
// partition may affect only this broker, so it requests the seal itself. Commit progress clears the
// condition.
func (p *Primary) MarkLate() {
	if p.committed < storage.EndBefore(p.next) {
		p.late = true
	}
}

// SealDue reports whether and why the segment should be sealed. If urgent, no append can commit;
// otherwise the quorum is intact and the segment can be rolled later.
func (p *Primary) SealDue() (reason Reason, urgent, due bool) {
	healthy := 0
	for _, failure := range p.failures {
		switch {
		case failure == nil:
			healthy++
		case errors.Is(failure, storage.ErrFenced), errors.Is(failure, storage.ErrSealed):
			reason = ReasonFenced
		case reason == "":
			reason = ReasonFailed
		}
	}
	switch {
	case errors.Is(p.stopped, storage.ErrStorageFailed):
		return ReasonFailed, true, true
	case p.stopped != nil: // fenced locally, or there is another writer
		return ReasonFenced, true, true
	case healthy < p.q:
		return reason, true, true
	case p.late:
		return ReasonNoQuorum, true, true
	}
	return reason, false, reason != ""
}

// Stop makes later AssignOffsets calls fail with err. The first error is kept.
func (p *Primary) Stop(err error) {
	if p.stopped == nil {
		p.stopped = err
	}
}

// Stopped returns the error passed to Stop, or nil.
func (p *Primary) Stopped() error { return p.stopped }
