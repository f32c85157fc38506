package repair

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/repair/healing"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
)

// inventory is the result of inspecting all replicas of a sealed segment.
type inventory struct {
	copies      []replicaState
	offline     []storage.BrokerID // did not respond, and may hold more
	recoverable healing.Assembled  // all sources combined; unset if a replica is intact
	err         error              // why recoverable may be incomplete
}

// replicaState is the valid prefix of one replica. For an unreachable broker, only Fault is set.
type replicaState struct {
	broker  storage.BrokerID
	reached bool
	wire.Prefix
}

// verdict is the conclusion drawn from an inventory.
type verdict int

const (
	copyIntact        verdict = iota // a replica matches the metadata
	intactWithObject                 // the replicas and the object combined match it
	intactTogether                   // the replicas combined match it
	brokersOffline                   // an offline broker may hold more
	copyDiffers                      // a replica is valid but does not match
	objectUnavailable                // the object may hold more
	tooManyGaps                      // intact data follows more gaps than can be recorded
	allDiffer                        // the combined data is valid but does not match
	copiesChange                     // the replicas changed during the inspection
	dataLost                         // some data exists nowhere
)

// assessLoss decides whether data is lost. It is not while any source might still hold more
// (INV-R5).
func (h *inventory) assessLoss(seg *metadata.Segment) verdict {
	from, lost := h.measureLoss(seg)
	// After a restore, the digest may cover placeholders that the metadata does not list.
	isComplete := h.recoverable.Recorded == healing.Recorded(seg) && lost == 0
	switch {
	case len(h.listIntact(seg)) > 0:
		return copyIntact
	case isComplete && seg.Object != nil:
		return intactWithObject
	case isComplete:
		return intactTogether
	// The data is incomplete or does not match. Each further case is a reason why it may not be
	// lost.
	case len(h.offline) > 0:
		return brokersOffline
	case len(h.listMismatched(seg)) > 0:
		return copyDiffers
	case errors.Is(h.err, storage.ErrUnavailable):
		return objectUnavailable
	case errors.Is(h.err, healing.ErrTooManyGaps):
		return tooManyGaps
	case lost == 0:
		return allDiffer
	case h.err != nil && !errors.Is(h.err, storage.ErrCorrupt):
		return copiesChange
	case slices.ContainsFunc(h.copies, func(c replicaState) bool { return c.Found && c.End.Next() > from }):
		// A replica that verifies past the first lost offset contradicts the combined result.
		return copiesChange
	}
	return dataLost
}

// formatAdvice explains a verdict to the operator.
func (h *inventory) formatAdvice(seg *metadata.Segment, v verdict) string {
	switch v {
	case copyIntact:
		return "nothing is lost: the replica on broker " + joinBrokerIDs(h.listIntact(seg)) +
			" is intact, and the others will be repaired from it"
	case intactWithObject:
		return "nothing is lost: its object and its replicas together hold all data"
	case intactTogether:
		return "nothing is lost: the replicas together hold all data, and will be repaired from each other"
	case brokersOffline:
		return "broker " + joinBrokerIDs(h.offline) +
			" is unreachable and may hold more data: restart it, or decommission it if its disk is permanently lost"
	case copyDiffers:
		return "the replica on broker " + joinBrokerIDs(h.listMismatched(seg)) +
			" is valid but does not match the metadata: report this as a bug; nothing is overwritten"
	case objectUnavailable:
		return "its object is unreadable and may hold more data: retry when the bucket is available: " + h.err.Error()
	case tooManyGaps:
		return fmt.Sprintf("the segment is corrupt in more than %d places, which is the most that can be recorded, "+
			"so accepting the loss would also discard intact records: restore an intact replica, "+
			"or move the consumers past the segment", metadata.MaxLostRegions)
	case allDiffer:
		return "the combined data is valid but does not match the metadata: report this as a bug; " +
			"nothing is overwritten"
	case copiesChange:
		return "the replicas changed while they were being read: retry"
	}
	from, lost := h.measureLoss(seg)
	later := uint64(healing.Recorded(seg).End.Next()-from) - lost
	return fmt.Sprintf("%d offsets, starting at %d, are corrupt or missing in every replica and in the bucket; "+
		"%d later offsets are intact. Restore an intact replica, or accept the loss with --lost-from %d",
		lost, from, later, from)
}

