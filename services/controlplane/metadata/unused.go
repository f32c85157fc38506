package metadata

import (
	"slices"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// MayBeUnused reports whether the metadata shows no sign that the topic has ever held a record. Its
// open segments can still have some. A transaction can be about to publish to its output topics,
// and a mirror or a restored topic stands for the records of another topic.
func (t *Topic) MayBeUnused() bool {
	hasHistory := t.RestoreTime != 0 || t.Partitions.Mirror != partition.Mirror{}
	if hasHistory || t.IsStaging() || t.Transactions.Has(topicconfig.Output) {
		return false
	}
	return !slices.ContainsFunc(t.ranges, func(r *Range) bool { return r.SealedEnd > 0 || r.State == RangeSealing })
}

// canReplace reports whether the imported topic t may take the name of holder.
//
// A record can only be appended to an open segment, and only a command of this shard opens one. A
// holder that passes this check therefore has no record, and its deletion in the same command keeps
// it from getting one (INV-F2).
func (t *Topic) canReplace(holder *Topic) bool {
	isUnused := holder.MayBeUnused() && !holder.HasOpenSegment()
	return t.Replaces == holder.UID && isUnused && t.Partitions.Count == holder.Partitions.Count
}

// replaceUnused deletes holder, which has passed canReplace, and passes its protection on to the
// unpublished topic t. It needs no drain, because its ends are exact and it has nothing to save.
func (s *state) replaceUnused(holder, t *Topic) {
	t.DeletionProtection = t.DeletionProtection || holder.DeletionProtection
	s.deleteTopic(holder, &DeleteTopic{Nonce: SavedNothing.Mark(t.Nonce), Time: t.RestoreTime})
}
