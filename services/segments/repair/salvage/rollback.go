package salvage

import (
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/replication"
)

// findRolledBack returns the first offset of a replica that the cluster has lost, because a broker
// went back in time (INV-N1). noted is the end in the replica's commit note, or 0. It relies only
// on final facts, so t may be stale. t may be nil.
func findRolledBack(t *metadata.Topic, held rangelog.Info, noted storage.End) (from storage.Offset, lost bool) {
	r := findCheckedRange(t, held.ID)
	if r == nil {
		return 0, false
	}
	if IsSuperseded(t, held) {
		return held.Base, true
	}
	committed := min(noted, held.End)
	if held.State == replication.StateSealed.String() {
		committed = held.End // a replica is sealed only at an end that the metadata has recorded
	}
	limit, isSealed := findSealedLimit(r, held.ID.Seq)
	from = max(held.Base, limit.Next())
	// Every seal includes all committed records (INV-S1), unless a replica has forgotten some.
	return from, isSealed && committed.Holds(from)
}

// findCheckedRange returns nil if a deletion or a recovery decides the fate of a replica.
func findCheckedRange(t *metadata.Topic, id storage.SegmentID) *metadata.Range {
	if t == nil || t.State != metadata.TopicActive {
		return nil
	}
	r := t.Range(id.Range)
	if r == nil || r.Restored || (r.State == metadata.RangeSealing && !r.IsBeingPromoted()) {
		return nil
	}
	return r
}

// findSealedLimit returns an end that a sealed segment does not exceed. It is exact unless the
// segment's entry was compacted, folded or removed. ok is false if the segment is not sealed, or if
// an operator has accepted a loss in it.
func findSealedLimit(r *metadata.Range, seq uint32) (limit storage.End, ok bool) {
	if seg := r.Segment(seq); seg != nil {
		return seg.End, seg.State != metadata.SegmentOpen && seg.Loss() == nil
	}
	for _, later := range r.Sealed {
		if later.ID.Seq > seq {
			return storage.EndBefore(later.Base), true
		}
	}
	return r.SealedEnd, seq < r.NextSegment
}

// IsSuperseded reports whether the cluster has lost a replica's segment, and has given its ID to
// another segment. t may be stale or nil.
func IsSuperseded(t *metadata.Topic, held rangelog.Info) bool {
	r := findCheckedRange(t, held.ID)
	if r == nil || held.Created == 0 { // the header of a damaged replica can be unreadable
		return false
	}
	seg := r.Segment(held.ID.Seq)
	if seg == nil {
		return false
	}
	wasCreatedLater := seg.CreateTime > held.Created && !mayHaveRaisedTime(t, seg)
	return seg.Base != held.Base || wasCreatedLater
}

// mayHaveRaisedTime reports whether a segment's creation time in the metadata can be later than the
// time in its header.
func mayHaveRaisedTime(t *metadata.Topic, seg *metadata.Segment) bool {
	if seg.State == metadata.SegmentOpen {
		return false
	}
	// A cluster recovery takes segments from manifests, which have only their seal times.
	isEstimate := seg.CreateTime >= seg.SealTime
	hadClockJump := t.CorrectedUntil != 0
	return isEstimate || hadClockJump
}

// isUnrecorded reports whether a replica's segment has not been opened, according to t. If t was
// read after the replica was found, the cluster has lost the segment.
func isUnrecorded(t *metadata.Topic, held rangelog.Info) bool {
	r := findCheckedRange(t, held.ID)
	return r != nil && held.Created != 0 && held.ID.Seq >= r.NextSegment
}

// hasUnknownSeal reports whether a replica has missed the seal of its segment, whose entry has
// since been compacted, folded or removed.
func hasUnknownSeal(t *metadata.Topic, held rangelog.Info) bool {
	r := findCheckedRange(t, held.ID)
	return r != nil && r.Segment(held.ID.Seq) == nil && held.State != replication.StateSealed.String()
}

func isOpen(t *metadata.Topic, id storage.SegmentID) bool {
	seg := t.Segment(id)
	return seg != nil && seg.State == metadata.SegmentOpen
}
