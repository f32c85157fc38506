package repair

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/repair/heal"
	"github.com/malachilog/malachi/services/replica/wire"
	"github.com/malachilog/malachi/storage"
)

// inventory is what was found of a sealed segment.
type inventory struct {
	copies      []replicaState
	offline     []storage.BrokerID // these did not answer, and may hold more
	recoverable heal.Assembled     // what all copies and the object hold together; not looked at if a copy is intact
	err         error              // why that may be too little
}

// replicaState is how far the copy of one broker verifies. Of one that did not answer it has only a fault.
type replicaState struct {
	broker  storage.BrokerID
	reached bool
	wire.Prefix
}

// verdict is what the holdings of a sealed segment mean.
type verdict int

const (
	copyIntact        verdict = iota // a copy is what is recorded
	intactWithObject                 // no copy is, but all of them and the object together
	intactTogether                   // no copy is, but all of them together
	brokersOffline                   // somebody may hold more
	copyDiffers                      // a copy is whole, and not what is recorded
	objectUnavailable                // the object may hold more
	allDiffer                        // the same of all copies together
	copiesChange                     // one copy holds more than all did when they were read
	dataLost                         // nobody holds the rest
)

// assessLoss decides about a loss. Whatever could still hold more stands against it (INV-R5).
func (h *inventory) assessLoss(seg *metadata.Segment) verdict {
	from, lost := h.measureLoss(seg)
	together := h.recoverable.Recorded == heal.Recorded(seg) && lost == 0 // the record may know the digest of what stands in for lost batches, and not where they are: after a restore
	switch {
	case len(h.listIntact(seg)) > 0:
		return copyIntact
	case together && seg.Object != nil:
		return intactWithObject
	case together:
		return intactTogether
	case len(h.offline) > 0:
		return brokersOffline
	case len(h.listMismatched(seg)) > 0:
		return copyDiffers
	case errors.Is(h.err, storage.ErrUnavailable):
		return objectUnavailable
	case lost == 0:
		return allDiffer
	case h.err != nil && !errors.Is(h.err, storage.ErrCorrupt):
		return copiesChange
	case slices.ContainsFunc(h.copies, func(c replicaState) bool { return c.Found && c.End.Next() > from }):
		return copiesChange
	}
	return dataLost
}

// formatAdvice words a verdict for people.
func (h *inventory) formatAdvice(seg *metadata.Segment, v verdict) string {
	switch v {
	case copyIntact:
		return "nothing is lost: the copy on broker " + joinBrokerIDs(h.listIntact(seg)) + " is intact, and the others are healed from it"
	case intactWithObject:
		return "nothing is lost: its object in the bucket and the copies hold everything"
	case intactTogether:
		return "nothing is lost: the copies hold everything together, and are healed from each other"
	case brokersOffline:
		return "broker " + joinBrokerIDs(h.offline) + " cannot be asked and may hold more: bring it back, or decommission it if its disk is gone for good"
	case copyDiffers:
		return "the copy on broker " + joinBrokerIDs(h.listMismatched(seg)) + " verifies and is not what is recorded: report this; nothing is overwritten"
	case objectUnavailable:
		return "its object cannot be read now and may hold more: try again when its bucket answers: " + h.err.Error()
	case allDiffer:
		return "what is there verifies together and is not what is recorded: report this; nothing is overwritten"
	case copiesChange:
		return "the copies have changed while they were read: try again"
	}
	from, lost := h.measureLoss(seg)
	behind := uint64(heal.Recorded(seg).End.Next()-from) - lost
	return fmt.Sprintf("%d offsets, from %d on, are whole in no copy and not in an object; the other %d behind them are, and stay: give up what is lost with --lost-from %d, or put a better copy back first",
		lost, from, behind, from)
}

// buildResolution is what operators are told.
func (h *inventory) buildResolution(seg *metadata.Segment) Resolution {
	v := h.assessLoss(seg)
	out := Resolution{Advice: h.formatAdvice(seg, v)}
	for _, c := range h.copies {
		state := CopyState{Broker: c.broker, Reached: c.reached, Fault: c.Fault, Intact: c.isIntact(seg)}
		if c.Found {
			state.VerifiedEnd = &c.End
		}
		out.Copies = append(out.Copies, state)
	}
	if v == dataLost {
		from, _ := h.measureLoss(seg)
		out.CanLoseFrom = &from
	}
	return out
}

func (c *replicaState) isIntact(seg *metadata.Segment) bool {
	return c.Found && c.Recorded == heal.Recorded(seg)
}

// listIntact are the brokers whose copy is what is recorded.
func (h *inventory) listIntact(seg *metadata.Segment) (out []storage.BrokerID) {
	for _, c := range h.copies {
		if c.isIntact(seg) {
			out = append(out, c.broker)
		}
	}
	return out
}

// listMismatched are the brokers whose copy verifies up to the recorded end, and is another one.
func (h *inventory) listMismatched(seg *metadata.Segment) (out []storage.BrokerID) {
	for _, c := range h.copies {
		if c.Found && c.End == heal.Recorded(seg).End && !c.isIntact(seg) {
			out = append(out, c.broker)
		}
	}
	return out
}

// measureLoss is the first offset that nobody holds and that is not on record as lost, and how many of them there are.
func (h *inventory) measureLoss(seg *metadata.Segment) (from storage.Offset, n uint64) {
	var known []metadata.LostPlace
	if l := seg.Loss(); l != nil {
		known = l.Places
	}
	from, n = h.recoverable.End.Next(), uint64(heal.Recorded(seg).End-h.recoverable.End)
	for _, p := range slices.Backward(h.recoverable.Lost) {
		if !slices.Contains(known, p) {
			from, n = p.Base, n+uint64(p.Records)
		}
	}
	return from, n
}

// canDeclareLost decides whether an open segment may be closed without the replicas that are gone for good, and words why. there answer, away do not.
func canDeclareLost(seg *metadata.Segment, there, away, gone []storage.BrokerID) (may bool, advice string) {
	switch {
	case len(there) >= seg.N()-int(seg.Quorum)+1:
		return false, "nothing is lost: enough of its replicas answer to close it without a loss"
	case len(away) > 0:
		return false, "broker " + joinBrokerIDs(away) + " does not answer and may hold more: bring it back, or decommission it if its disk is gone for good"
	}
	return true, fmt.Sprintf("%d of its %d replicas are gone for good: what only they held is lost if it is given up", len(gone), seg.N())
}

func joinBrokerIDs(brokers []storage.BrokerID) string {
	out := make([]string, 0, len(brokers))
	for _, b := range brokers {
		out = append(out, b.String())
	}
	return strings.Join(out, ", ")
}
