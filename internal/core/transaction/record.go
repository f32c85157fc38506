// Package transaction is the protocol of transactions. A transaction's batches are staged in an
// internal topic, one metadata command commits it, and its records are then published: copied to
// their topics. Those therefore hold only committed records.
//
//   - record.go has the state of a transactional ID, and table.go the rules by which a metadata
//     shard stores it.
//   - coordinator.go serves Kafka's calls, and native.go the native one.
//   - staging.go labels the staged batches, and publication.go copies them.
//   - lanes.go keeps a blocked topic from stopping the commits of others.
//   - layout.go orders transactions with the addition of partitions, and elastic.go with their end.
//   - barrier.go makes the next owner of a position wait for the transactions that can move it.
//
// Every change of a record is a compare-and-swap, and a publication is repeatable, so any number of
// brokers may work on one ID. The package does no I/O and starts no goroutines: it calls an Env,
// which the broker and the simulator implement.
package transaction

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/storage"
)

// maxEpoch is the highest epoch that a Kafka producer is given.
const maxEpoch = 1<<15 - 2

// LimitRecord bounds what a transaction names, as Record.Size counts it.
var LimitRecord = storage.Limit{
	Name: "transaction_metadata_bytes", Subject: "transaction with topics, partitions and offsets", Unit: "bytes",
	Max: 256 << 10,
}

// Errors of a Coordinator. Nothing is committed by a call that returns one of them.
var (
	// ErrFenced means that the ID has a newer epoch: another producer has started, or the
	// transaction was aborted by its timeout or an operator.
	ErrFenced = fmt.Errorf("the transactional ID was taken over or aborted: %w", storage.ErrFencedProducer)
	// ErrUnknownProducer means that the ID has expired, or has another producer ID.
	ErrUnknownProducer = fmt.Errorf("the transactional ID does not have this producer ID: %w", storage.ErrConflict)
	// ErrState means that the call does not fit the state of the transaction.
	ErrState = fmt.Errorf("the transaction is not in the state that this call needs: %w", storage.ErrConflict)
	// ErrNotBegun is the ErrState of a commit to which nothing was added.
	ErrNotBegun = fmt.Errorf("the transaction has not begun: %w", ErrState)
	// ErrAbortOnly means that the transaction can only be aborted.
	ErrAbortOnly = fmt.Errorf("the transaction has positions of a former group member: abort it: %w",
		storage.ErrConflict)
	// ErrOtherKind means that Kafka and native producers have used one ID.
	ErrOtherKind = fmt.Errorf("native and Kafka producers cannot share a transactional ID: use another name: %w",
		storage.ErrConflict)
	// ErrBusy means that an earlier transaction has yet to end.
	ErrBusy = fmt.Errorf("another transaction is in progress: %w", storage.ErrUnavailable)
)

// errUnchanged is the result of a step that succeeds without a change of the record.
var errUnchanged = errors.New("the record needs no change")

// State says whether an ID has an unfinished transaction. The values are stored.
type State uint8

// The states. A committing transaction is committed, but not completely published.
const (
	Idle State = iota
	Open
	Committing
)

// Outcome is how a transaction has ended. The values are stored.
type Outcome uint8

// The outcomes. The zero value means none.
const (
	Committed Outcome = iota + 1
	Aborted
	TimedOut
	GivenUp
)

// Identity is a producer's claim to an ID. The zero value is none.
type Identity struct {
	// Producer is random and positive. Each attempt of a native transaction has its own.
	Producer int64
	Epoch    int16
}

// next returns the identity that fences i.
func (i Identity) next() Identity {
	if i.Epoch < maxEpoch {
		return Identity{i.Producer, i.Epoch + 1}
	}
	return newIdentity(xxhash.Sum64(binary.LittleEndian.AppendUint64(nil, uint64(i.Producer))))
}

func newIdentity(random uint64) Identity { return Identity{Producer: int64(random>>1) | 1} }

// Span is the part of a range of the staging topic that has all batches of a transaction.
type Span struct {
	Range storage.RangeID
	// End is set by the commit.
	Start, End storage.Offset
}

