// Package condition decides conditional appends on the primary of an open segment (INV-K2).
//
// A key's last record is in one of three parts of the log. From newest to oldest:
//
//   - Batches appended after the check began. Checks sees them as they are appended, so the check
//     never starts again, however busy the range is.
//   - The rest of the open segment, committed or not. The Check searches it backwards.
//   - Everything older. The sender reads that like a consumer, and repeats the request with the
//     result as its History.
//
// The package does no I/O and has no locks. Call the methods of Checks under the lock that orders
// the segment's appends. Those of a Check need no lock, but must not run concurrently with Admit.
package condition

import (
	"errors"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/keyindex"
)

// maxReads is the number of reads after which a search is left to the sender. It is reached only
// where the key index is incomplete.
const maxReads = 16

// maxTailBytes bounds what ExamineTail decompresses, because a small tail can expand to gigabytes.
const maxTailBytes = 16 << 20

// ErrNotAdmitted means that the batch was not appended. Check.Next says how to continue.
var ErrNotAdmitted = errors.New("the condition is false or unknown")

// Condition is true if the last record of Key has LastID, or if there is none and LastID is empty.
type Condition struct {
	Key    []byte
	LastID string
	// Trimmed is the offset before which records do not count.
	Trimmed storage.Offset
	// History is nil in the first request to a segment.
	History *History
}

// History is the result of a linearizable read that began after the segment had committed End.
type History struct {
	End    storage.End
	LastID string // empty if the key had no record
}

// Step is what the owner of a Check must do next.
type Step int

const (
	// Search means to call Examine with the batch at Unread.Next, or to narrow Unread by an index.
	Search Step = iota
	// Submit means to append the batch if Checks.Admit allows it.
	Submit
	// AskForHistory ends the check: the sender must supply a History.
	AskForHistory
	// AwaitCommit means to wait until more of the segment is committed.
	AwaitCommit
	// ConfirmQuorum means to verify that a quorum still follows this primary, and to call
	// MarkQuorumConfirmed.
	ConfirmQuorum
	// Refuse ends the check: the condition is false.
	Refuse
)

// record is a record of the key. Its end is 0 unless it was found in the open segment.
type record struct {
	id        string
	end       storage.End
	tombstone bool
}

// Check is one attempt at a conditional append.
type Check struct {
	// Unread is what remains to be searched, and the cost so far.
	Unread keyindex.Query

	condition Condition
	position  storage.Position
	tail      [][]byte
	reads     int
	last      record
	// Admit sets one of these if it rejects the batch.
	unknown, mismatch bool
	quorumConfirmed   bool

	newer record // belongs to Checks
}

// Next returns the next step, given the segment's committed end.
func (c *Check) Next(committed storage.End) Step {
	switch {
	case c.unknown:
		return AskForHistory
	case !c.mismatch && c.Unread.Len() > 0 && (c.reads < maxReads || c.condition.History != nil):
		return Search
	case !c.mismatch:
		return Submit
	case committed < c.last.end: // a failover could discard the record, and make the condition true
		return AwaitCommit
	case !c.quorumConfirmed: // a successor may have newer records, or another attempt of this request
		return ConfirmQuorum
	}
	return Refuse
}

// MarkQuorumConfirmed completes the step ConfirmQuorum.
func (c *Check) MarkQuorumConfirmed() { c.quorumConfirmed = true }

// LastID returns the ID of the key's last record, or "". It is valid at the step Refuse.
func (c *Check) LastID() string { return c.last.id }

// LastIsTombstone reports whether that record is a tombstone in the open segment.
func (c *Check) LastIsTombstone() bool { return c.last.tombstone }

// ExamineTail searches the batches that were given to Begin. It must precede any other search.
// After maxTailBytes, it leaves the rest to the step Search. Errors: those of Examine.
func (c *Check) ExamineTail(d *batch.Decoder) (err error) {
	for _, b := range slices.Backward(c.tail) {
		if err != nil || c.Unread.Len() == 0 || c.Unread.Cost >= maxTailBytes {
			break
		}
		err = c.Examine(d, b)
	}
	c.tail, c.reads = nil, 0
	return err
}

// Examine searches the batch at Unread.Next. Errors: those of batch.Decoder, and storage.ErrCorrupt
// for another batch.
func (c *Check) Examine(d *batch.Decoder, b []byte) error {
	h, err := batch.ParseHeader(b)
	if err != nil {
		return err
	}
	if !c.Unread.IsIn(keyindex.Span{From: h.Base, To: h.End().Next()}) {
		return fmt.Errorf("the batch at offset %d does not hold offset %d: %w",
			h.Base, c.Unread.Next(), storage.ErrCorrupt)
	}
	if mayHold(&h, c.position) {
		_, _ = d.Open(b) // Err reports a failure
		for r := new(batch.Record); d.Next(r); {
			if d.Offset() >= c.condition.Trimmed {
				c.note(d, r)
			}
		}
		if d.Err() != nil {
			return d.Err()
		}
		c.Unread.Cost += int(h.PlainBytes)
	}
	c.reads++
	c.Unread.To = h.Base
	if c.last.end != 0 {
		c.Unread.To = c.Unread.From
	}
	return nil
}

func mayHold(h *batch.Header, p storage.Position) bool {
	return h.Kind == batch.KindData && (h.Pinned || (h.Lowest <= p && p <= h.Highest))
}

// note saves the decoder's current record if it has the key. That includes a tombstone: otherwise
// a delayed copy of a refused request could create the key after its deletion.
func (c *Check) note(d *batch.Decoder, r *batch.Record) {
	if r.Key != nil && string(r.Key) == string(c.condition.Key) {
		c.last = record{d.ID(r), storage.EndAfter(d.Offset(), 1), r.Tombstone}
	}
}
