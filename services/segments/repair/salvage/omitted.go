package salvage

import (
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
)

// isDescribed reports whether no recovery can have left out records of a replica, because its
// topic was deleted, or its segment has no loss that a recovery has assumed. t may be nil.
func isDescribed(t *metadata.Topic, id storage.SegmentID) bool {
	if t == nil {
		return false
	}
	seg := t.Segment(id)
	return t.State != metadata.TopicActive || (seg != nil && !hasAssumedLoss(seg))
}

// hasAssumedLoss reports whether a loss was recorded without asking the segment's replicas. A loss
// that an operator or a seal has declared comes from a command, and has its nonce. Compaction drops
// the nonce, so a compacted segment counts only if the size of its loss is unknown.
func hasAssumedLoss(seg *metadata.Segment) bool {
	return seg.Loss() != nil && seg.Loss().Nonce.IsZero() && (seg.Compacted() == nil || !seg.LossKnown())
}

// findOmitted returns the first offset of a replica that a recovery has left out of the topic. t is
// nil if the cluster does not know the topic.
func findOmitted(t *metadata.Topic, held rangelog.Info) (from storage.Offset, omitted bool) {
	if !held.End.Holds(held.Base) || isDescribed(t, held.ID) {
		return 0, false
	}
	if t == nil || t.Range(held.ID.Range) == nil {
		return held.Base, true
	}
	// A recovery can give the replica's offsets to a segment with another ID.
	r := t.Range(held.ID.Range)
	at := max(held.Base, r.Start, r.Trimmed)
	for held.End.Holds(at) {
		seg := r.SegmentAt(at)
		if seg == nil || seg.State == metadata.SegmentOpen {
			break
		}
		// A seal after a recovery asks the segment's replicas, but knows nothing of later segments.
		isOpenEnded := seg.Loss() != nil && !seg.LossKnown()
		if (hasAssumedLoss(seg) || isOpenEnded) && held.End.Holds(seg.Loss().From) {
			return max(at, seg.Loss().From), true
		}
		at = seg.End.Next()
	}
	// A restored range can end before the replica does, without a segment that could record the
	// loss.
	endsEarlier := r.Restored && r.State == metadata.RangeSealed && !r.SealedEnd.Holds(at)
	return at, endsEarlier && held.End.Holds(at)
}