// noSpan is the span of a commit without batches. No range has its ID, whereas the zero Span is
// decoded as the start of the first staging partition.
var noSpan = Span{Range: storage.RangeID{Seq: math.MaxUint32}}

// Target is a topic that a transaction writes to.
type Target struct {
	Topic storage.TopicUID
	Name  string
	// Partitions is sorted. It is empty if the records are routed by key.
	Partitions []int32
}

// Has reports whether batches for a partition, or for ByKey, belong to the target.
func (t *Target) Has(number int32) bool {
	_, found := slices.BinarySearch(t.Partitions, number)
	return found || (number == ByKey && len(t.Partitions) == 0)
}

// reachesAny reports whether the target's records can be published in one of some partitions.
func (t *Target) reachesAny(partitions []int32) bool {
	return t.Has(ByKey) || slices.ContainsFunc(partitions, t.Has)
}

// Position is what a transaction commits for one consumer group in one topic.
type Position struct {
	Topic       storage.TopicUID
	Name, Group string
	// Offsets is for a Kafka group.
	Offsets group.Offsets
	// At and Origin are for a native group: see group.Advance.
	At     []frontier.Position
	Origin storage.Time
}

// Commit identifies the publication of a transaction. A lane has one publication at a time, and
// their numbers increase within a generation.
type Commit struct {
	Generation uint64
	Lane       uint16
	Number     uint64
}

// Record is the state of a transactional ID. Its slices are immutable. The zero value stands for an
// ID that is not stored.
type Record struct {
	ID string
	// Stamp identifies this version. It is random, so that it does not repeat after an expiry.
	Stamp uint64
	// Time is when it was stored.
	Time storage.Time
	// Owner is the user that it counts against, or 0.
	Owner  uint64
	Native bool
	Identity
	State State
	// Serial increases whenever a transaction ends.
	Serial    uint64
	TimeoutMS int32
	// Partition is where a Kafka producer stages its batches.
	Partition int32
	// Bumps means that each transaction of the producer has a new epoch (KIP-890).
	Bumps bool
	// Last is the outcome of the transaction that LastBy had, while the record is idle.
	Last   Outcome
	LastBy Identity
	// Sequence and Digest identify the last committed request of a native producer.
	Sequence, Digest uint64

	Unfinished
}

// Unfinished is the part of a Record that is zero while it is idle.
type Unfinished struct {
	Began     storage.Time
	Span      Span
	Targets   []Target
	Positions []Position
	// AbortOnly forbids the commit.
	AbortOnly bool

	// Commit is assigned by the Table. Decided is its time.
	Commit  Commit
	Decided storage.Time
	// Publisher is the broker that is expected to publish it.
	Publisher storage.BrokerID
	// Cause says why the publication is delayed.
	Cause string
	// Recovered means that a cluster recovery may have lost later transactions of the ID.
	Recovered bool
}

// Size is an upper bound of the encoded record without its cause. Limits of the metadata depend on
// it, so a change needs a new feature level.
func (r *Record) Size() int {
	if r.Stamp == 0 {
		return 0
	}
	n := 160 + len(r.ID)
	for _, t := range r.Targets {
		n += 32 + len(t.Name) + 2*len(t.Partitions)
	}
	for _, p := range r.Positions {
		n += 48 + len(p.Name) + len(p.Group) + 24*len(p.Offsets) + p.Offsets.CountMetadata() + 48*len(p.At)
	}
	return n
}

// FindTarget returns nil if the transaction does not write to a topic.
func (r *Record) FindTarget(topic storage.TopicUID) *Target {
	if i := slices.IndexFunc(r.Targets, func(t Target) bool { return t.Topic == topic }); i >= 0 {
		return &r.Targets[i]
	}
	return nil
}

// Uses reports whether the transaction writes to a topic, or moves a group in it.
func (r *Record) Uses(topic storage.TopicUID) bool {
	movesGroup := slices.ContainsFunc(r.Positions, func(p Position) bool { return p.Topic == topic })
	return movesGroup || r.FindTarget(topic) != nil
}