// buildResolution converts an inventory to the report for the operator.
func (h *inventory) buildResolution(seg *metadata.Segment) Resolution {
	v := h.assessLoss(seg)
	out := Resolution{Advice: h.formatAdvice(seg, v)}
	for _, c := range h.copies {
		state := ReplicaState{Broker: c.broker, Reached: c.reached, Fault: c.Fault, Intact: c.isIntact(seg)}
		if c.Found {
			state.VerifiedEnd = &c.End
		}
		out.Replicas = append(out.Replicas, state)
	}
	if v == dataLost {
		from, _ := h.measureLoss(seg)
		out.CanLoseFrom = &from
	}
	return out
}

func (c *replicaState) isIntact(seg *metadata.Segment) bool {
	return c.Found && c.Recorded == healing.Recorded(seg)
}

// listIntact returns the brokers whose replica matches the metadata.
func (h *inventory) listIntact(seg *metadata.Segment) (out []storage.BrokerID) {
	for _, c := range h.copies {
		if c.isIntact(seg) {
			out = append(out, c.broker)
		}
	}
	return out
}

// listMismatched returns the brokers whose replica is valid up to the sealed end, but has different
// content.
func (h *inventory) listMismatched(seg *metadata.Segment) (out []storage.BrokerID) {
	for _, c := range h.copies {
		if c.Found && c.End == healing.Recorded(seg).End && !c.isIntact(seg) {
			out = append(out, c.broker)
		}
	}
	return out
}

// measureLoss returns the first unrecoverable offset and their number, excluding losses that are
// already in the metadata.
func (h *inventory) measureLoss(seg *metadata.Segment) (from storage.Offset, n uint64) {
	var known []metadata.LostRegion
	if l := seg.Loss(); l != nil {
		known = l.Regions
	}
	from, n = h.recoverable.End.Next(), uint64(healing.Recorded(seg).End-h.recoverable.End)
	for _, p := range slices.Backward(h.recoverable.Lost) {
		if !slices.Contains(known, p) {
			from, n = p.Base, n+uint64(p.Records)
		}
	}
	return from, n
}

// canDeclareLost decides whether an open segment may be sealed without its decommissioned replicas,
// and explains why.
func canDeclareLost(seg *metadata.Segment, online, offline, lost []storage.BrokerID) (may bool, advice string) {
	switch {
	case len(online) >= seg.N()-int(seg.Quorum)+1:
		return false, "nothing is lost: enough replicas are online to seal the segment"
	case len(offline) > 0:
		return false, "broker " + joinBrokerIDs(offline) +
			" is unreachable and may hold more data: restart it, or decommission it if its disk is permanently lost"
	}
	return true, fmt.Sprintf("%d of its %d replicas are permanently lost: "+
		"--give-up discards the records that only they held", len(lost), seg.N())
}

// adviseStartFirst qualifies the advice to accept a loss. A decommission does not prove that a disk
// is lost, because a scale-in starts one without an operator.
func adviseStartFirst(leaving []storage.BrokerID, advice string) string {
	if len(leaving) == 0 {
		return advice
	}
	return "broker " + joinBrokerIDs(leaving) + " stopped before its decommission was complete, and may hold " +
		"more data: start it, or scale its StatefulSet out again. Only if its disk is lost: " + advice
}

func joinBrokerIDs(brokers []storage.BrokerID) string {
	out := make([]string, 0, len(brokers))
	for _, b := range brokers {
		out = append(out, b.String())
	}
	return strings.Join(out, ", ")
}