// FindPosition returns nil if the transaction has no position of a group.
func (r *Record) FindPosition(topic storage.TopicUID, name string) *Position {
	if i := slices.IndexFunc(
		r.Positions,
		func(p Position) bool { return p.Topic == topic && p.Group == name },
	); i >= 0 {
		return &r.Positions[i]
	}
	return nil
}

// hasSpan reports whether Span is set. A native transaction has no span before its commit, which
// fails if the batches are gone. The outcomes of commands depend on it, so a change needs a new
// feature level.
func (r *Record) hasSpan() bool { return r.State == Committing || (r.State == Open && !r.Native) }

// HoldsSpan reports whether the transaction can have batches in Span.Range, from Span.Start on.
// Otherwise Span.Range has no meaning.
func (r *Record) HoldsSpan() bool {
	isEmpty := r.State == Committing && r.Span.Start == r.Span.End
	return r.hasSpan() && !isEmpty
}

// checkIdentity returns nil if a Kafka producer is the current one.
func (r *Record) checkIdentity(producer Identity) error {
	switch {
	case r.Native || r.Producer == 0 || (producer.Producer != r.Producer && producer != r.LastBy):
		return ErrUnknownProducer
	case producer != r.Identity && producer == r.LastBy && r.Last == TimedOut:
		return fmt.Errorf("the transaction was aborted after its timeout of %d ms: %w", r.TimeoutMS, ErrFenced)
	case producer != r.Identity:
		return ErrFenced
	}
	return nil
}

// finish ends the transaction. With fence, its producer cannot continue in the same epoch.
func (r Record) finish(outcome Outcome, fence bool) Record {
	r.Last, r.LastBy = outcome, r.Identity
	switch {
	case r.Recovered:
		r.Identity, r.Last, r.LastBy = Identity{}, 0, Identity{}
	case fence && !r.Native:
		r.Identity = r.next()
	}
	r.State, r.Unfinished = Idle, Unfinished{}
	r.Serial++
	return r
}

// afterRecovery returns r as a cluster recovery leaves it. Its producer may have got a later epoch,
// or have ended later transactions in this one, so its identity is no longer valid.
func (r Record) afterRecovery() Record {
	r.Recovered = true
	if r.State == Committing {
		return r
	}
	return r.finish(Aborted, true)
}

// addTargets reports whether it has changed r. Errors: ErrState.
func (r *Record) addTargets(more []Target) (changed bool, _ error) {
	for _, t := range more {
		known := r.FindTarget(t.Topic)
		wasRoutedByKey := known != nil && len(known.Partitions) == 0
		wasPartitioned := known != nil && len(known.Partitions) > 0
		switch {
		case wasRoutedByKey && len(t.Partitions) > 0:
			// One range could get two batches of a round, and would drop the second.
			return false, fmt.Errorf("topic %s got partitions during the transaction: abort it: %w", t.Name, ErrState)
		case wasPartitioned && len(t.Partitions) == 0:
			return false, ErrPartitionsGone // the publication would leave out the batches
		case known != nil && !slices.ContainsFunc(t.Partitions, func(n int32) bool { return !known.Has(n) }):
			continue // all of these partitions are known
		case !changed:
			// The slice is shared with the immutable table, so copy it before the first change.
			r.Targets, changed = slices.Clone(r.Targets), true
		}
		if known == nil {
			r.Targets = append(r.Targets, Target{Topic: t.Topic, Name: t.Name})
		}
		known = r.FindTarget(t.Topic)
		known.Partitions = slices.Compact(slices.Sorted(slices.Values(slices.Concat(known.Partitions, t.Partitions))))
	}
	return changed, nil
}

// addOffsets replaces earlier offsets of the same partitions.
func (r *Record) addOffsets(more []Position) {
	r.Positions = slices.Clone(r.Positions)
	for _, p := range more {
		if r.FindPosition(p.Topic, p.Group) == nil {
			r.Positions = append(r.Positions, Position{Topic: p.Topic, Name: p.Name, Group: p.Group})
		}
		known := r.FindPosition(p.Topic, p.Group)
		known.Offsets = known.Offsets.With(p.Offsets)
	}
}
